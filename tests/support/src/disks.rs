//! Temporary file systems: a small one that can be filled, and one with project quotas.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::skip;

/// A small temporary file system, unmounted on drop.
#[derive(Debug)]
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts one of so many KiB at a directory, which is made if it is not there. `None` = it
    /// cannot be; that is said.
    ///
    /// # Panics
    /// There can be no such directory.
    #[must_use]
    pub fn mount(at: &Path, kib: u32) -> Option<Self> {
        std::fs::create_dir_all(at).expect("a directory to mount it at");
        let size = format!("size={kib}k");
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &size, "mete-test"])
            .arg(at)
            .output();
        if mounted.is_ok_and(|mounted| mounted.status.success()) {
            return Some(Self(at.to_owned()));
        }
        skip("a full disk: mounting a tmpfs needs root");
        None
    }

    /// Like [`SmallDisk::mount`], but ext4 on a loop device of so many bytes.
    ///
    /// # Panics
    /// The directory or the image next to it cannot be created.
    #[must_use]
    pub fn ext4(at: &Path, bytes: u64) -> Option<Self> {
        std::fs::create_dir_all(at).expect("a mount point");
        let image = at.with_extension("image");
        File::create(&image)
            .and_then(|file| file.set_len(bytes))
            .expect("an image");
        let succeeds = |command: &mut Command| command.output().is_ok_and(|it| it.status.success());
        if succeeds(Command::new("mkfs.ext4").arg("-q").arg(&image))
            && succeeds(Command::new("mount").arg("-oloop").args([&image, at]))
        {
            return Some(Self(at.to_owned()));
        }
        skip("a small ext4 disk: needs root, mkfs.ext4 and a loop device");
        None
    }

    /// Where it is.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Takes all but so many bytes of what is free, with a file of this name.
    ///
    /// # Panics
    /// The file cannot be made.
    pub fn take_all_but(&self, left: u64, name: &str) {
        let stats = rustix::fs::statvfs(&self.0).expect("it is mounted");
        let free = stats.f_bavail.saturating_mul(stats.f_frsize);
        let file = File::create(self.0.join(name)).expect("room for an empty file");
        let taken = free.saturating_sub(left);
        if taken > 0 {
            let flags = rustix::fs::FallocateFlags::empty();
            rustix::fs::fallocate(&file, flags, 0, taken).expect("it is free");
        }
    }

    /// Gives back what that file took.
    ///
    /// # Panics
    /// There is none.
    pub fn give_back(&self, name: &str) {
        std::fs::remove_file(self.0.join(name)).expect("it was taken");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Lazily: a process that is only just ending may still hold a file there.
        let unmounted = Command::new("umount").arg("-l").arg(&self.0).output();
        drop(unmounted);
    }
}

/// A temporary file system with project quotas, unmounted on drop.
#[derive(Debug)]
pub struct QuotaDisk(PathBuf);

impl QuotaDisk {
    /// Mounts one of so many MiB at a directory, which is made if it is not there. `None` = it
    /// cannot be; that is said.
    ///
    /// # Panics
    /// There can be no such directory.
    #[must_use]
    pub fn mount(at: &Path, mib: u64) -> Option<Self> {
        std::fs::create_dir_all(at).expect("a directory to mount it at");
        let image = at.with_extension("image");
        let file = File::create(&image).and_then(|file| file.set_len(mib << 20));
        file.expect("room for its image");
        let made = Command::new("mkfs.ext4")
            .args(["-q", "-O", "quota,project", "-E", "quotatype=prjquota"])
            .arg(&image)
            .output();
        if !made.is_ok_and(|made| made.status.success()) {
            skip("limits of directories: mkfs.ext4 is not there");
            return None;
        }
        let mount = |options: &str| {
            let mounted = Command::new("mount")
                .args(["-o", options])
                .args([&image, at])
                .output();
            mounted.is_ok_and(|mounted| mounted.status.success())
        };
        if mount("loop,prjquota") {
            return Some(Self(at.to_owned()));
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
    fn a_small_disk_is_full_when_all_is_taken_and_has_room_when_that_is_given_back() {
        let at = std::env::temp_dir().join(format!("mete-test-support-{}", std::process::id()));
        if let Some(disk) = SmallDisk::mount(&at, 256) {
            disk.take_all_but(0, "filler");
            let write = || std::fs::write(at.join("more"), [1; 9_000]);
            write().expect_err("it is full");
            disk.give_back("filler");
            write().expect("there is room");
        }
        std::fs::remove_dir(&at).expect("empty again");
    }
}
