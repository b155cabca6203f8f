//! Lets hundreds of `srun` commands wait within a small job's memory.
//!
//! Steps with the same request cannot overtake each other, so only one of them needs to watch for
//! resources. It holds a lock. The others become `flock`, which takes a tenth of the memory and
//! executes `srun` again when it has the lock.

use std::ffi::OsString;
use std::fs::{DirBuilder, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::fd::FromRawFd;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use mete_jobs::submit::export::Environment;
use mete_proto::exec::STEPS;
use rustix::io::{FdFlags, fcntl_setfd};

use crate::options::Options;

/// The variable that names the directory of the locks outside a run, as under `salloc`.
pub const QUEUE: &str = "METE_STEP_QUEUE";

const FLOCK: &str = "/usr/bin/flock";

/// Options that often differ between steps, and do not change what they wait for.
const IRRELEVANT: [&str; 8] = [
    "chdir", "comment", "error", "export", "input", "job-name", "output", "time",
];

/// Waits until this `srun` is the first with its request. Dropping the result lets the next one in.
#[must_use]
pub fn wait_for_turn(options: &Options, environment: &Environment) -> Option<File> {
    if options.has("overlap") || options.has("immediate") || options.has("jobid") {
        return None;
    }
    let directory = environment.get(STEPS).or_else(|| {
        let queue = environment.get(QUEUE)?;
        let _or_exists = DirBuilder::new().mode(0o700).create(queue);
        Some(queue)
    })?;
    let mut hasher = DefaultHasher::new();
    environment.get("SLURM_JOB_ID")?.hash(&mut hasher);
    environment.get("SLURM_HOSTFILE").hash(&mut hasher);
    for name in options.names().filter(|name| !IRRELEVANT.contains(name)) {
        (name, options.get(name)).hash(&mut hasher);
    }
    let directory = Path::new(directory).canonicalize().ok()?;
    let path = directory.join(format!("{:x}.lock", hasher.finish()));
    if let Some(lock) = inherited(&path) {
        return Some(lock);
    }
    let lock = File::create(&path).ok()?;
    if lock.try_lock().is_err() {
        execute_flock(&path);
        lock.lock().ok()?;
    }
    Some(lock)
}

/// Returns only if util-linux's `flock` is missing.
fn execute_flock(path: &Path) -> Option<()> {
    let is_util_linux = Path::new(FLOCK).canonicalize().ok()?.ends_with("flock");
    let program = std::env::current_exe().ok().filter(|_| is_util_linux)?;
    let mut words = std::env::args_os();
    let is_link = Path::new(&words.next()?).ends_with("srun");
    let prefix = ["slurm", "srun"]
        .map(OsString::from)
        .into_iter()
        .filter(|_| is_link);
    let mut flock = Command::new(FLOCK);
    flock.arg("--no-fork").arg(path).arg(program);
    drop(flock.args(prefix.chain(words)).exec());
    None
}

/// The lock that `flock` has left open.
#[expect(unsafe_code, reason = "an inherited descriptor is only a number")]
fn inherited(path: &Path) -> Option<File> {
    let mut entries = std::fs::read_dir("/proc/self/fd").ok()?.flatten();
    let entry = entries.find(|it| it.path().read_link().is_ok_and(|target| target == path))?;
    let number = entry.file_name().to_str()?.parse().ok()?;
    // SAFETY: nothing else in this process has opened that file.
    let lock = unsafe { File::from_raw_fd(number) };
    fcntl_setfd(&lock, FdFlags::CLOEXEC).ok()?;
    Some(lock)
}
