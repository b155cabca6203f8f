//! Overrides `sync_file_range` with `fdatasync` to make sled's flush durable.
//!
//! sled ends each flush with `sync_file_range`, which commits neither the drive's cache nor the
//! file's length. This module defines that C symbol, and the linker binds sled's call to it in
//! every program that links this crate. Writes keep their order, as sled assumes.
//!
//! The counter lets a store refuse to run when its first flush did not come through here.

#![expect(
    unsafe_code,
    reason = "making sled's flush durable requires defining a C symbol and borrowing a raw descriptor"
)]

use std::ffi::{c_int, c_uint};
use std::fs::File;
use std::mem::ManuallyDrop;
use std::os::fd::FromRawFd as _;
use std::sync::atomic::{AtomicU64, Ordering};

static SYNCS: AtomicU64 = AtomicU64::new(0);

/// The number of calls of the interposed symbol since the process started.
#[must_use]
pub fn syncs() -> u64 {
    SYNCS.load(Ordering::Acquire)
}

/// True if `work` (which must write and flush) made the counter rise.
pub fn sync_is_interposed<E>(work: impl FnOnce() -> Result<(), E>) -> Result<bool, E> {
    let before = syncs();
    work()?;
    Ok(syncs() > before)
}

/// Interposes the C library function of this name: syncs the whole file's data.
///
/// Offset, length and flags are ignored, since a narrower sync is the thing to be avoided. A failed
/// sync aborts at once: the kernel may have dropped the dirty pages, so a second try would lie.
///
/// # Safety
/// `descriptor` must be open for the duration of the call, as for the C library's own function.
#[unsafe(no_mangle)]
unsafe extern "C" fn sync_file_range(
    descriptor: c_int,
    _offset: i64,
    _length: i64,
    _flags: c_uint,
) -> c_int {
    // SAFETY: the caller lends an open descriptor; ManuallyDrop gives it back unclosed.
    let file = ManuallyDrop::new(unsafe { File::from_raw_fd(descriptor) });
    if let Err(error) = file.sync_data() {
        tracing::error!(fatal = true, %error, "cannot sync the log, and a retry would be unsafe");
        std::process::abort();
    }
    SYNCS.fetch_add(1, Ordering::Release);
    0
}
