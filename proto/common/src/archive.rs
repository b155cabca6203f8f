//! Packs and unpacks the tar archives of `mete task cp`.
//!
//! An archive from a task is untrusted: whatever its names and links, nothing is written outside
//! the target, and no device, socket or setuid bit is created.

use std::fs::{DirBuilder, File, FileTimes, OpenOptions, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, SystemTime};

use tar::{Archive, Builder, Entry, EntryType};

/// Permission bits, without setuid, setgid and sticky.
const MODE: u32 = 0o777;

/// Packs a file or directory as `name`.
///
/// # Errors
/// A file cannot be read, or the writer fails.
pub fn pack(to: impl Write, path: &Path, name: &Path) -> io::Result<()> {
    let mut archive = Builder::new(to);
    archive.follow_symlinks(false);
    if path.symlink_metadata()?.is_dir() {
        archive.append_dir_all(name, path)?;
    } else {
        archive.append_path_with_name(path, name)?;
    }
    archive.into_inner()?.flush()
}

/// Splits a path into its directory and last name. A path such as `/` or `..` has no name.
#[must_use]
pub fn split(path: &str) -> (String, Option<PathBuf>) {
    let path = Path::new(if path.is_empty() { "." } else { path });
    let last = path.components().next_back();
    match (last, path.parent()) {
        (Some(Component::Normal(name)), Some(parent)) => {
            let parent = if parent.as_os_str().is_empty() {
                Path::new(".")
            } else {
                parent
            };
            (parent.display().to_string(), Some(name.into()))
        }
        _ => (path.display().to_string(), None),
    }
}

/// Where an archive is unpacked.
#[derive(Clone, Debug)]
pub struct Destination {
    /// The local path of the archive's top-level entry.
    pub root: PathBuf,
    /// The name of the top-level entry, if any, which is stripped from all paths.
    pub first: Option<PathBuf>,
}

fn outside(name: &Path) -> io::Error {
    let text = format!(
        "refusing to unpack {}: it is outside the destination",
        name.display()
    );
    io::Error::new(io::ErrorKind::InvalidData, text)
}

fn named(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    let path = path.display().to_string();
    move |error| io::Error::new(error.kind(), format!("{path}: {error}"))
}

impl Destination {
    /// Unpacks the archive and returns the number of special files skipped.
    ///
    /// # Errors
    /// An entry escapes the destination, the archive is truncated, or a write fails.
    pub fn unpack(&self, archive: impl Read) -> io::Result<u64> {
        let mut skipped = 0;
        // Set directory modes last, innermost first, so that read-only ones can be filled.
        let mut directories = Vec::new();
        let mut archive = Archive::new(archive);
        for entry in archive.entries()? {
            let mut entry = entry?;
            let kind = entry.header().entry_type();
            if matches!(kind, EntryType::XGlobalHeader) {
                continue;
            }
            let path = self.resolve(&entry.path()?)?;
            if kind.is_dir() {
                directory(&path).map_err(named(&path))?;
                directories.push((path, mode(&entry)?, modified(&entry)?));
            } else if kind.is_file() || kind.is_contiguous() || kind.is_gnu_sparse() {
                file(&mut entry, &path).map_err(named(&path))?;
            } else if kind.is_symlink() || kind.is_hard_link() {
                let no_target = || io::Error::other("a link entry has no target");
                let to = entry.link_name()?.ok_or_else(no_target)?.into_owned();
                remove_existing(&path).map_err(named(&path))?;
                if kind.is_symlink() {
                    symlink(&to, &path).map_err(named(&path))?;
                } else {
                    std::fs::hard_link(self.resolve(&to)?, &path).map_err(named(&path))?;
                }
            } else {
                skipped += 1;
            }
        }
        // Drain the stream, or the sender would see a broken pipe.
        io::copy(&mut archive.into_inner(), &mut io::sink())?;
        for (path, mode, modified) in directories.into_iter().rev() {
            std::fs::set_permissions(&path, Permissions::from_mode(mode)).map_err(named(&path))?;
            let opened = File::open(&path);
            // A directory that not even its owner may read keeps the current time.
            let _unreadable = opened.and_then(|file| file.set_times(modified));
        }
        Ok(skipped)
    }

    /// Maps an entry name to a local path, and checks that none of its parents is a link.
    fn resolve(&self, name: &Path) -> io::Result<PathBuf> {
        let plain = name.strip_prefix(".").unwrap_or(name);
        let below = match &self.first {
            Some(first) => plain.strip_prefix(first).map_err(|_| outside(name))?,
            None => plain,
        };
        let mut path = self.root.clone();
        let mut parts = below.components().peekable();
        // The first entry may have been a link that leads away.
        let is_elsewhere = || path.symlink_metadata().is_ok_and(|found| !found.is_dir());
        if parts.peek().is_some() && is_elsewhere() {
            return Err(outside(name));
        }
        while let Some(part) = parts.next() {
            match part {
                Component::Normal(part) => path.push(part),
                Component::CurDir => continue,
                Component::Prefix(_) | Component::RootDir | Component::ParentDir => {
                    return Err(outside(name));
                }
            }
            let is_above = parts.peek().is_some();
            if is_above && path.symlink_metadata().is_ok_and(|found| !found.is_dir()) {
                return Err(outside(name));
            }
        }
        Ok(path)
    }
}

fn mode<R: Read>(entry: &Entry<'_, R>) -> io::Result<u32> {
    Ok(entry.header().mode()? & MODE)
}

fn modified<R: Read>(entry: &Entry<'_, R>) -> io::Result<FileTimes> {
    let since = Duration::from_secs(entry.header().mtime()?);
    let at = SystemTime::UNIX_EPOCH.checked_add(since);
    Ok(at.map_or_else(FileTimes::new, |at| FileTimes::new().set_modified(at)))
}

/// Creates a directory unless it exists.
fn directory(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => Ok(()),
        Ok(_) => Err(io::Error::other("exists and is not a directory")),
        Err(_) => DirBuilder::new().mode(0o700).create(path),
    }
}

/// Removes an existing entry unless it is a directory: a link is replaced, never followed.
fn remove_existing(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

fn file<R: Read>(entry: &mut Entry<'_, R>, path: &Path) -> io::Result<()> {
    remove_existing(path)?;
    let mut options = OpenOptions::new();
    let mut file = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    io::copy(entry, &mut file)?;
    file.set_permissions(Permissions::from_mode(mode(entry)?))?;
    file.set_times(modified(entry)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An archive of entries with any names: the library would refuse to write some of them.
    fn archive(entries: &[(&str, EntryType, &str)]) -> Vec<u8> {
        let mut archive = Builder::new(Vec::new());
        for (name, kind, content) in entries {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(*kind);
            header.set_mode(0o4755);
            header.set_mtime(1_000_000_000);
            let is_link = kind.is_symlink() || kind.is_hard_link();
            let data = if is_link { "" } else { content };
            header.set_size(u64::try_from(data.len()).expect("small"));
            let old = header.as_old_mut();
            old.name[..name.len()].copy_from_slice(name.as_bytes());
            if is_link {
                old.linkname[..content.len()].copy_from_slice(content.as_bytes());
            }
            header.set_cksum();
            archive.append(&header, data.as_bytes()).expect("in memory");
        }
        archive.into_inner().expect("in memory")
    }

    fn destination(root: &Path) -> Destination {
        Destination {
            root: root.join("to"),
            first: Some("data".into()),
        }
    }

    #[test]
    fn entries_cannot_escape_target() {
        use EntryType::{Directory, Link, Regular, Symlink};
        let attacks: [&[(&str, EntryType, &str)]; 9] = [
            &[("data/../../escaped", Regular, "x")],
            &[("../escaped", Regular, "x")],
            &[("/escaped", Regular, "x")],
            &[("other/escaped", Regular, "x")],
            &[("data", Symlink, "."), ("data/escaped", Regular, "x")],
            &[
                ("data/", Directory, ""),
                ("data/link", Symlink, ".."),
                ("data/link/escaped", Regular, "x"),
            ],
            &[
                ("data/", Directory, ""),
                ("data/link", Symlink, "../victim"),
                ("data/link/", Directory, ""),
            ],
            &[("data/", Directory, ""), ("data/hard", Link, "../victim")],
            &[
                ("data/", Directory, ""),
                ("data/hard", Link, "data/../../victim"),
            ],
        ];
        for entries in attacks {
            let directory = tempfile::tempdir().expect("a temporary directory");
            let victim = directory.path().join("victim");
            std::fs::write(&victim, "untouched").expect("a file");

            let unpacked = destination(directory.path()).unpack(&*archive(entries));

            let error = unpacked.expect_err("refused");
            assert!(!error.to_string().is_empty());
            assert!(!directory.path().join("escaped").exists(), "{entries:?}");
            assert!(!Path::new("/escaped").exists(), "{entries:?}");
            let left = std::fs::read_to_string(&victim).expect("there");
            assert_eq!(left, "untouched", "{entries:?}");
        }
    }

    #[test]
    fn existing_link_is_replaced() {
        use EntryType::{Regular, Symlink};
        let directory = tempfile::tempdir().expect("a temporary directory");
        let victim = directory.path().join("victim");
        std::fs::write(&victim, "untouched").expect("a file");
        let entries = [("data", Symlink, "victim"), ("data", Regular, "new")];

        let unpacked = destination(directory.path()).unpack(&*archive(&entries));

        assert_eq!(unpacked.expect("two entries of one name"), 0);
        let read = |name: &str| std::fs::read_to_string(directory.path().join(name));
        assert_eq!(read("victim").expect("there"), "untouched");
        assert_eq!(read("to").expect("there"), "new");
        let found = directory.path().join("to").metadata().expect("there");
        assert_eq!(
            found.permissions().mode() & 0o7777,
            0o755,
            "nobody else's rights"
        );
    }

    #[test]
    fn tree_round_trips() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let from = directory.path().join("from");
        std::fs::create_dir_all(from.join("deep/er")).expect("a directory");
        let odd = "a name\nwith 'everything' \u{fc} ".to_owned() + &"long".repeat(50);
        std::fs::write(from.join("deep/er").join(&odd), vec![7; 100_000]).expect("a file");
        symlink("nowhere/at all", from.join("link")).expect("a link");
        let closed = Permissions::from_mode(0o555);
        std::fs::set_permissions(from.join("deep/er"), closed).expect("a mode");
        let mut packed = Vec::new();
        pack(&mut packed, &from, Path::new("data")).expect("readable");

        destination(directory.path())
            .unpack(&*packed)
            .expect("sound");

        let to = directory.path().join("to");
        let read = std::fs::read(to.join("deep/er").join(&odd)).expect("there");
        assert_eq!(read, vec![7; 100_000]);
        let link = std::fs::read_link(to.join("link")).expect("a link");
        assert_eq!(link, Path::new("nowhere/at all"));
        let found = to.join("deep/er").metadata().expect("there");
        assert_eq!(found.permissions().mode() & 0o7777, 0o555);
        for open in [from, to] {
            let mode = Permissions::from_mode(0o755);
            std::fs::set_permissions(open.join("deep/er"), mode).expect("a mode");
        }
    }

    #[test]
    fn splits_directory_and_name() {
        for (path, directory, name) in [
            ("/var/log", "/var", Some("log")),
            ("/var/log/", "/var", Some("log")),
            ("log", ".", Some("log")),
            ("/", "/", None),
            ("", ".", None),
            ("..", "..", None),
        ] {
            let found = split(path);
            let wanted = (directory.to_owned(), name.map(PathBuf::from));
            assert_eq!(found, wanted, "{path}");
        }
    }
}
