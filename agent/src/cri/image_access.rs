//! Records who may use a cached image in a secure cluster, like the kubelet's image pull records.
//!
//! Promises: an image that was pulled with a personal login is private. It counts as cached only
//! for those who have pulled it themselves, by whatever name or id they ask for it. An intent is
//! synced before such a pull, so this also holds if the pull is cancelled or the agent dies.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;

use mete_common::fs::{Sync, replace};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::api::Image;
use crate::not_found::if_found;

/// Pulls of one name with a personal login, whose outcome is not recorded.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Intent {
    pulls: u64,
    /// The id of the public image that had the name before. It stays public.
    public: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Records {
    /// The identities that may use each private image, by image id.
    private: BTreeMap<String, BTreeSet<String>>,
    /// By full image name.
    intents: BTreeMap<String, Intent>,
    /// Earlier records were unreadable, so any image may be private.
    incomplete: bool,
}

impl Records {
    fn is_private(&self, image: &Image) -> bool {
        let is_pending = |name: &String| {
            self.intents
                .get(name)
                .is_some_and(|it| it.public.as_ref() != Some(&image.id))
        };
        // A tag without an intent shows that the image also came another way, such as an import.
        let is_new = image.repo_tags.iter().all(is_pending)
            && image
                .repo_tags
                .iter()
                .chain(&image.repo_digests)
                .any(is_pending);
        self.incomplete || is_new || self.private.contains_key(&image.id)
    }
}

/// All methods may block on the disk.
#[derive(Debug)]
pub(super) struct ImageAccess {
    file: Option<PathBuf>,
    records: Mutex<Records>,
}

impl ImageAccess {
    pub(super) fn load(file: Option<PathBuf>) -> Self {
        let read = |file| Ok(serde_json::from_slice(&std::fs::read(file)?)?);
        let records = file.as_ref().and_then(|file| {
            if_found(read(file)).unwrap_or_else(|error| {
                tracing::error!(file = %file.display(), %error, "cannot read the list of private images; treating all images as private");
                Some(Records { incomplete: true, ..Records::default() })
            })
        });
        Self {
            records: Mutex::new(records.unwrap_or_default()),
            file,
        }
    }

    pub(super) fn allows(&self, image: &Image, identity: &str) -> bool {
        let records = self.records.lock();
        !records.is_private(image)
            || records
                .private
                .get(&image.id)
                .is_some_and(|it| it.contains(identity))
    }

    /// Call this before a pull with a personal login. `cached` is the image that has the name now.
    pub(super) fn begin(&self, name: &str, cached: Option<Image>) -> io::Result<()> {
        self.update(|records| {
            let public = cached.filter(|it| !records.is_private(it)).map(|it| it.id);
            records
                .intents
                .entry(name.to_owned())
                .or_insert(Intent { pulls: 0, public })
                .pulls += 1;
        })
    }

    /// Call this after every successful pull, and before [`Self::end`].
    pub(super) fn allow(&self, image: &Image, identity: &str) -> io::Result<()> {
        self.update(|records| {
            if records.is_private(image) {
                records
                    .private
                    .entry(image.id.clone())
                    .or_default()
                    .insert(identity.to_owned());
            }
        })
    }

    /// Drops an intent once the outcome of its pull is recorded.
    pub(super) fn end(&self, name: &str) -> io::Result<()> {
        self.update(|records| match records.intents.get_mut(name) {
            Some(intent) if intent.pulls > 1 => intent.pulls -= 1,
            _ => drop(records.intents.remove(name)),
        })
    }

    fn update(&self, change: impl FnOnce(&mut Records)) -> io::Result<()> {
        let mut records = self.records.lock();
        let mut next = records.clone();
        change(&mut next);
        // The counts need not be saved: no later agent process ends these pulls.
        let is_same =
            next.private == records.private && next.intents.len() == records.intents.len();
        if let Some(file) = self.file.as_ref().filter(|_| !is_same) {
            replace(
                file,
                &serde_json::to_vec(&next)?,
                0o600,
                Sync::FileAndDirectory,
            )?;
        }
        *records = next;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(id: &str, tags: &[&str]) -> Image {
        Image {
            id: id.to_owned(),
            repo_tags: tags.iter().map(|&tag| tag.to_owned()).collect(),
            ..Image::default()
        }
    }

    #[test]
    fn privacy_survives_crash_and_corruption() -> io::Result<()> {
        let home = tempfile::tempdir()?;
        let (file, image) = (home.path().join("records"), image("1", &["a"]));
        let load = || ImageAccess::load(Some(file.clone()));
        assert!(load().allows(&image, "bob"));
        load().begin("a", None)?;
        // Bob's own pull is refused.
        let access = load();
        access.begin("a", Some(image.clone()))?;
        access.end("a")?;
        assert!(!load().allows(&image, "bob"));
        std::fs::write(&file, "{")?;
        load().allow(&image, "ada")?;
        assert!(load().allows(&image, "ada") && !load().allows(&image, "bob"));
        Ok(())
    }

    #[test]
    fn imported_image_stays_public() -> io::Result<()> {
        for (pulled, is_public) in [
            (image("1", &["a"]), true),
            (image("2", &["a", "imported"]), true),
            (image("2", &["a"]), false),
        ] {
            let access = ImageAccess::load(None);
            access.begin("a", Some(image("1", &["a"])))?;
            access.allow(&pulled, "ada")?;
            access.end("a")?;
            assert_eq!(access.allows(&pulled, "bob"), is_public, "{pulled:?}");
        }
        Ok(())
    }
}
