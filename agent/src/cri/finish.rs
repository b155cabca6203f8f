//! Ends a run: stops its containers, decides how it ended, and removes its sandbox, volumes and
//! cgroups. The end is reported only when no process is left.
//!
//! Containers are stopped through the runtime, or through their cgroups if the runtime is late or
//! unavailable. An unavailable runtime delays the end by a bounded time; its leftovers are removed
//! when it answers again.

use std::collections::BTreeSet;
use std::time::Duration;

use mete_proto::types::v1::ContainerPhase;
use rustix::process::Signal;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::api::{ContainerState, ContainerStatus};
use super::containers::stop;
use super::plan::labels_of_run;
use super::processes::{HeldProcess, Processes, SIGNAL_EXIT_BASE};
use super::record::{end_from_wire, end_to_wire};
use super::run::{CALL_TIMEOUT, Halt, RETRY_INTERVAL, Run, shares_processes};
use super::start::{NOT_STARTED, may_have_run};
use super::supervisor::is_sidecar;
use super::watchdog;
use crate::isolate::{CgroupStats, OutOfMemory};
use crate::runtime::identity::describe;
use crate::runtime::records::now_ms;
use crate::runtime::{Ended, Ending, RuntimeEvent, StuckProcess};

/// The runtime's reason for an out-of-memory kill.
pub(super) const OOM_KILLED: &str = "OOMKilled";
/// The runtime's reason for an exit that it did not observe.
pub(super) const EXIT_UNSEEN: &str = "Unknown";
/// Default grace of the other containers after the first has exited.
const DEFAULT_REST_GRACE: Duration = Duration::from_secs(2);
/// Time for the runtime's own SIGKILL, before the agent kills the cgroup.
const KILL_DELAY: Duration = Duration::from_millis(1500);
/// Timeout for removing the sandbox, and for removing the cgroups.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between reports of processes that survive SIGKILL.
const STUCK_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for collecting the containers' exit statuses.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of stuck processes in a report.
const MAX_STUCK_REPORTED: usize = 32;

impl Run {
    /// Ends what is left, removes it, and says how the run ended.
    pub(super) async fn finish(mut self, halt: Halt) -> Ended {
        let ended = match self.progress.end.take() {
            // A previous agent process was cleaning up, so the runtime may have forgotten it.
            Some(end) => {
                let ended = end_from_wire(&end);
                self.progress.end = Some(end);
                self.publish_last().await;
                ended
            }
            None => self.end(halt).await,
        };
        self.remove_sandboxes().await;
        self.empty().await;
        self.clear_files().await;
        let cgroup_left = self.remove_groups().await;
        let ended = Ended {
            cgroup_left,
            ..ended
        };
        let (record, written) = (self.record.clone(), ended.clone());
        let written = self
            .shared
            .blocking(move || record.write_end(&written))
            .await;
        if let Some(Err(error)) = written {
            tracing::warn!(run = %self.name, %error, "cannot record the run's end");
        }
        ended
    }

    /// Stops all containers and records the outcome while the runtime still knows it.
    async fn end(&mut self, halt: Halt) -> Ended {
        self.probing.clear();
        let rest = match self.asked.rest_grace_ms {
            // A pod's sidecars get the full grace.
            _ if self.is_pod() => Duration::from_millis(self.asked.kill_grace_ms),
            0 => DEFAULT_REST_GRACE,
            grace => Duration::from_millis(grace),
        };
        let force_at = self.force_at.unwrap_or_else(|| Instant::now() + rest);
        let forced = self.end_containers(force_at).await;
        self.record_exits().await;
        let task = self.deciding();
        let task = task.and_then(|name| self.begun(&name).map(|begun| begun.id.clone()));
        let status = match &task {
            Some(id) => self.last_status(id).await,
            None => None,
        };
        let facts = self.shared.isolation.facts(&self.nest.cgroup);
        let ended = Ended {
            forced,
            ..self.judge(halt, task.is_some(), status.as_ref(), facts)
        };
        self.progress.end = Some(end_to_wire(&ended));
        self.save().await;
        self.publish_last().await;
        ended
    }

    /// The container whose exit decides the run's: the first, or in a pod the first that failed.
    fn deciding(&self) -> Option<String> {
        let all = || self.asked.containers.iter();
        let has_failed = |name: &&String| {
            let state = self.states.get(*name);
            self.is_pod() && state.is_some_and(|state| state.exit_code != 0)
        };
        let failed = all().map(|step| &step.name).find(has_failed);
        failed.or(all().map(|step| &step.name).next()).cloned()
    }

    /// Records the exit of each container that was still running.
    async fn record_exits(&mut self) {
        let until = Instant::now() + STATUS_TIMEOUT;
        for begun in self.progress.begun.clone() {
            let is_known = self.state(&begun.name).phase() == ContainerPhase::Ended;
            if is_known && self.state(&begun.name).id == begun.id {
                continue;
            }
            while Instant::now() < until {
                let left = until.saturating_duration_since(Instant::now());
                let status = match timeout(left, self.client.status(&begun.id)).await {
                    Ok(Ok(status)) => status,
                    Ok(Err(_)) | Err(_) => break,
                };
                match status.state() {
                    ContainerState::ContainerExited => {
                        self.set_ended(&begun.name, &status, None).await;
                        break;
                    }
                    // One that was never started has not ended either.
                    ContainerState::ContainerCreated => break,
                    // Its end is a moment away.
                    ContainerState::ContainerRunning | ContainerState::ContainerUnknown => {
                        sleep(Duration::from_millis(20)).await;
                    }
                }
            }
        }
    }

    /// Stops every container within its grace. Returns whether any had to be killed.
    async fn end_containers(&mut self, mut force_at: Instant) -> bool {
        let labels = labels_of_run(&self.shared.agent, self.name.as_str());
        let listed = timeout(CALL_TIMEOUT, self.client.containers(labels)).await;
        let is_away = !matches!(listed, Ok(Ok(_)));
        let known = self.progress.begun.iter().map(|begun| begun.id.clone());
        let running: BTreeSet<String> = match listed {
            Ok(Ok(listed)) => {
                let running = listed.into_iter().filter(|container| {
                    !matches!(
                        container.state(),
                        ContainerState::ContainerExited | ContainerState::ContainerCreated
                    )
                });
                running.map(|container| container.id).collect()
            }
            Ok(Err(_)) | Err(_) => known.collect(),
        };
        let any = !running.is_empty();
        for together in self.in_order(running) {
            if self.end_together(together, is_away, &mut force_at).await {
                return true;
            }
        }
        any && self.force_at.is_some() && Instant::now() >= force_at
    }

    /// The stop order: all other containers together, then the sidecars in reverse.
    fn in_order(&self, mut running: BTreeSet<String>) -> Vec<Vec<String>> {
        let steps = self.asked.init.iter().rev().filter(|step| is_sidecar(step));
        let ids = steps.filter_map(|step| self.begun(&step.name).map(|begun| begun.id.clone()));
        let last: Vec<Vec<String>> = ids
            .filter(|id| running.remove(id))
            .map(|id| vec![id])
            .collect();
        let first = vec![running.into_iter().collect()];
        [first, last].concat()
    }

    /// Stops containers concurrently. Returns `true` if it had to kill the whole run.
    async fn end_together(
        &mut self,
        containers: Vec<String>,
        is_away: bool,
        force_at: &mut Instant,
    ) -> bool {
        let mut stops = JoinSet::new();
        for id in containers {
            let (target, run) = (self.target(&id), self.processes_of(&id));
            let hook = self.hook_before_stop(&id);
            if hook.is_none() && !self.is_pod() {
                // The runtime signals only the main process. Pods expect just that, and so does a
                // container with a hook that stops it.
                let run = run.clone();
                let others = move || run.signal_others(Signal::TERM);
                self.shared.blocking(others).await;
            }
            let until = *force_at;
            stops.spawn(async move {
                if !is_away && stop(&target, hook, until).await.is_ok() {
                    return;
                }
                // Without the runtime: send the same signal and poll the cgroup.
                run.signal(Signal::TERM);
                while !run.pids().is_empty() {
                    sleep(RETRY_INTERVAL).await;
                }
            });
        }
        let desk = std::sync::Arc::clone(&self.desk);
        while !stops.is_empty() {
            tokio::select! {
                _ended = stops.join_next() => {}
                () = desk.changed() => {
                    self.handle_requests().await;
                    *force_at = self.force_at.map_or(*force_at, |at| at.min(*force_at));
                }
                () = sleep_until(*force_at + KILL_DELAY) => {
                    self.kill().await;
                    return true;
                }
            }
        }
        false
    }

    async fn kill(&self) {
        let (shared, cgroup) = (
            std::sync::Arc::clone(&self.shared),
            self.nest.cgroup.clone(),
        );
        let killed = self
            .shared
            .blocking(move || shared.isolation.kill(&cgroup))
            .await;
        if let Some(Err(error)) = killed {
            tracing::warn!(run = %self.name, %error, "cannot kill the run's remaining processes");
        }
    }

    /// The status of an exited container, if the runtime reports it in time.
    async fn last_status(&self, id: &str) -> Option<ContainerStatus> {
        let until = Instant::now() + CALL_TIMEOUT;
        loop {
            match timeout(CALL_TIMEOUT, self.client.status(id)).await {
                Ok(Ok(status)) if status.state() == ContainerState::ContainerExited => {
                    return Some(status);
                }
                Ok(Err(failed)) if !failed.is_unavailable() => return None,
                Ok(_) | Err(_) if Instant::now() > until => return None,
                Ok(_) | Err(_) => sleep(Duration::from_millis(50)).await,
            }
        }
    }

    /// Removes the run's sandboxes with all that is in them, until none is listed.
    async fn remove_sandboxes(&self) {
        let labels = labels_of_run(&self.shared.agent, self.name.as_str());
        let until = Instant::now() + REMOVE_TIMEOUT;
        let mut told = false;
        while Instant::now() < until {
            let failed = match self.client.sandboxes(labels.clone()).await {
                Ok(found) if found.is_empty() => return,
                Ok(found) => {
                    let mut failed = None;
                    for sandbox in found {
                        failed = self
                            .client
                            .remove_sandbox(&sandbox.id)
                            .await
                            .err()
                            .or(failed);
                    }
                    failed
                }
                Err(failed) => Some(failed),
            };
            if let Some(failed) = failed {
                if !std::mem::replace(&mut told, true) {
                    tracing::warn!(run = %self.name, %failed, "retrying sandbox removal");
                }
                sleep(RETRY_INTERVAL).await;
            }
        }
        tracing::warn!(run = %self.name, "sandbox removal timed out; it will be retried later");
    }

    /// Removes the volumes. A failure is retried before the run is forgotten.
    async fn clear_files(&self) {
        let files = self.files.clone();
        let cleared = self.shared.blocking(move || files.clear()).await;
        if let Some(Err(error)) = cleared {
            tracing::warn!(run = %self.name, %error, "cannot remove the run's volumes");
        }
    }

    fn is_empty(&self) -> bool {
        let populated = self.shared.isolation.populated(&self.nest.cgroup);
        matches!(populated, Ok(Some(false)))
    }

    /// Waits until no process is left, however long that takes.
    async fn empty(&self) {
        let begun = Instant::now();
        let mut told: Option<(Instant, Vec<StuckProcess>)> = None;
        while !self.is_empty() {
            self.kill().await;
            let is_due = match &told {
                None => begun.elapsed() > STUCK_INTERVAL,
                Some((at, _)) => at.elapsed() > STUCK_INTERVAL,
            };
            if is_due {
                let pids = self.shared.isolation.processes(&self.nest.cgroup);
                let pids = pids.ok().flatten().unwrap_or_default();
                let procfs = std::path::Path::new("/proc");
                let left: Vec<StuckProcess> = pids
                    .into_iter()
                    .filter_map(|pid| describe(procfs, pid))
                    .collect();
                let is_new = told.as_ref().is_none_or(|(_, before)| *before != left);
                if is_new && !left.is_empty() {
                    let stuck = RuntimeEvent::Stuck {
                        run: self.name.clone(),
                        total: u32::try_from(left.len()).unwrap_or(u32::MAX),
                        processes: left.iter().take(MAX_STUCK_REPORTED).cloned().collect(),
                    };
                    self.shared.tell(stuck).await;
                }
                told = Some((Instant::now(), left));
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Removes the cgroups, or returns the error after a timeout.
    async fn remove_groups(&self) -> Option<String> {
        let until = Instant::now() + REMOVE_TIMEOUT;
        loop {
            let (shared, nest) = (std::sync::Arc::clone(&self.shared), self.nest.clone());
            let removed = self
                .shared
                .blocking(move || shared.isolation.remove_pod(&nest));
            match removed.await {
                Some(Err(error)) if Instant::now() > until => return Some(error.to_string()),
                Some(Err(_busy)) => sleep(Duration::from_millis(20)).await,
                Some(Ok(())) | None => return None,
            }
        }
    }

    fn judge(
        &self,
        halt: Halt,
        has_begun: bool,
        status: Option<&ContainerStatus>,
        mut facts: CgroupStats,
    ) -> Ended {
        let ended_ms = status.map_or(0, |status| milliseconds(status.finished_at));
        let stop_ms = self.progress.stop_ms;
        let after_stop = || watchdog::of_wall(&self.asked, ended_ms) >= stop_ms;
        let stop_asked = stop_ms != 0 && (ended_ms == 0 || after_stop());
        let for_memory = status.is_some_and(|status| {
            let by_kill = status.exit_code == i32::from(SIGNAL_EXIT_BASE) + 9;
            by_kill && (status.reason == OOM_KILLED || facts.oom_kills > 0) && !stop_asked
        });
        let mut reasons = self.states.values().map(|state| &state.reason);
        let lost_a_process = status.is_some_and(|status| status.reason == OOM_KILLED)
            || reasons.any(|reason| reason == OOM_KILLED);
        if !for_memory && self.is_pod() {
            // A pod's phase follows its containers' exit codes; their states carry the reason.
            facts.oom_kills = 0;
        } else if (for_memory || lost_a_process)
            && facts
                .out_of_memory()
                .is_none_or(|whose| whose == OutOfMemory::Node)
        {
            // It was counted in the container's own group, which is gone.
            facts.oom_kills = facts.oom_kills.max(1);
            facts.memory_limit_hits = facts.memory_limit_hits.max(1);
        }
        let task = self.deciding();
        let held = task.and_then(|task| self.held.get(&task));
        // A runtime that was killed during a start SIGKILLs the container before its first
        // instruction, so an unrequested kill says nothing about the task.
        let is_telling = |code: &u8| stop_asked || *code != SIGNAL_EXIT_BASE + 9;
        let seen = held.and_then(HeldProcess::exit_code).filter(is_telling);
        let ending = match (halt, status) {
            _ if self.is_late => Ending::PrepareTimeout {
                stage: self.stage.clone(),
            },
            (Some(ending), _) => ending,
            (None, Some(_)) if for_memory => Ending::Signal(9),
            // The stop interrupted the start, and the exit code is the runtime's.
            (None, Some(status)) if status.reason == NOT_STARTED => {
                if may_have_run(&status.message) {
                    Ending::Unknown
                } else {
                    Ending::NeverStarted
                }
            }
            // It ended while the runtime was away.
            (None, Some(status)) if status.reason == EXIT_UNSEEN => {
                seen.map_or(Ending::Unknown, Ending::Code)
            }
            (None, Some(status)) => {
                u8::try_from(status.exit_code).map_or(Ending::Unknown, Ending::Code)
            }
            (None, None) if !has_begun => Ending::NeverStarted,
            // Killed while the runtime was not watching.
            (None, None) if stop_asked => seen.map_or(Ending::Signal(9), Ending::Code),
            (None, None) => seen.map_or(Ending::Unknown, Ending::Code),
        };
        let ended_ms = if ended_ms == 0 { now_ms() } else { ended_ms };
        Ended {
            // Noted when the runtime said so, which may be after a short end.
            started_ms: self.progress.started_ms.min(ended_ms),
            ended_ms,
            facts,
            stop_asked,
            time_limit: self.progress.time_limit,
            time_limit_ms: self.asked.time_limit_ms,
            out_of_contact: self.progress.out_of_contact,
            ..Ended::bare(ending)
        }
    }

    /// Sends a signal to the main process of the task.
    pub(super) async fn signal_task(&self, signal: u32) {
        let task = self.asked.containers.first();
        let begun = task.and_then(|task| self.begun(&task.name));
        let signal = i32::try_from(signal).ok().and_then(Signal::from_named_raw);
        if let (Some(begun), Some(signal)) = (begun, signal) {
            let processes = self.processes_of(&begun.id);
            self.shared.blocking(move || processes.signal(signal)).await;
        }
    }

    pub(super) fn processes_of(&self, container: &str) -> Processes {
        Processes::of(&self.nest, container, shares_processes(&self.asked))
    }
}

fn milliseconds(nanoseconds: i64) -> u64 {
    u64::try_from(nanoseconds / 1_000_000).unwrap_or(0)
}
