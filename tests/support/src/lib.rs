//! Helpers shared by the tests of all crates: seeds, skipping, waiting, host-wide reservations,
//! and a real containerd.

pub mod cleanup;
pub mod containers;
mod disks;
pub mod pages;
mod random;
pub mod reserve;
pub mod suite;
pub mod tree;
pub mod wait;

use std::fmt::Display;
use std::io::Write;
use std::path::{Path, PathBuf};

pub use disks::{QuotaDisk, SmallDisk};
pub use random::Rng;

/// Reports that the calling test, or a part of it, cannot run on this host. `cargo xtask` then
/// counts the test as skipped instead of passed.
pub fn skip(reason: impl Display) {
    let thread = std::thread::current();
    let line = format!("SKIPPED {}: {reason}\n", thread.name().unwrap_or("test"));
    // Not `eprintln!`: libtest would capture and discard it.
    drop(std::io::stderr().write_all(line.as_bytes()));
}

/// The number in an environment variable, if it is set.
///
/// # Panics
/// If the value is not a number.
#[must_use]
pub fn env_number(name: &str) -> Option<u64> {
    let value = std::env::var(name).ok()?;
    let number = value.parse();
    Some(number.unwrap_or_else(|_| panic!("{name} is not a number: {value}")))
}

/// Whether `METE_LONG` asks for the long variant of a test.
#[must_use]
pub fn is_long() -> bool {
    std::env::var("METE_LONG").is_ok_and(|value| value != "0")
}

/// The seed for randomized tests: `METE_SEED`, or 1. It is printed, so a failure shows it.
#[must_use]
pub fn seed() -> u64 {
    let seed = env_number("METE_SEED").unwrap_or(1);
    eprintln!("METE_SEED={seed}");
    seed
}

/// The path of a file that `cargo xtask setup` installs, such as `kubernetes/kubectl`.
#[must_use]
pub fn tool_path(name: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    root.join("target/tools").join(name)
}

/// Like [`tool_path`], but reports a skip and returns `None` if the file is missing.
#[must_use]
pub fn tool(name: &str) -> Option<PathBuf> {
    let path = tool_path(name);
    if path.is_file() {
        return Some(path);
    }
    skip(format!("{name} is missing: run `cargo xtask setup --long`"));
    None
}

/// Whether the kernel is of this release or a later one.
///
/// # Panics
/// If the kernel release cannot be read.
#[must_use]
pub fn has_kernel(major: u32, minor: u32) -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").expect("procfs");
    let mut numbers = release.split(['.', '-']).map(str::parse::<u32>);
    let mut next = || numbers.next().and_then(Result::ok).expect("a release");
    (next(), next()) >= (major, minor)
}
