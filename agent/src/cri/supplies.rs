//! Stores what a framework sends directly to a run: projected files, variables and registry logins.
//! They stay on a tmpfs and are removed with the run.
//!
//! Volumes are updated like the kubelet's: files are symlinks through `..data`, which is swapped
//! atomically, so a reader sees either the old version or the new one.

use std::collections::BTreeSet;
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use mete_model::container::is_inside;
use mete_proto::node::v1::{SuppliedFile, SupplyRequest};

use super::record::Record;
use super::volumes::Volumes;
use crate::removal::remove_all;

/// The symlink to the current version.
const DATA: &str = "..data";
const NEXT: &str = "..next";
const VERSION: &str = "..v";
/// The default file mode.
const DEFAULT_MODE: u32 = 0o644;
const MAX_CLAIMS: usize = 256;

/// Checks what was sent, as far as that can be done without the run.
///
/// # Errors
/// The field at fault and its rule.
pub(super) fn check(supplies: &SupplyRequest) -> Result<(), (String, &'static str)> {
    for (index, volume) in supplies.volumes.iter().enumerate() {
        for (at, file) in volume.files.iter().enumerate() {
            let field = format!("volumes[{index}].files[{at}].path");
            let mut parts = file.path.split('/');
            if !is_inside(&file.path) || parts.any(|part| part.is_empty() || part == ".") {
                return Err((field, "must be relative, without '..'"));
            }
            if file.path.starts_with("..") {
                return Err((field, "must not begin with '..'"));
            }
        }
    }
    if supplies.claims.len() > MAX_CLAIMS {
        return Err(("claims".to_owned(), "must have at most 256 entries"));
    }
    for (index, claim) in supplies.claims.iter().enumerate() {
        if claim.driver.is_empty() || claim.uid.is_empty() {
            return Err((format!("claims[{index}]"), "must have a driver and a uid"));
        }
    }
    for (name, container) in &supplies.containers {
        for (target, path) in &container.paths {
            if !is_inside(path) {
                let field = format!("containers[{name}].paths[{target}]");
                return Err((field, "must be relative, without '..'"));
            }
        }
    }
    Ok(())
}

/// Stores a `Supply` call. Files go first, because the record signals completion.
pub(super) fn keep(
    record: &Record,
    files: &Volumes,
    mut supplies: SupplyRequest,
) -> io::Result<()> {
    for mut volume in std::mem::take(&mut supplies.volumes) {
        let root = files.supplied(&volume.volume);
        if volume.partial {
            add_unlisted(&root.join(DATA), Path::new(""), &mut volume.files)?;
        }
        if !is_same(&root, &volume.files, files.group) {
            replace(&root, &volume.files, files.group)?;
        }
    }
    if supplies.containers.values().any(|it| it.unchanged) {
        let mut before = record.supplies()?.unwrap_or_default().containers;
        for (name, container) in supplies.containers.iter_mut().filter(|it| it.1.unchanged) {
            *container = before.remove(name).unwrap_or_default();
        }
    }
    record.write_supplies(&supplies)
}

/// Adds the files below `directory` of the version `data` that are not in `files` yet.
fn add_unlisted(data: &Path, directory: &Path, files: &mut Vec<SuppliedFile>) -> io::Result<()> {
    for entry in std::fs::read_dir(data.join(directory))? {
        let entry = entry?;
        let (path, found) = (directory.join(entry.file_name()), entry.metadata()?);
        if found.is_dir() {
            add_unlisted(data, &path, files)?;
        } else if found.is_file() && files.iter().all(|file| Path::new(&file.path) != path) {
            files.push(SuppliedFile {
                path: path.to_string_lossy().into_owned(),
                content: std::fs::read(entry.path())?.into(),
                mode: found.mode() & 0o777,
                user: Some(found.uid()),
            });
        }
    }
    Ok(())
}

/// Whether a volume holds these files already.
fn is_same(root: &Path, files: &[SuppliedFile], group: Option<u32>) -> bool {
    let data = root.join(DATA);
    let is_current = |file: &SuppliedFile| {
        let path = data.join(&file.path);
        let has_rights = std::fs::metadata(&path).is_ok_and(|found| {
            let owner_matches = file.user.is_none_or(|user| user == found.uid());
            owner_matches && found.mode() & 0o777 == mode_of(file, group)
        });
        has_rights && std::fs::read(path).is_ok_and(|content| content == file.content)
    };
    data.is_dir() && files.iter().all(is_current) && count(&data) == files.len()
}

/// Files below a directory.
fn count(directory: &Path) -> usize {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let of_one = |entry: std::fs::DirEntry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => count(&entry.path()),
        Ok(_) | Err(_) => 1,
    };
    entries.map(of_one).fold(0, usize::saturating_add)
}

fn replace(root: &Path, files: &[SuppliedFile], group: Option<u32>) -> io::Result<()> {
    std::fs::create_dir_all(root)?;
    let before = std::fs::read_link(root.join(DATA)).ok();
    let number = before.as_deref().and_then(number_of).unwrap_or(0);
    let version = format!("{VERSION}{}", number.saturating_add(1));
    let new = root.join(&version);
    // An agent may have been killed while writing it.
    let _nothing = remove_all(&new);
    std::fs::create_dir(&new)?;
    for file in files {
        write(&new, file, group)?;
    }
    let tops: BTreeSet<&str> = files
        .iter()
        .filter_map(|file| file.path.split('/').next())
        .collect();
    // These links dangle until the swap. Creating them first means that a crash cannot skip them.
    for top in &tops {
        match symlink(Path::new(DATA).join(top), root.join(top)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            Ok(()) | Err(_) => {}
        }
    }
    let _nothing = std::fs::remove_file(root.join(NEXT));
    symlink(&version, root.join(NEXT))?;
    std::fs::rename(root.join(NEXT), root.join(DATA))?;
    for entry in std::fs::read_dir(root)?.flatten() {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        let is_old = name.starts_with(VERSION) && *name != *version;
        let is_obsolete = !name.starts_with("..") && !tops.contains(&*name);
        if is_old || is_obsolete {
            remove_all(&entry.path())?;
        }
    }
    Ok(())
}

/// A file's mode. With an `fsGroup`, owner and group can always read.
fn mode_of(file: &SuppliedFile, group: Option<u32>) -> u32 {
    let mode = if file.mode == 0 {
        DEFAULT_MODE
    } else {
        file.mode
    };
    let mode = if group.is_some() { mode | 0o440 } else { mode };
    mode & 0o777
}

fn number_of(version: &Path) -> Option<u64> {
    version.to_str()?.strip_prefix(VERSION)?.parse().ok()
}

fn write(version: &Path, file: &SuppliedFile, group: Option<u32>) -> io::Result<()> {
    let path = version.join(&file.path);
    let mut directories: Vec<PathBuf> = Vec::new();
    let mut above = path.parent();
    while let Some(directory) = above.filter(|above| *above != version) {
        directories.push(directory.to_owned());
        above = directory.parent();
    }
    for directory in directories.iter().rev() {
        match std::fs::create_dir(directory) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            Ok(()) | Err(_) => {}
        }
        std::fs::set_permissions(directory, Permissions::from_mode(0o755))?;
    }
    std::fs::write(&path, &file.content)?;
    chown(&path, file.user, group)?;
    std::fs::set_permissions(&path, Permissions::from_mode(mode_of(file, group)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(path: &str, content: &str) -> SuppliedFile {
        SuppliedFile {
            path: path.to_owned(),
            content: content.as_bytes().to_vec().into(),
            ..SuppliedFile::default()
        }
    }

    #[test]
    fn files_are_replaced_atomically() {
        let home = tempfile::tempdir().expect("a directory");
        let root = home.path().join("keys");
        let read = |name: &str| std::fs::read_to_string(root.join(name)).ok();
        let first = [file("a", "1"), file("deep/b", "2")];
        replace(&root, &first, None).expect("writable");
        assert_eq!(
            (read("a"), read("deep/b")),
            (Some("1".into()), Some("2".into()))
        );
        assert!(is_same(&root, &first, None) && !is_same(&root, &first[..1], None));
        let mut closed = first.clone();
        closed[0].mode = 0o400;
        assert!(!is_same(&root, &closed, None), "its rights are others");

        // A reader that opened the old version can continue in it.
        let seen = std::fs::read_link(root.join(DATA)).expect("a link");
        replace(&root, &[file("a", "3"), file("c", "4")], None).expect("writable");
        assert_ne!(std::fs::read_link(root.join(DATA)).expect("a link"), seen);
        assert_eq!((read("a"), read("c")), (Some("3".into()), Some("4".into())));
        assert_eq!(read("deep/b"), None);
        assert!(!root.join("deep").exists() && !root.join(seen).exists());
    }

    #[test]
    fn escaping_path_is_refused() {
        for (path, is_good) in [
            ("a", true),
            ("a/b", true),
            ("a..b", true),
            ("", false),
            ("/a", false),
            ("a/../../b", false),
            ("a//b", false),
            ("..data", false),
        ] {
            let volume = mete_proto::node::v1::VolumeFiles {
                volume: "keys".to_owned(),
                files: vec![file(path, "")],
                partial: false,
            };
            let supplies = SupplyRequest {
                volumes: vec![volume],
                ..SupplyRequest::default()
            };
            assert_eq!(check(&supplies).is_ok(), is_good, "{path:?}");
        }
    }
}
