//! Creates a run's volumes and computes each container's mounts.
//!
//! ```text
//! <directory of container runs>/<run name>/     on a tmpfs, private to this agent
//!     supplies         variables and registry logins from the framework
//!     files/VOLUME/    projected files; "..data" links to the current version
//!     memory/VOLUME/   a memory-backed emptyDir, mounted as its own file system
//!     parts/NAME/N     a subPath or a user's host path, bind-mounted so no symlink can redirect it
//!     words/NAME       a container's termination message
//!     hosts            the pod's /etc/hosts
//! <directory of volumes>/VOLUME/                a disk-backed emptyDir
//! ```

use std::ffi::CString;
use std::fs::{DirBuilder, File, Permissions};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use mete_model::container::{HostKind, Propagation, Source, Volume};
use mete_model::{Container, ContainerGroup};
use mete_proto::internal::v1::Confinement;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, fchmod, mkdirat, openat, openat2};
use rustix::io::Errno;
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind, mount_change, unmount,
};

use super::api::{Mount, MountPropagation};
use super::confine;
use crate::cgroup::mounted_below;
use crate::not_found::if_found;
use crate::removal::remove_all;

/// Maximum size of a termination message.
const MAX_MESSAGE_LEN: u64 = 4096;
/// Mode of an emptyDir.
const EMPTY_DIR_MODE: u32 = 0o777;
/// The setgid bit.
const SETGID: u32 = 0o2000;

/// Where the files of one run are.
#[derive(Clone, Debug)]
pub(super) struct Volumes {
    /// In memory.
    pub(super) run: PathBuf,
    /// On the disk.
    pub(super) disk: PathBuf,
    /// The group that owns the volumes (`fsGroup`).
    pub(super) group: Option<u32>,
    /// Restricts the host paths of unprivileged containers.
    pub(super) confinement: Option<Confinement>,
}

fn failed<E: Into<io::Error>>(path: &Path) -> impl FnOnce(E) -> io::Error {
    move |error| {
        let error = error.into();
        io::Error::new(error.kind(), format!("{}: {error}", path.display()))
    }
}

impl Volumes {
    /// Creates the emptyDir volumes. Idempotent.
    pub(super) fn make(&self, group: &ContainerGroup) -> io::Result<()> {
        for volume in &group.volumes {
            if let Source::Empty { memory, size, page } = volume.source {
                let (memory, path) = (memory || !page.is_zero(), self.path_of(volume));
                // Another attempt has made it, and it may be in use.
                if path.exists() && (!memory || is_mounted(&path)?) {
                    continue;
                }
                // The parents stay private; only the volume is world-writable.
                let mut builder = DirBuilder::new();
                let created = builder.recursive(true).mode(0o700).create(&path);
                created.map_err(failed(&path))?;
                if memory {
                    let amounts = [("size", size), ("pagesize", page)];
                    let amounts = amounts.iter().filter(|(_, amount)| !amount.is_zero());
                    let options = amounts.map(|(name, amount)| format!("{name}={}", amount.0));
                    let options = options.collect::<Vec<_>>().join(",");
                    let options = CString::new(options).unwrap_or_default();
                    let kind = if page.is_zero() { "tmpfs" } else { "hugetlbfs" };
                    let flags = MountFlags::NOSUID | MountFlags::NODEV;
                    mount(kind, &path, kind, flags, options.as_c_str()).map_err(failed(&path))?;
                }
                self.set_access(&path, EMPTY_DIR_MODE)
                    .map_err(failed(&path))?;
            }
        }
        Ok(())
    }

    /// Sets a directory's mode and group.
    fn set_access(&self, path: &Path, mode: u32) -> io::Result<()> {
        let mode = match self.group {
            Some(group) => {
                chown(path, None, Some(group))?;
                mode | SETGID
            }
            None => mode,
        };
        std::fs::set_permissions(path, Permissions::from_mode(mode))
    }

    /// Where a volume is on the node.
    fn path_of(&self, volume: &Volume) -> PathBuf {
        match &volume.source {
            Source::Empty { memory, page, .. } if *memory || !page.is_zero() => {
                self.run.join("memory").join(&volume.name)
            }
            Source::Empty { .. } => self.disk.join(&volume.name),
            Source::Supplied => self.supplied(&volume.name),
            Source::Host { path, .. } => path.into(),
        }
    }

    /// Where a supplied volume is.
    pub(super) fn supplied(&self, volume: &str) -> PathBuf {
        self.run.join("files").join(volume)
    }

    fn message_file(&self, container: &str) -> PathBuf {
        self.run.join("words").join(container)
    }

    /// Writes the pod's `/etc/hosts`. With host networking, the node's entries come first.
    pub(super) fn write_hosts(&self, text: &str, address: Option<&str>) -> io::Result<()> {
        let path = self.run.join("hosts");
        if path.exists() {
            // A running container may have edited it.
            return Ok(());
        }
        let text = match address {
            Some(address) => text.replace("{address}", address),
            None => {
                let node = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
                format!("{node}{text}")
            }
        };
        std::fs::write(&path, text).map_err(failed(&path))?;
        std::fs::set_permissions(&path, Permissions::from_mode(0o644)).map_err(failed(&path))
    }

    /// Prepares the mounts for a container's next attempt.
    ///
    /// # Errors
    /// A host path or subPath is missing or has the wrong type.
    pub(super) fn mounts(
        &self,
        group: &ContainerGroup,
        container: &Container,
    ) -> Result<Vec<Mount>, String> {
        let name = &container.name;
        let describe = |error: io::Error| format!("container {name} cannot mount {error}");
        // The subPath mounts of the previous attempt, which has ended.
        let parts = self.run.join("parts").join(name);
        clear(&parts).map_err(describe)?;
        let mut mounts = Vec::new();
        for (index, wanted) in container.mounts.iter().enumerate() {
            if let Some(to) = &self.confinement
                && let Some(path) = confine::host_path(group, wanted)
            {
                let (found, is_writable) = confine::open(&path, to)
                    .map_err(failed(&path))
                    .map_err(describe)?;
                let part = parts.join(index.to_string());
                bind(&found, &part).map_err(describe)?;
                // Otherwise the clean-up would also unmount what the node later mounts below it.
                mount_change(&part, MountPropagationFlags::PRIVATE)
                    .map_err(failed(&part))
                    .map_err(describe)?;
                // The runtime creates missing mount points and working directories as root.
                let read_only = wanted.read_only || !is_writable;
                let (source, target) = (part.display().to_string(), wanted.target.clone());
                mounts.push(cri_mount(source, target, read_only, Propagation::None));
                continue;
            }
            let Some(volume) = group.volume(&wanted.volume) else {
                continue;
            };
            let mut path = self.path_of(volume);
            if let Source::Host { kind, .. } = volume.source {
                find(&path, kind).map_err(describe)?;
            }
            if !wanted.path.is_empty() {
                let part = parts.join(index.to_string());
                // Never create paths in a projected volume.
                let may_make = !matches!(volume.source, Source::Supplied);
                mount_part(&path, &wanted.path, may_make, &part).map_err(describe)?;
                path = part;
            }
            let host_path = path.to_string_lossy().into_owned();
            let target = wanted.target.clone();
            // Root rewrites projected volumes, so a container must not plant symlinks there.
            let read_only = wanted.read_only || matches!(volume.source, Source::Supplied);
            mounts.push(cri_mount(host_path, target, read_only, wanted.propagation));
        }
        let is_free = |target: &str| !container.mounts.iter().any(|mount| mount.target == target);
        let hosts = self.run.join("hosts");
        if is_free("/etc/hosts") && hosts.exists() {
            let path = hosts.to_string_lossy().into_owned();
            mounts.push(cri_mount(
                path,
                "/etc/hosts".into(),
                false,
                Propagation::None,
            ));
        }
        let message_path = &container.last_word.path;
        if !message_path.is_empty() && is_free(message_path) {
            let path = self.message_file(name);
            create_message_file(&path).map_err(describe)?;
            let path = path.to_string_lossy().into_owned();
            mounts.push(cri_mount(
                path,
                message_path.clone(),
                false,
                Propagation::None,
            ));
        }
        Ok(mounts)
    }

    /// Reads a container's termination message.
    pub(super) fn termination_message(&self, container: &str) -> String {
        let mut bytes = Vec::new();
        let file = File::open(self.message_file(container));
        let _nothing = file.and_then(|file| file.take(MAX_MESSAGE_LEN).read_to_end(&mut bytes));
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Unmounts everything and removes the volumes on disk. After an error the run's directory must
    /// be kept, because a remaining mount may lead to others' files.
    pub(super) fn clear(&self) -> io::Result<()> {
        for root in [&self.run, &self.disk] {
            unmount_all(root)?;
        }
        if_found(remove_all(&self.disk)).map(drop)
    }
}

/// Builds a CRI mount.
pub(super) fn cri_mount(
    host_path: String,
    container_path: String,
    readonly: bool,
    propagation: Propagation,
) -> Mount {
    let propagation = match propagation {
        Propagation::None => MountPropagation::PropagationPrivate,
        Propagation::FromNode => MountPropagation::PropagationHostToContainer,
        Propagation::BothWays => MountPropagation::PropagationBidirectional,
    };
    Mount {
        container_path,
        host_path,
        readonly,
        propagation: propagation.into(),
    }
}

/// Creates an empty, world-writable file.
fn create_message_file(path: &Path) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory)?;
    }
    std::fs::write(path, "").map_err(failed(path))?;
    std::fs::set_permissions(path, Permissions::from_mode(0o666))
}

fn is_mounted(path: &Path) -> io::Result<bool> {
    Ok(mounted_below(path)?.iter().any(|mounted| mounted == path))
}

/// Undoes every mount at or below a path, the deepest first.
fn unmount_all(path: &Path) -> io::Result<()> {
    for mounted in mounted_below(path)?.iter().rev() {
        unmount(mounted, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW).map_err(failed(mounted))?;
    }
    match mounted_below(path)?.first() {
        Some(left) => Err(failed(left)(io::Error::other("still mounted"))),
        None => Ok(()),
    }
}

/// Unmounts and removes the mount points in a directory.
fn clear(directory: &Path) -> io::Result<()> {
    unmount_all(directory)?;
    let Ok(entries) = std::fs::read_dir(directory) else {
        return Ok(());
    };
    for entry in entries {
        let path = entry?.path();
        let removed = if path.is_dir() {
            std::fs::remove_dir(&path)
        } else {
            std::fs::remove_file(&path)
        };
        removed.map_err(failed(&path))?;
    }
    Ok(())
}

/// Checks the type of a hostPath, creating the path where the type says so.
fn find(path: &Path, kind: HostKind) -> io::Result<()> {
    let is_absent = !path.exists();
    match kind {
        HostKind::Any | HostKind::DirectoryOrCreate if is_absent => {
            std::fs::create_dir_all(path).map_err(failed(path))?;
        }
        HostKind::FileOrCreate if is_absent => {
            File::create_new(path).map_err(failed(path))?;
        }
        HostKind::Any
        | HostKind::Directory
        | HostKind::DirectoryOrCreate
        | HostKind::File
        | HostKind::FileOrCreate
        | HostKind::Socket
        | HostKind::CharDevice
        | HostKind::BlockDevice => {}
    }
    let found = std::fs::metadata(path).map_err(failed(path))?.file_type();
    let is_it = match kind {
        HostKind::Any => true,
        HostKind::Directory | HostKind::DirectoryOrCreate => found.is_dir(),
        HostKind::File | HostKind::FileOrCreate => found.is_file(),
        HostKind::Socket => found.is_socket(),
        HostKind::CharDevice => found.is_char_device(),
        HostKind::BlockDevice => found.is_block_device(),
    };
    if is_it {
        return Ok(());
    }
    let text = format!("{}: expected type {}", path.display(), kind.word());
    Err(io::Error::other(text))
}

/// Bind-mounts a subPath. Symlinks in the volume are untrusted: the path is resolved beneath the
/// volume, and the opened descriptor is what is mounted.
fn mount_part(volume: &Path, part: &str, may_make: bool, mount_point: &Path) -> io::Result<()> {
    let part = Path::new(part);
    let with_path = |error| failed(&volume.join(part))(error);
    let root = openat(CWD, volume, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
    let root = root.map_err(with_path)?;
    let found = match open_inside(&root, part) {
        Err(Errno::NOENT) if may_make => make_inside(&root, part),
        found => found,
    };
    let found = found.map_err(with_path)?;
    bind(&File::from(found), mount_point)
}

/// Bind-mounts an open file or directory at a new `mount_point`.
fn bind(found: &File, mount_point: &Path) -> io::Result<()> {
    if let Some(directory) = mount_point.parent() {
        std::fs::create_dir_all(directory).map_err(failed(directory))?;
    }
    let created = if found.metadata()?.is_dir() {
        std::fs::create_dir(mount_point)
    } else {
        File::create_new(mount_point).map(drop)
    };
    created.map_err(failed(mount_point))?;
    let source = format!("/proc/self/fd/{}", found.as_raw_fd());
    mount_bind(source, mount_point).map_err(failed(mount_point))
}

fn open_inside(root: &OwnedFd, path: &Path) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let inside = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
    openat2(root, path, flags, Mode::empty(), inside)
}

/// Makes the directories that are missing, with the rights of the volume itself.
fn make_inside(root: &OwnedFd, part: &Path) -> rustix::io::Result<OwnedFd> {
    let mode = File::from(root.try_clone().map_err(|_| Errno::MFILE)?).metadata();
    let mode = Mode::from_raw_mode(mode.map_or(0o755, |found| found.mode() & 0o7777));
    let mut prefix = PathBuf::new();
    for name in part {
        let above = match prefix.as_os_str().is_empty() {
            true => None,
            false => Some(open_inside(root, &prefix)?),
        };
        let above = above.as_ref().unwrap_or(root);
        match mkdirat(above.as_fd(), name, mode) {
            Ok(()) => {
                // Undo the umask.
                let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                let created = openat(above.as_fd(), name, flags, Mode::empty())?;
                fchmod(created, mode)?;
            }
            Err(Errno::EXIST) => {}
            Err(error) => return Err(error),
        }
        prefix.push(name);
    }
    open_inside(root, part)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sub_path_is_created_and_confined() {
        let home = tempfile::tempdir().expect("a directory");
        let volume = home.path().join("volume");
        std::fs::create_dir_all(volume.join("inside")).expect("writable");
        std::fs::write(home.path().join("secret"), "").expect("writable");
        std::os::unix::fs::symlink("inside", volume.join("link")).expect("writable");
        std::os::unix::fs::symlink("../secret", volume.join("out")).expect("writable");
        std::os::unix::fs::symlink("/etc", volume.join("far")).expect("writable");
        let root = openat(CWD, &volume, OFlags::PATH, Mode::empty()).expect("it is there");
        let open = |part: &str| match open_inside(&root, Path::new(part)) {
            Err(Errno::NOENT) => make_inside(&root, Path::new(part)).map(drop),
            found => found.map(drop),
        };

        assert_eq!(open("link/new/deeper"), Ok(()));
        assert!(volume.join("inside/new/deeper").is_dir());
        let mode = |path: &str| std::fs::metadata(volume.join(path)).expect("there").mode();
        std::fs::set_permissions(&volume, Permissions::from_mode(0o777)).expect("its owner");
        assert_eq!(open("open/to/all"), Ok(()));
        assert_eq!(mode("open/to/all") & 0o777, 0o777);
        for out in ["out", "far/passwd", "far", "link/../../secret"] {
            assert_eq!(open(out), Err(Errno::XDEV), "{out}");
        }
    }

    #[test]
    fn host_path_type_is_checked() {
        let home = tempfile::tempdir().expect("a directory");
        let at = |name: &str| home.path().join(name);
        find(&at("a/b"), HostKind::DirectoryOrCreate).expect("it is made");
        find(&at("file"), HostKind::FileOrCreate).expect("it is made");
        find(&at("a/b"), HostKind::Directory).expect("there");
        find(&at("file"), HostKind::File).expect("there");
        for (name, kind) in [("a/b", HostKind::File), ("file", HostKind::Socket)] {
            let error = find(&at(name), kind).expect_err("another kind").to_string();
            assert!(error.contains(kind.word()), "{error}");
        }
        find(&at("absent"), HostKind::Directory).expect_err("it is not there");
    }
}
