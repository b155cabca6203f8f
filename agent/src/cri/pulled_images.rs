//! Remembers which images this agent has pulled, and which runs use them.
//!
//! The file is not synced. An image that is missing from it is merely never collected.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};

use mete_common::fs::{Sync, replace};
use mete_model::Span;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::RwLock;

use crate::runtime::mailbox::Mailbox;
use crate::runtime::records::now_ms;

#[derive(Debug, Default, Serialize, Deserialize)]
struct PulledImage {
    /// As the tasks wrote them.
    names: BTreeSet<String>,
    used_ms: u64,
    /// A mailbox lives as long as its run is supervised.
    #[serde(skip)]
    users: Vec<Weak<Mailbox>>,
}

impl PulledImage {
    fn add_user(&mut self, run: &Arc<Mailbox>) {
        let run = Arc::downgrade(run);
        self.users
            .retain(|user| user.strong_count() > 0 && !user.ptr_eq(&run));
        self.users.push(run);
        self.used_ms = now_ms();
    }
}

#[derive(Debug, Default)]
pub(super) struct PulledImages {
    file: OnceLock<PathBuf>,
    by_id: Mutex<BTreeMap<String, PulledImage>>,
    /// Lookups share this lock, so that no run finds an image that is being removed.
    pub(super) removal: RwLock<()>,
}

impl PulledImages {
    pub(super) fn load(&self, file: PathBuf) {
        let bytes = std::fs::read(self.file.get_or_init(|| file)).unwrap_or_default();
        *self.by_id.lock() = serde_json::from_slice(&bytes).unwrap_or_default();
    }

    pub(super) fn add(&self, id: &str, name: &str, run: &Arc<Mailbox>) {
        let mut all = self.by_id.lock();
        let image = all.entry(id.to_owned()).or_default();
        image.names.insert(name.to_owned());
        image.add_user(run);
        self.save(&all);
    }

    pub(super) fn mark_used(&self, id: &str, run: &Arc<Mailbox>) {
        if let Some(image) = self.by_id.lock().get_mut(id) {
            image.add_user(run);
        }
    }

    pub(super) fn touch(&self, id: &str) {
        if let Some(image) = self.by_id.lock().get_mut(id) {
            image.used_ms = now_ms();
        }
    }

    pub(super) fn forget(&self, id: &str) {
        let mut all = self.by_id.lock();
        if all.remove(id).is_some() {
            self.save(&all);
        }
    }

    /// The ids and names of the images that no run uses, least recently used first.
    pub(super) fn unused(&self, min_idle: Span) -> Vec<(String, BTreeSet<String>)> {
        let all = self.by_id.lock();
        let mut unused: Vec<_> = all
            .iter()
            .filter(|(_, it)| it.users.iter().all(|user| user.strong_count() == 0))
            .filter(|(_, it)| now_ms().abs_diff(it.used_ms) >= min_idle.0)
            .collect();
        unused.sort_by_key(|(_, it)| it.used_ms);
        unused
            .into_iter()
            .map(|(id, it)| (id.clone(), it.names.clone()))
            .collect()
    }

    fn save(&self, all: &BTreeMap<String, PulledImage>) {
        if let (Some(file), Ok(bytes)) = (self.file.get(), serde_json::to_vec(all))
            && let Err(error) = replace(file, &bytes, 0o600, Sync::No)
        {
            tracing::warn!(%error, "cannot save the list of pulled images");
        }
    }
}
