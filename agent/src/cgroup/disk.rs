//! Limits the disk usage of a task's directory with an ext4 or XFS project quota.
//!
//! Every file below the directory belongs to its project, whoever creates it. The project id is the
//! first unused one from a hash of the path. It is stored only on the directory itself.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::ioctl::{Getter, Setter, ioctl, opcode};

use super::mounts::mount_source;
use super::{Enforcement, EnforcementLevel};

/// The range of project ids. Administrators usually choose small ones.
const FIRST_PROJECT: u32 = 0x4000_0000;
const PROJECT_COUNT: u32 = 0x4000_0000;

const MAX_ATTEMPTS: u32 = 64;

/// The kernel's limits of space are in blocks of this size.
const BLOCK: u64 = 1024;

/// The disk quota of a task's directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskLimit {
    /// Created if missing.
    pub directory: PathBuf,
    /// Bytes of everything below it.
    pub bytes: u64,
}

/// Reports whether disk usage below `directory` can be limited.
#[must_use]
pub fn disk_enforcement(directory: &Path) -> Enforcement {
    let at = directory.display();
    let (level, fact, fix) = match File::open(directory).and_then(|file| is_enforced(&file)) {
        Ok(true) if rustix::process::geteuid().is_root() => (
            EnforcementLevel::Enforced,
            format!("task directories are limited by project quotas on {at}"),
            String::new(),
        ),
        Ok(true) => (
            EnforcementLevel::AccountedOnly,
            "disk space is accounted but not limited: only root may set quotas".to_owned(),
            "run the agent as root".to_owned(),
        ),
        Ok(false) | Err(_) => (
            EnforcementLevel::AccountedOnly,
            format!("disk space is accounted but not limited: {at} has no project quotas"),
            "put the state directory on ext4 or xfs, mounted with prjquota".to_owned(),
        ),
    };
    Enforcement {
        kind: "disk",
        level,
        fact,
        fix,
    }
}

/// Creates the directory and applies the quota to everything created in it later.
///
/// # Errors
/// The kernel refuses, or no project id is free.
pub(crate) fn limit_disk(limit: &DiskLimit) -> io::Result<()> {
    std::fs::create_dir_all(&limit.directory)?;
    let directory = File::open(&limit.directory)?;
    let first = hash(&limit.directory);
    for number in
        (0..MAX_ATTEMPTS).map(|next| FIRST_PROJECT | (first.wrapping_add(next) % PROJECT_COUNT))
    {
        if usage(&directory, number)? > 0 {
            continue;
        }
        // Set the limit first, so that the project is never unlimited.
        set_limit(&directory, number, limit.bytes)?;
        enter(&directory, number)?;
        // The directory is the project's only inode, unless another one raced for the same id.
        if usage(&directory, number)? <= 1 {
            return Ok(());
        }
    }
    Err(io::Error::other("no free project id for the disk quota"))
}

/// FNV-1a.
fn hash(path: &Path) -> u32 {
    path.as_os_str()
        .as_bytes()
        .iter()
        .fold(0x811c_9dc5_u32, |hash, byte| {
            (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193)
        })
}

/// `struct fsxattr` of the kernel.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Attributes {
    flags: u32,
    extent_size: u32,
    extents: u32,
    project: u32,
    copy_extent_size: u32,
    reserved: [u8; 8],
}

/// New entries inherit the directory's project.
const INHERIT: u32 = 0x200;

#[expect(unsafe_code, reason = "rustix wants a promise about these two calls")]
fn enter(directory: &File, project: u32) -> io::Result<()> {
    const GET: rustix::ioctl::Opcode = opcode::read::<Attributes>(b'X', 31);
    const SET: rustix::ioctl::Opcode = opcode::write::<Attributes>(b'X', 32);
    // SAFETY: this number reads a `struct fsxattr`, which `Attributes` is.
    let mut attributes = unsafe { ioctl(directory, Getter::<GET, Attributes>::new()) }?;
    attributes.project = project;
    attributes.flags |= INHERIT;
    // SAFETY: this one takes the same.
    unsafe { ioctl(directory, Setter::<SET, Attributes>::new(attributes)) }?;
    Ok(())
}

/// Runs a quotactl(2) command for a project on the file system of `file`.
///
/// # Safety
/// `data` must hold the structure that the command reads or writes.
#[expect(unsafe_code, reason = "no crate wraps quotactl_fd")]
unsafe fn quotactl<T>(
    file: &File,
    command: libc::c_int,
    project: u32,
    data: &mut T,
) -> io::Result<()> {
    const PRJQUOTA: libc::c_int = 2;
    let (command, data) = ((command << 8) | PRJQUOTA, std::ptr::from_mut(data));
    let check = |result: libc::c_long| match result {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    };
    // SAFETY: the caller's promise is passed on.
    let result = unsafe {
        libc::syscall(
            libc::SYS_quotactl_fd,
            file.as_raw_fd(),
            command,
            project,
            data,
        )
    };
    match check(result) {
        // Before Linux 5.14, a file system is named by its block device.
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EPERM)) => {
            let device = CString::new(mount_source(file.metadata()?.dev())?)?;
            // SAFETY: as above, and the string lives across the call.
            check(unsafe {
                libc::syscall(libc::SYS_quotactl, command, device.as_ptr(), project, data)
            })
        }
        other => other,
    }
}

/// Whether a file's file system enforces project quotas.
#[expect(unsafe_code, reason = "no crate wraps quotactl_fd")]
fn is_enforced(file: &File) -> io::Result<bool> {
    /// `Q_XGETQSTATV`: every file system with quotas answers it.
    const STATE: libc::c_int = 0x5808;
    // Larger than the kernel's structure, which starts with the requested version.
    let mut state = [0_u8; 512];
    state.iter_mut().take(1).for_each(|version| *version = 1);
    // SAFETY: the kernel writes a `struct fs_quota_statv`, of 160 bytes, into what is larger.
    unsafe { quotactl(file, STATE, 0, &mut state)? };
    // A version byte and a padding byte precede the flags, one of which is project enforcement.
    let [_, _, low, high, ..] = state;
    Ok(u16::from_ne_bytes([low, high]) & 0x20 != 0)
}

/// How many files and directories are in a project.
#[expect(unsafe_code, reason = "no crate wraps quotactl_fd")]
fn usage(file: &File, project: u32) -> io::Result<u64> {
    // SAFETY: all-zero is the neutral value of this plain C structure.
    let mut quota: libc::dqblk = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel writes one such structure.
    match unsafe { quotactl(file, libc::Q_GETQUOTA, project, &mut quota) } {
        Ok(()) => Ok(quota.dqb_curinodes),
        // xfs has no record of a number that was never used.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        Err(error) => Err(error),
    }
}

#[expect(unsafe_code, reason = "no crate wraps quotactl_fd")]
fn set_limit(file: &File, project: u32, bytes: u64) -> io::Result<()> {
    // SAFETY: all-zero is the neutral value of this plain C structure.
    let mut quota: libc::dqblk = unsafe { std::mem::zeroed() };
    quota.dqb_bhardlimit = bytes.div_ceil(BLOCK);
    quota.dqb_bsoftlimit = 0;
    quota.dqb_valid = libc::QIF_BLIMITS;
    // SAFETY: the kernel reads one such structure.
    unsafe { quotactl(file, libc::Q_SETQUOTA, project, &mut quota) }
}
