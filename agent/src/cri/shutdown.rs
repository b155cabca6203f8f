//! Does for containers what a shim does for a process at a [shutdown of the node](node_stop).
//!
//! The watchdog takes its own SIGTERM for the shutdown: it marks every run and stops it. While the
//! agent is down, it also saves the exits of runs, whose other records do not outlast a reboot.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mete_common::fs::Sync;
use mete_proto::internal::v1::{ContainerProgress, ContainerRestart, ContainerRun, ContainerStep};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, poll};

use super::api::{ContainerState, ContainerStatus};
use super::client::Client;
use super::processes::Processes;
use super::record::{Record, end_from_wire, end_to_wire, pod_cgroup, shares_processes};
use super::run::Run;
use super::state::{EXIT_UNSEEN, NOT_STARTED, OOM_KILLED, milliseconds};
use super::watchdog;
use crate::cgroup::{Isolation, MemoryPeak, slices};
use crate::runtime::records::{RunDirectory, now_ms};
use crate::runtime::saved_exit::SavedExit;
use crate::runtime::shim::system::Signals;
use crate::runtime::spawn::exit_now;
use crate::runtime::{Ended, Ending, node_stop};

/// systemd stops a container's scope at once, but the watchdog only after the agent has exited.
const SCOPE_WINDOW: Duration = Duration::from_secs(3);
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

fn has_scopes(spec: &ContainerRun) -> bool {
    spec.cgroup_parent.ends_with(".slice")
}

fn window(spec: &ContainerRun) -> Duration {
    if has_scopes(spec) {
        SCOPE_WINDOW
    } else {
        node_stop::WINDOW
    }
}

/// Whether a recorded shutdown explains an exit at this time.
fn explains(
    record: &Record,
    spec: &ContainerRun,
    progress: &ContainerProgress,
    ended_ms: u64,
) -> bool {
    record.shutdown().is_some_and(|at| {
        let earlier = at.saturating_sub(watchdog::of_wall(spec, ended_ms));
        !(1..at).contains(&progress.stop_ms) && Duration::from_millis(earlier) <= window(spec)
    })
}

/// For the agent: whether a shutdown has ended the run.
pub(super) async fn has_ended_run(run: &Run, ended: &Ended) -> bool {
    let (spec, progress) = (run.state.spec(), run.state.progress());
    let since = Duration::from_millis(now_ms().saturating_sub(ended.ended_ms));
    if progress.stop_ms == 0 && ended.started_ms != 0 && since < window(spec) {
        if has_scopes(spec) && run.blocking(slices::is_stopping).await == Some(true) {
            return true;
        }
        let ran = Duration::from_millis(ended.ended_ms.saturating_sub(ended.started_ms));
        let is_likely =
            matches!(ended.ending, Ending::Code(code) if u32::from(code) == node_stop::TERMINATED);
        tokio::time::sleep(node_stop::wait(ran, is_likely).saturating_sub(since)).await;
    }
    explains(&run.cx.record, spec, progress, ended.ended_ms)
}

/// A run as the watchdog reads it from its records.
struct Watched {
    record: Record,
    spec: ContainerRun,
    progress: ContainerProgress,
}

impl Watched {
    fn read(record: &Record) -> Option<Self> {
        Some(Self {
            spec: record.spec().ok()?,
            progress: record.progress().ok()?,
            record: record.clone(),
        })
    }

    fn saved(&self) -> SavedExit {
        SavedExit::beside(&self.spec.log_directory)
    }

    fn has_processes(&self) -> bool {
        watchdog::containers(&self.spec, &self.progress).any(|it| !it.pids().is_empty())
    }

    /// The containers that decide the run's end and their ids, once none of them has a process.
    fn exited(&self) -> Option<Vec<(&ContainerStep, &str)>> {
        let count = if watchdog::is_pod(&self.spec) {
            usize::MAX
        } else {
            1
        };
        let (cgroup, are_shared) = (pod_cgroup(&self.spec).0, shares_processes(&self.spec));
        let steps = self.spec.containers.iter().take(count);
        let exited = steps.map(|step| {
            let begun = self.progress.begun.iter().find(|it| it.name == step.name)?;
            let is_empty = Processes::of(&cgroup, &begun.id, are_shared)
                .pids()
                .is_empty();
            (is_empty && !begun.begins_anew).then_some((step, begun.id.as_str()))
        });
        exited.collect()
    }

    /// How the run ended, if the agent would end it with an exit that no shutdown explains.
    fn end(&self) -> Option<Ended> {
        if let Some(ended) = self.progress.end.as_ref().map(end_from_wire) {
            return (ended.started_ms != 0).then_some(ended);
        }
        let mut ended = Ended {
            started_ms: self.progress.started_ms,
            time_limit: self.progress.time_limit,
            time_limit_ms: self.spec.time_limit_ms,
            out_of_contact: self.progress.out_of_contact,
            stop_asked: self.progress.stop_ms != 0,
            stats: Isolation::detached().stats(&pod_cgroup(&self.spec).0.cgroup),
            ..Ended::bare(Ending::Code(0))
        };
        MemoryPeak::resume(self.progress.max_held_bytes, 0).apply(&mut ended.stats);
        ended.stats.oom_kills = 0;
        for (step, id) in self.exited()? {
            let status = exit_status(&self.spec.socket, id)?;
            let restarts = match step.restart() {
                ContainerRestart::Unspecified => false,
                ContainerRestart::OnFailure => status.exit_code != 0,
                ContainerRestart::Always => true,
            };
            if restarts && !ended.stop_asked {
                return None;
            }
            if status.reason == OOM_KILLED
                && (status.exit_code != 0 || !watchdog::is_pod(&self.spec))
            {
                (ended.stats.oom_kills, ended.stats.memory_limit_hits) = (1, 1);
            }
            if ended.ending == Ending::Code(0) {
                ended.ending = Ending::Code(u8::try_from(status.exit_code).ok()?);
            }
            ended.ended_ms = ended.ended_ms.max(milliseconds(status.finished_at));
        }
        (!explains(&self.record, &self.spec, &self.progress, ended.ended_ms)).then_some(ended)
    }

    /// Returns whether the run has an end of its own.
    fn save_end(&self) -> bool {
        let record = self.end().and_then(|ended| end_to_wire(&ended).record);
        if let Some(record) = &record {
            let _lost_in_a_reboot = self.saved().write(record, Sync::FileAndDirectory);
        }
        record.is_some()
    }
}

fn exit_status(socket: &str, id: &str) -> Option<ContainerStatus> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let status = runtime.ok()?.block_on(async {
        let client = Client::new(Path::new(socket)).ok()?;
        tokio::time::timeout(STATUS_TIMEOUT, client.status(id))
            .await
            .ok()?
            .ok()
    })?;
    // A runtime that restarted makes up a code for an exit that it missed.
    let is_real = ![NOT_STARTED, EXIT_UNSEEN].contains(&status.reason.as_str());
    (is_real && status.state() == ContainerState::ContainerExited).then_some(status)
}

/// What the watchdog has seen of exited runs, by the id of their first container.
#[derive(Default)]
struct Exits {
    since: BTreeMap<String, Instant>,
    done: BTreeSet<String>,
}

/// The watchdog's part. A shutdown holds the lock until the process exits.
pub(super) struct EndWatcher(Arc<Mutex<Exits>>);

impl EndWatcher {
    /// Must be called while the process has one thread.
    pub(super) fn start(directory: &Path) -> io::Result<Self> {
        let mut signals = Signals::open()?;
        let exits: Arc<Mutex<Exits>> = Arc::default();
        let (lock, directory) = (Arc::clone(&exits), PathBuf::from(directory));
        std::thread::Builder::new().spawn(move || {
            while signals.take().is_none() {
                let _interrupted = poll(&mut [PollFd::new(&signals.file, PollFlags::IN)], None);
            }
            shut_down(&directory, &lock);
        })?;
        Ok(Self(exits))
    }

    /// Whether any run has processes, or an exit that is still to be saved.
    pub(super) fn is_waiting(&self, records: &[Record]) -> bool {
        let exits = self.0.lock();
        records.iter().filter_map(Watched::read).any(|run| {
            run.has_processes() || exit_id(&run).is_some_and(|id| !exits.done.contains(&id))
        })
    }

    /// Saves the exits that no shutdown has followed.
    pub(super) fn save(&self, records: &[Record]) {
        for run in records.iter().filter_map(Watched::read) {
            let Some(id) = exit_id(&run) else { continue };
            let mut exits = self.0.lock();
            let age = exits
                .since
                .entry(id.clone())
                .or_insert_with(Instant::now)
                .elapsed();
            if !exits.done.contains(&id) && age >= window(&run.spec) {
                // A busy runtime may be late to notice the exit.
                if run.save_end() || age >= window(&run.spec) + SCOPE_WINDOW {
                    exits.done.insert(id);
                }
            }
        }
    }
}

fn exit_id(run: &Watched) -> Option<String> {
    Some(run.exited()?.first()?.1.to_owned())
}

/// Marks and stops all runs, and exits when their processes are gone or killed.
fn shut_down(directory: &Path, exits: &Mutex<Exits>) {
    let began = Instant::now();
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let records = entries.map(|entry| Record(RunDirectory::at(entry.path())));
    let mut runs: Vec<Watched> = records.filter_map(|it| Watched::read(&it)).collect();
    // Without the mark, the agent would blame the task for its end.
    runs.retain(|run| {
        run.record.shutdown().is_some()
            || run.record.write_shutdown(watchdog::now(&run.spec)).is_ok()
    });
    let _until_exit = exits.lock();
    for run in runs.iter().filter(|run| run.progress.stop_ms == 0) {
        watchdog::terminate(&run.spec, &run.progress);
    }
    for run in runs.iter().filter(|run| run.saved().read().is_none()) {
        if !run.save_end() && run.progress.stop_ms == 0 {
            let _counts_as_lost = run.saved().write_node_stop(run.progress.started_ms);
        }
    }
    while !runs.is_empty() {
        std::thread::sleep(POLL_INTERVAL);
        runs.retain(|run| {
            let is_late = began.elapsed() >= Duration::from_millis(run.spec.kill_grace_ms);
            if is_late {
                let _left_to_the_agent =
                    Isolation::detached().kill(&pod_cgroup(&run.spec).0.cgroup);
            }
            !is_late && run.has_processes()
        });
    }
    exit_now(0)
}
