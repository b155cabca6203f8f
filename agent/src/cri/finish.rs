//! Ends a run: stops its containers, decides how it ended, and removes its sandbox, volumes and
//! cgroups. The end is reported only when no process is left.
//!
//! Containers are stopped through the runtime, or through their cgroups if the runtime is late or
//! unavailable. An unavailable runtime delays the end by a bounded time; its leftovers are removed
//! when it answers again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mete_proto::types::v1::ContainerPhase;
use rustix::process::Signal;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::api::{ContainerState, ContainerStatus};
use super::containers::stop;
use super::plan::is_sidecar;
use super::processes::SIGNAL_EXIT_BASE;
use super::record::end_from_wire;
use super::run::{CALL_TIMEOUT, Halt, RETRY_INTERVAL, Run};
use super::start::may_have_run;
use super::state::{NOT_STARTED, OOM_KILLED, milliseconds};
use super::{shutdown, watchdog};
use crate::cgroup::{CgroupStats, OomClues};
use crate::runtime::identity::describe;
use crate::runtime::records::now_ms;
use crate::runtime::{Ended, Ending, RuntimeEvent, StuckProcess};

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

/// Stops and removes what remains of the run, and returns how it ended.
pub(super) async fn finish(run: &mut Run, halt: Halt) -> Ended {
    let ended = match run.state.progress().end.as_ref().map(end_from_wire) {
        // A previous agent process was cleaning up, so the runtime may have forgotten it.
        Some(ended) => {
            run.state.publish_last().await;
            ended
        }
        None => end(run, halt).await,
    };
    remove_sandboxes(run).await;
    empty(run).await;
    clear_files(run).await;
    let cgroup_left = remove_groups(run).await;
    let ended = Ended {
        cgroup_left,
        ..ended
    };
    let (record, written) = (run.cx.record.clone(), ended.clone());
    let written = run.blocking(move || record.write_end(&written)).await;
    if let Some(Err(error)) = written {
        tracing::warn!(run = %run.cx.name, %error, "cannot record the run's end");
    }
    ended
}

/// Stops all containers and records the outcome while the runtime still knows it.
async fn end(run: &mut Run, halt: Halt) -> Ended {
    let rest = match run.state.spec().rest_grace_ms {
        // A pod's sidecars get the full grace.
        _ if run.state.is_pod() => Duration::from_millis(run.state.spec().kill_grace_ms),
        0 => DEFAULT_REST_GRACE,
        grace => Duration::from_millis(grace),
    };
    let force_at = run.force_at().unwrap_or_else(|| Instant::now() + rest);
    let forced = end_containers(run, force_at).await;
    record_exits(run).await;
    let task = deciding(run);
    let task = task.and_then(|name| run.state.id_of(&name));
    let status = match &task {
        Some(id) => last_status(run, id).await,
        None => None,
    };
    let (isolation, cgroup) = (&run.cx.shared.isolation, &run.cx.pod_cgroup.cgroup);
    let stats = isolation.stats(cgroup);
    let left = isolation.memory_held(cgroup);
    run.state.memory.peak.add_held(left.unwrap_or(0));
    let mut ended = Ended {
        forced,
        ..determine_end(run, halt, task.is_some(), status.as_ref(), stats)
    };
    ended.node_stopped = shutdown::has_ended_run(run, &ended).await;
    run.state.record_end(&ended).await;
    run.state.publish_last().await;
    ended
}

/// The container whose exit decides the run's: the first, or in a pod the first that failed.
fn deciding(run: &Run) -> Option<String> {
    let all = || run.state.spec().containers.iter();
    let has_failed = |name: &&String| run.state.is_pod() && run.state.of(name).exit_code != 0;
    let failed = all().map(|step| &step.name).find(has_failed);
    failed.or(all().map(|step| &step.name).next()).cloned()
}

/// Records the exit of each container that was still running.
async fn record_exits(run: &mut Run) {
    let until = Instant::now() + STATUS_TIMEOUT;
    for created in run.state.progress().begun.clone() {
        let is_known = run.state.of(&created.name).phase() == ContainerPhase::Ended;
        if is_known && run.state.of(&created.name).id == created.id {
            continue;
        }
        while Instant::now() < until {
            let left = until.saturating_duration_since(Instant::now());
            let status = match timeout(left, run.cx.client.status(&created.id)).await {
                Ok(Ok(status)) => status,
                Ok(Err(_)) | Err(_) => break,
            };
            match status.state() {
                ContainerState::ContainerExited => {
                    run.state.set_ended(&created.name, &status, None).await;
                    break;
                }
                // One that was never started has not ended either.
                ContainerState::ContainerCreated => break,
                // It is about to exit.
                ContainerState::ContainerRunning | ContainerState::ContainerUnknown => {
                    sleep(Duration::from_millis(20)).await;
                }
            }
        }
    }
}

/// Stops every container within its grace. Returns whether any had to be killed.
async fn end_containers(run: &mut Run, mut force_at: Instant) -> bool {
    let labels = run.cx.labels();
    let listed = timeout(CALL_TIMEOUT, run.cx.client.containers(labels)).await;
    let is_unavailable = !matches!(listed, Ok(Ok(_)));
    let created = run.state.progress().begun.iter();
    let known = created.map(|created| created.id.clone());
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
    for together in in_order(run, running) {
        if end_together(run, together, is_unavailable, &mut force_at).await {
            return true;
        }
    }
    any && run.force_at().is_some() && Instant::now() >= force_at
}

/// The stop order: all other containers together, then the sidecars in reverse.
fn in_order(run: &Run, mut running: BTreeSet<String>) -> Vec<Vec<String>> {
    let init = run.state.spec().init.iter();
    let steps = init.rev().filter(|step| is_sidecar(step));
    let ids = steps.filter_map(|step| run.state.id_of(&step.name));
    let last: Vec<Vec<String>> = ids
        .filter(|id| running.remove(id))
        .map(|id| vec![id])
        .collect();
    let first = vec![running.into_iter().collect()];
    [first, last].concat()
}

/// Stops containers concurrently. Returns `true` if it had to kill the whole run.
async fn end_together(
    run: &mut Run,
    containers: Vec<String>,
    is_unavailable: bool,
    force_at: &mut Instant,
) -> bool {
    let mut stops = JoinSet::new();
    for id in containers {
        let (target, processes) = (run.state.target(&id), run.state.processes_of(&id));
        let hook = run.state.hook_before_stop(&id);
        if hook.is_none() && !run.state.is_pod() {
            // The runtime signals only the main process. Pods expect just that, and so does a
            // container with a hook that stops it.
            let processes = processes.clone();
            let others = move || processes.signal_others(Signal::TERM);
            run.blocking(others).await;
        }
        let until = *force_at;
        stops.spawn(async move {
            if !is_unavailable && stop(&target, hook, until).await.is_ok() {
                return;
            }
            // Without the runtime: send the same signal and poll the cgroup.
            processes.signal(Signal::TERM);
            while !processes.pids().is_empty() {
                sleep(RETRY_INTERVAL).await;
            }
        });
    }
    let mailbox = Arc::clone(&run.cx.mailbox);
    while !stops.is_empty() {
        tokio::select! {
            _ended = stops.join_next() => {}
            () = mailbox.changed() => {
                run.handle_requests().await;
                *force_at = run.force_at().map_or(*force_at, |at| at.min(*force_at));
            }
            () = sleep_until(*force_at + KILL_DELAY) => {
                kill(run).await;
                return true;
            }
        }
    }
    false
}

async fn kill(run: &Run) {
    let cx = Arc::clone(&run.cx);
    let kill = move || cx.shared.isolation.kill(&cx.pod_cgroup.cgroup);
    let killed = run.blocking(kill).await;
    if let Some(Err(error)) = killed {
        tracing::warn!(run = %run.cx.name, %error, "cannot kill the run's remaining processes");
    }
}

/// The status of an exited container, if the runtime reports it in time.
async fn last_status(run: &Run, id: &str) -> Option<ContainerStatus> {
    let until = Instant::now() + CALL_TIMEOUT;
    loop {
        match timeout(CALL_TIMEOUT, run.cx.client.status(id)).await {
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
async fn remove_sandboxes(run: &Run) {
    let labels = run.cx.labels();
    let until = Instant::now() + REMOVE_TIMEOUT;
    let mut has_reported = false;
    while Instant::now() < until {
        let failed = match run.cx.client.sandboxes(labels.clone()).await {
            Ok(found) if found.is_empty() => return,
            Ok(found) => {
                let mut failed = None;
                for sandbox in found {
                    let removed = run.cx.client.remove_sandbox(&sandbox.id).await;
                    failed = removed.err().or(failed);
                }
                failed
            }
            Err(failed) => Some(failed),
        };
        if let Some(failed) = failed {
            if !std::mem::replace(&mut has_reported, true) {
                tracing::warn!(run = %run.cx.name, %failed, "retrying sandbox removal");
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
    tracing::warn!(run = %run.cx.name, "sandbox removal timed out; it will be retried later");
}

/// Removes the volumes. A failure is retried before the run is forgotten.
async fn clear_files(run: &Run) {
    let files = run.cx.files.clone();
    let cleared = run.blocking(move || files.clear()).await;
    if let Some(Err(error)) = cleared {
        tracing::warn!(run = %run.cx.name, %error, "cannot remove the run's volumes");
    }
}

fn is_empty(run: &Run) -> bool {
    let populated = run.cx.shared.isolation.populated(&run.cx.pod_cgroup.cgroup);
    matches!(populated, Ok(Some(false)))
}

/// Waits until no process is left, however long that takes.
async fn empty(run: &Run) {
    let since = Instant::now();
    let mut last_report: Option<(Instant, Vec<StuckProcess>)> = None;
    while !is_empty(run) {
        kill(run).await;
        let is_due = match &last_report {
            None => since.elapsed() > STUCK_INTERVAL,
            Some((at, _)) => at.elapsed() > STUCK_INTERVAL,
        };
        if is_due {
            let pids = run.cx.shared.isolation.processes(&run.cx.pod_cgroup.cgroup);
            let pids = pids.ok().flatten().unwrap_or_default();
            let procfs = std::path::Path::new("/proc");
            let left: Vec<StuckProcess> = pids
                .into_iter()
                .filter_map(|pid| describe(procfs, pid))
                .collect();
            let is_new = last_report
                .as_ref()
                .is_none_or(|(_, before)| *before != left);
            if is_new && !left.is_empty() {
                let stuck = RuntimeEvent::Stuck {
                    step: None,
                    run: run.cx.name.clone(),
                    total: u32::try_from(left.len()).unwrap_or(u32::MAX),
                    processes: left.iter().take(MAX_STUCK_REPORTED).cloned().collect(),
                };
                run.cx.shared.emit(stuck).await;
            }
            last_report = Some((Instant::now(), left));
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// Removes the cgroups, or returns the error after a timeout.
async fn remove_groups(run: &Run) -> Option<String> {
    let until = Instant::now() + REMOVE_TIMEOUT;
    loop {
        let cx = Arc::clone(&run.cx);
        let removed = run.blocking(move || cx.shared.isolation.remove_pod(&cx.pod_cgroup));
        match removed.await {
            Some(Err(error)) if Instant::now() > until => return Some(error.to_string()),
            Some(Err(_busy)) => sleep(Duration::from_millis(20)).await,
            Some(Ok(())) | None => return None,
        }
    }
}

fn determine_end(
    run: &mut Run,
    halt: Halt,
    has_started: bool,
    status: Option<&ContainerStatus>,
    mut stats: CgroupStats,
) -> Ended {
    let ended_ms = status.map_or(0, |status| milliseconds(status.finished_at));
    let stop_ms = run.state.progress().stop_ms;
    let after_stop = || watchdog::of_wall(run.state.spec(), ended_ms) >= stop_ms;
    let stop_asked = stop_ms != 0 && (ended_ms == 0 || after_stop());
    let is_pod = run.state.is_pod();
    let kill_code = i32::from(SIGNAL_EXIT_BASE) + 9;
    let clues = OomClues {
        was_killed: status.is_some_and(|it| it.exit_code == kill_code) && !stop_asked,
        is_reported: status.is_some_and(|it| it.reason == OOM_KILLED)
            || (!is_pod && run.state.has_oom_kill()),
    };
    run.state.memory.correct(&mut stats, clues);
    let for_memory = clues.was_killed && stats.oom_kills > 0;
    if is_pod {
        // A pod's phase follows its containers' exit codes, and Kubernetes has one reason for all
        // OOM kills.
        stats.oom_kills = for_memory.into();
        stats.memory_limit_hits = stats.memory_limit_hits.max(stats.oom_kills);
    }
    let (spec, progress) = (run.state.spec(), run.state.progress());
    let task = deciding(run).unwrap_or_default();
    let code = run.state.exit_code_of(&task);
    // A runtime that was killed during a start SIGKILLs the container before its first
    // instruction, so an unrequested kill says nothing about the task.
    let is_meaningful = |code: &u8| stop_asked || *code != SIGNAL_EXIT_BASE + 9;
    let seen = code.filter(is_meaningful);
    let ending = match (halt, status) {
        _ if run.is_late() => Ending::PrepareTimeout {
            stage: run.stage().clone(),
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
        // It ended while the runtime was unavailable.
        (None, Some(status)) if run.state.is_exit_unseen(&task, status) => {
            seen.map_or(Ending::Unknown, Ending::Code)
        }
        (None, Some(status)) => {
            u8::try_from(status.exit_code).map_or(Ending::Unknown, Ending::Code)
        }
        (None, None) if !has_started => Ending::NeverStarted,
        // Killed while the runtime was not watching.
        (None, None) if stop_asked => seen.map_or(Ending::Signal(9), Ending::Code),
        (None, None) => seen.map_or(Ending::Unknown, Ending::Code),
    };
    let ended_ms = if ended_ms == 0 { now_ms() } else { ended_ms };
    Ended {
        // The start is recorded when the runtime reports it, which may be after a short run's end.
        started_ms: watchdog::corrected_start(
            spec,
            progress.opened_ms,
            progress.started_ms,
            ended_ms,
        )
        .min(ended_ms),
        ended_ms,
        stats,
        stop_asked,
        time_limit: progress.time_limit,
        time_limit_ms: spec.time_limit_ms,
        out_of_contact: progress.out_of_contact,
        ..Ended::bare(ending)
    }
}
