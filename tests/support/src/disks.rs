//! Temporary file systems: a small one that can be filled, and one with project quotas.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::skip;

/// A small temporary file system, unmounted on drop.
#[derive(Debug)]
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts a tmpfs of `kib` KiB, creating the mount point if needed. Reports a skip and returns
    /// `None` on failure.
    ///
    /// # Panics
    /// If the mount point cannot be created.
    #[must_use]
    pub fn mount(path: &Path, kib: u32) -> Option<Self> {
        std::fs::create_dir_all(path).expect("a directory to mount it at");
        let size = format!("size={kib}k");
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &size, "mete-test"])
            .arg(path)
            .output();
        if mounted.is_ok_and(|mounted| mounted.status.success()) {
            return Some(Self(path.to_owned()));
        }
        skip("a full disk: mounting a tmpfs needs root");
        None
    }

    /// Like [`SmallDisk::mount`], but ext4 on a loop device of size `bytes`.
    ///
    /// # Panics
    /// The directory or the image next to it cannot be created.
    #[must_use]
    pub fn ext4(path: &Path, bytes: u64) -> Option<Self> {
        std::fs::create_dir_all(path).expect("a mount point");
        let image = path.with_extension("image");
        File::create(&image)
            .and_then(|file| file.set_len(bytes))
            .expect("an image");
        let succeeds = |command: &mut Command| command.output().is_ok_and(|it| it.status.success());
        if succeeds(Command::new("mkfs.ext4").arg("-q").arg(&image))
            && succeeds(Command::new("mount").arg("-oloop").args([&image, path]))
        {
            return Some(Self(path.to_owned()));
        }
        skip("a small ext4 disk: needs root, mkfs.ext4 and a loop device");
        None
    }

    /// The mount point.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Fills the disk with the file `name` until `remaining` bytes are free.
    ///
    /// # Panics
    /// If the file cannot be created.
    pub fn take_all_but(&self, remaining: u64, name: &str) {
        let stats = rustix::fs::statvfs(&self.0).expect("it is mounted");
        let free = stats.f_bavail.saturating_mul(stats.f_frsize);
        let file = File::create(self.0.join(name)).expect("room for an empty file");
        let size = free.saturating_sub(remaining);
        if size > 0 {
            let flags = rustix::fs::FallocateFlags::empty();
            rustix::fs::fallocate(&file, flags, 0, size).expect("it is free");
        }
    }

    /// Deletes a file that [`SmallDisk::take_all_but`] created.
    ///
    /// # Panics
    /// If it does not exist.
    pub fn give_back(&self, name: &str) {
        std::fs::remove_file(self.0.join(name)).expect("it was taken");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily: an exiting process may still have a file open.
        let unmounted = Command::new("umount").arg("-l").arg(&self.0).output();
        drop(unmounted);
    }
}

/// A temporary file system with project quotas, unmounted on drop.
#[derive(Debug)]
pub struct QuotaDisk(PathBuf);

impl QuotaDisk {
    /// Mounts a file system of `mib` MiB, creating the mount point if needed. Reports a skip and
    /// returns `None` on failure.
    ///
    /// # Panics
    /// If the mount point cannot be created.
    #[must_use]
    pub fn mount(path: &Path, mib: u64) -> Option<Self> {
        std::fs::create_dir_all(path).expect("a directory to mount it at");
        let image = path.with_extension("image");
        let file = File::create(&image).and_then(|file| file.set_len(mib << 20));
        file.expect("room for its image");
        let mkfs = Command::new("mkfs.ext4")
            .args(["-q", "-O", "quota,project", "-E", "quotatype=prjquota"])
            .arg(&image)
            .output();
        if !mkfs.is_ok_and(|mkfs| mkfs.status.success()) {
            skip("limits of directories: mkfs.ext4 is not there");
            return None;
        }
        let mount = |options: &str| {
            let mounted = Command::new("mount")
                .args(["-o", options])
                .args([&image, path])
                .output();
            mounted.is_ok_and(|mounted| mounted.status.success())
        };
        if mount("loop,prjquota") {
            return Some(Self(path.to_owned()));
        }
        if std::fs::File::open("/dev/loop-control").is_ok() {
            skip("limits of directories: this kernel has no project quota for ext4");
        } else {
            skip("limits of directories: mounting an image needs root");
        }
        None
    }
}

impl Drop for QuotaDisk {
    fn drop(&mut self) {
        let unmounted = Command::new("umount").arg("-l").arg(&self.0).output();
        drop(unmounted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_disk_fills_and_frees() {
        let path = std::env::temp_dir().join(format!("mete-test-support-{}", std::process::id()));
        if let Some(disk) = SmallDisk::mount(&path, 256) {
            disk.take_all_but(0, "filler");
            let write = || std::fs::write(path.join("more"), [1; 9_000]);
            write().expect_err("it is full");
            disk.give_back("filler");
            write().expect("there is room");
        }
        std::fs::remove_dir(&path).expect("empty again");
    }
}
