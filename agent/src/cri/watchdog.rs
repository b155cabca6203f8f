//! Computes a run's deadlines (time limit and `stop_if_silent`), and enforces them in a watchdog
//! process while the agent is down.
//!
//! One watchdog, `mete-watch`, serves all runs, and also [saves their ends](super::shutdown). It blocks
//! on a file lock that the agent holds for its lifetime. Once it has the lock, it acts like the agent:
//! it records the stop, sends SIGTERM, and kills the containers after their grace. The next agent
//! finds the recorded stop and reports the end.

use std::ffi::{OsStr, OsString};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mete_model::partition::SILENT_GRACE;
use mete_proto::internal::v1::{ContainerProgress, ContainerRun};
use mete_proto::types::v1::GroupEnd;
use rustix::fs::{FlockOperation, flock};
use rustix::io::{Errno, retry_on_intr};
use rustix::process::Signal;

use super::helpers::HelperSpawner;
use super::processes::Processes;
use super::record::{Record, pod_cgroup, shares_processes};

use crate::cgroup::Isolation;
use crate::runtime::contact::{self, ContactFile};
use crate::runtime::records::{RunDirectory, now_ms};

/// The shim's argument that selects the watchdog; the run directory follows.
const WATCHDOG_FLAG: &str = "--watch=";
/// Locked by the agent for its lifetime, and briefly by the watchdog.
const AGENT_LOCK: &str = ".agent";
/// Locked by the watchdog.
const WATCHDOG_LOCK: &str = ".watch";
/// How long a starting agent waits for the watchdog to release the lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time between two scans, since the contact file can change.
const MAX_SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two attempts to kill what is left.
const KILL_RETRY_MS: u64 = 50;
/// Time between two checks for containers that have exited.
const END_POLL_MS: u64 = 250;

/// The run's clock, in Unix milliseconds. It ignores changes of the wall clock since the launch.
pub(super) fn now(spec: &ContainerRun) -> u64 {
    match spec.booted_ms {
        0 => now_ms(),
        booted => booted.saturating_add(contact::now().0),
    }
}

/// Converts a past wall-clock time to the clock of [`now`].
pub(super) fn of_wall(spec: &ContainerRun, wall_ms: u64) -> u64 {
    now(spec).saturating_sub(now_ms().saturating_sub(wall_ms))
}

/// A run's start on the clock that dated its end, which may have been stepped since the launch.
pub(super) fn corrected_start(
    spec: &ContainerRun,
    opened_ms: u64,
    started_ms: u64,
    ended_ms: u64,
) -> u64 {
    let elapsed = of_wall(spec, ended_ms).checked_sub(started_ms);
    // Otherwise it never started, or the clock was set back before it did.
    let is_on_run_clock = started_ms > 0 && started_ms >= opened_ms;
    elapsed
        .filter(|_| is_on_run_clock)
        .map_or(started_ms, |elapsed| {
            mete_common::clock::corrected_start(started_ms, ended_ms, elapsed)
        })
}

/// The origin of [`now`] for a run that is launched at this moment.
pub(super) fn booted_ms() -> u64 {
    now_ms().saturating_sub(contact::now().0)
}

/// The deadlines of the time limit and of `stop_if_silent`, on the clock of [`now`].
pub(super) fn deadlines(
    spec: &ContainerRun,
    progress: &ContainerProgress,
    contact: Option<&ContactFile>,
) -> [Option<u64>; 2] {
    let opened = progress.opened_ms;
    let is_limited = opened != 0 && spec.time_limit_ms != 0;
    let limit = is_limited.then(|| opened.saturating_add(spec.time_limit_ms));
    let silent = (spec.stop_if_silent_ms != 0).then(|| {
        let now = now(spec);
        let last_contact = contact.and_then(ContactFile::read);
        // Without any contact, count from the start of the run.
        let silence = match last_contact {
            Some(last_contact) => contact::now().since(last_contact).0,
            None if opened == 0 => 0,
            None => now.saturating_sub(opened),
        };
        now.saturating_add(spec.stop_if_silent_ms.saturating_sub(silence))
    });
    [limit, silent]
}

/// The grace of a `stop_if_silent` stop, which must end before the run is replaced.
pub(super) fn silent_grace(spec: &ContainerRun) -> u64 {
    spec.kill_grace_ms.min(SILENT_GRACE.0)
}

fn open(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    let options = options.read(true).write(true).create(true).truncate(false);
    options.mode(0o600).open(path)
}

/// The agent's lock on the run directory. The watchdog is idle while it is held.
#[derive(Debug)]
pub(super) struct AgentLock {
    directory: PathBuf,
    helpers: HelperSpawner,
    agent_lock: File,
}

impl AgentLock {
    pub(super) fn begin(directory: &Path, helpers: HelperSpawner) -> io::Result<Self> {
        let agent_lock = open(&directory.join(AGENT_LOCK))?;
        let until = Instant::now() + LOCK_TIMEOUT;
        while let Err(errno) = flock(&agent_lock, FlockOperation::NonBlockingLockExclusive) {
            if errno != Errno::WOULDBLOCK {
                return Err(errno.into());
            }
            if Instant::now() > until {
                let directory = directory.display();
                tracing::warn!(%directory, "another process still locks the run directory");
                // Take the lock once it is free: two processes must not write the records.
                let later = agent_lock.try_clone()?;
                let take = move || retry_on_intr(|| flock(&later, FlockOperation::LockExclusive));
                std::thread::Builder::new()
                    .name("presence".to_owned())
                    .spawn(take)?;
                break;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        Ok(Self {
            directory: directory.to_owned(),
            helpers,
            agent_lock,
        })
    }

    /// Releases the lock, so that the watchdog can exit before this process does.
    pub(super) fn end(&self) {
        let _it_ends_later = flock(&self.agent_lock, FlockOperation::Unlock);
    }

    /// Starts the watchdog unless it is running.
    pub(super) fn start_watchdog(&self) -> io::Result<()> {
        let lock = open(&self.directory.join(WATCHDOG_LOCK))?;
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => return Ok(()),
            taken => taken?,
        }
        let mut last = OsString::from(WATCHDOG_FLAG);
        last.push(&self.directory);
        self.helpers
            .start(("mete-watch", &last), None, lock.as_fd())?;
        Ok(())
    }
}

/// The run directory, if this shim argument selects the watchdog.
pub(crate) fn parse_flag(argument: &OsStr) -> Option<PathBuf> {
    let directory = argument.as_bytes().strip_prefix(WATCHDOG_FLAG.as_bytes())?;
    Some(OsString::from_vec(directory.to_vec()).into())
}

/// The watchdog's main loop. Returns when the agent is down and nothing is left to watch.
///
/// # Errors
/// The lock or the directory cannot be opened.
pub(crate) fn enforce_deadlines(directory: &Path) -> io::Result<()> {
    let agent_lock = open(&directory.join(AGENT_LOCK))?;
    let isolation = Isolation::detached();
    let ends = super::shutdown::EndWatcher::start(directory)?;
    loop {
        // Blocks while an agent is alive.
        retry_on_intr(|| flock(&agent_lock, FlockOperation::LockExclusive))?;
        let runs = std::fs::read_dir(directory)?.flatten();
        let records = runs.map(|entry| Record(RunDirectory::at(entry.path())));
        let records: Vec<Record> = records.collect();
        let next = records
            .iter()
            .filter_map(|record| enforce(record, &isolation));
        let poll = ends.is_waiting(&records).then_some(END_POLL_MS);
        let Some(next) = next.chain(poll).min() else {
            // Release both locks together, at exit, so that a new agent finds no watchdog.
            let _until_then = Box::leak(Box::new(agent_lock));
            return Ok(());
        };
        flock(&agent_lock, FlockOperation::Unlock)?;
        ends.save(&records);
        std::thread::sleep(
            Duration::from_millis(next).clamp(Duration::from_millis(1), MAX_SCAN_INTERVAL),
        );
    }
}

/// Whether any process is left of the containers whose records are in a directory.
pub(crate) fn has_containers(directory: &Path) -> bool {
    let mut runs = std::fs::read_dir(directory).into_iter().flatten().flatten();
    runs.any(|entry| {
        let record = Record(RunDirectory::at(entry.path()));
        let (Ok(spec), Ok(progress)) = (record.spec(), record.progress()) else {
            return false;
        };
        containers(&spec, &progress).any(|container| !container.pids().is_empty())
    })
}

pub(super) fn containers(
    spec: &ContainerRun,
    progress: &ContainerProgress,
) -> impl Iterator<Item = Processes> {
    let (pod_cgroup, are_shared) = (pod_cgroup(spec).0, shares_processes(spec));
    let created = progress.begun.iter();
    created.map(move |created| Processes::of(&pod_cgroup, &created.id, are_shared))
}

/// Enforces a run's deadlines; returns the milliseconds until the next check.
fn enforce(record: &Record, isolation: &Isolation) -> Option<u64> {
    let (spec, mut progress) = (record.spec().ok()?, record.progress().ok()?);
    if progress.end.is_some() || !matches!(record.end(), Ok(None)) {
        return None;
    }
    let now = now(&spec);
    let containers: Vec<Processes> = containers(&spec, &progress).collect();
    if progress.stop_ms != 0 {
        if containers
            .iter()
            .all(|container| container.pids().is_empty())
        {
            return None;
        }
        if now < progress.force_at_ms {
            return Some(progress.force_at_ms.saturating_sub(now));
        }
        let _again = isolation.kill(&pod_cgroup(&spec).0.cgroup);
        return Some(KILL_RETRY_MS);
    }
    let contact = ContactFile::at(Path::new(&spec.contact_file), spec.boot_id.clone());
    let [limit, silent] = deadlines(&spec, &progress, contact.as_ref());
    let next = limit.into_iter().chain(silent).min()?;
    if now < next {
        return Some(next.saturating_sub(now));
    }
    progress.time_limit = limit.is_some_and(|limit| limit <= now);
    progress.out_of_contact = !progress.time_limit;
    let grace = if progress.time_limit {
        spec.kill_grace_ms
    } else {
        silent_grace(&spec)
    };
    progress.stop_ms = now;
    progress.force_at_ms = now.saturating_add(grace);
    // Unless the stop is recorded, the next agent would blame the task for its end.
    if record.write_progress(&progress).is_ok() {
        terminate(&spec, &progress);
    }
    Some(KILL_RETRY_MS)
}

/// Sends SIGTERM to a run's containers.
pub(super) fn terminate(spec: &ContainerRun, progress: &ContainerProgress) {
    for container in containers(spec, progress) {
        container.signal(Signal::TERM);
        if !is_pod(spec) {
            container.signal_others(Signal::TERM);
        }
    }
}

pub(super) fn is_pod(spec: &ContainerRun) -> bool {
    spec.group
        .as_ref()
        .is_some_and(|it| it.end() == GroupEnd::All)
}
