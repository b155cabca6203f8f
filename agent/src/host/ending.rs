//! Converts a runtime's report of a run's end to the core's types and to status messages.

use std::path::Path;

use mete_model::{Bytes, Span, Timestamp, Usage};

use crate::core;
use crate::runtime::{Ended, Ending, OutOfMemory};

pub(super) fn run_end(ended: &Ended) -> core::RunEnd {
    let ending = match &ended.ending {
        Ending::Code(code) => core::Ending::Code(*code),
        Ending::Signal(signal) => core::Ending::Signal(u8::try_from(*signal).unwrap_or(u8::MAX)),
        Ending::ExecFailed { stage, errno, text } => core::Ending::ExecFailed(
            stage.exec_failure(*errno, text),
            format!("{stage} failed: {text}"),
        ),
        Ending::MemoryTooSmall { text } => core::Ending::MemoryTooSmall(text.clone()),
        Ending::PrepareFailed { stage, text } => {
            core::Ending::PrepareFailed(format!("cannot {stage}: {text}"))
        }
        Ending::PrepareTimeout { stage } => core::Ending::LaunchTimeout(stage.to_string()),
        Ending::NeverStarted => core::Ending::NeverStarted,
        Ending::Abandoned => core::Ending::Abandoned,
        Ending::SupervisorLost => core::Ending::SupervisorLost,
        Ending::Unknown => core::Ending::Unknown,
        Ending::Rebooted => core::Ending::Rebooted,
    };
    let known = |ms: u64| (ms != 0).then_some(Timestamp(ms));
    // A task that lost any process to the kernel has failed, whatever its main process returns.
    let killed = match ended.ending {
        Ending::Code(_) | Ending::Signal(_) => true,
        // Before exec, the run has only one process.
        Ending::PrepareFailed { .. } => true,
        Ending::ExecFailed { .. }
        | Ending::MemoryTooSmall { .. }
        | Ending::PrepareTimeout { .. }
        | Ending::NeverStarted
        | Ending::Abandoned
        | Ending::SupervisorLost
        | Ending::Unknown
        | Ending::Rebooted => false,
    } && !ended.stop_asked;
    let out_of_memory = ended.stats.out_of_memory().filter(|_| killed);
    core::RunEnd {
        ending,
        at: known(ended.ended_ms),
        usage: known(ended.started_ms).map(|started| Usage {
            cpu_ms: ended.stats.cpu_ns / 1_000_000,
            memory_peak: Bytes(ended.stats.memory_peak_bytes),
            wall_ms: Timestamp(ended.ended_ms).since(started).0,
        }),
        gpu_usage: None,
        stalls: known(ended.started_ms)
            .and(ended.stats.stalls)
            .map(Box::new),
        stop_asked: ended.stop_asked,
        time_limit: ended.time_limit,
        last_time_limit: (ended.time_limit_ms > 0).then_some(Span(ended.time_limit_ms)),
        out_of_contact: ended.out_of_contact,
        node_stopped: ended.node_stopped,
        step_lost: ended.step_lost,
        steps: ended.steps.clone(),
        out_of_memory: out_of_memory.map(|cause| !matches!(cause, OutOfMemory::Node)),
        out_of_pages: is_out_of_pages(ended),
        note: note(ended),
    }
}

/// The kernel sends SIGBUS, and counts a limit hit, when a task faults on a huge page beyond its
/// limit.
fn is_out_of_pages(ended: &Ended) -> bool {
    let bus = u32::try_from(libc::SIGBUS).unwrap_or(0);
    ended.ending == Ending::Signal(bus) && ended.stats.pages_limit_hits > 0
}

fn note(ended: &Ended) -> String {
    let mut notes = Vec::new();
    let stats = &ended.stats;
    if stats.oom_kills > 0 && (ended.stop_asked || ended.ending != Ending::Signal(9)) {
        let kills = stats.oom_kills;
        notes.push(format!(
            "the kernel killed {kills} of its processes for lack of memory"
        ));
    }
    if stats.pids_limit_hits > 0 {
        notes.push("a fork failed because the task reached its process limit".to_owned());
    }
    if stats.pages_limit_hits > 0 && !is_out_of_pages(ended) {
        notes.push("the task requested more huge pages than it was granted".to_owned());
    }
    if ended.log_bytes_dropped > 0 {
        notes.push(format!(
            "{} bytes of output were lost: disk full",
            ended.log_bytes_dropped
        ));
    }
    if let Some(left) = &ended.cgroup_left {
        notes.push(format!("its cgroup could not be removed: {left}"));
    }
    notes.join("; ")
}

/// Says where the files are that a run left in its private `/tmp`, if there are any.
pub(super) fn note_kept_tmp(end: &mut core::RunEnd, tmp: &Path) {
    if tmp.exists() {
        let separator = if end.note.is_empty() { "" } else { "; " };
        end.note += &format!("{separator}its /tmp was moved to {}", tmp.display());
    }
}
