//! The default retry policy: whether an ended attempt is final, uses up one of the user's retries,
//! or is requeued for free because the infrastructure failed. Also computes the backoff.

use std::time::Duration;

use mete_sdk::model::StatusSource;
use mete_sdk::{Code, Exit, TaskPhase, TaskUpdate};

use crate::job::element::State;

/// Maximum number of requeues after infrastructure failures.
pub(crate) const MAX_REQUEUES: u8 = 10;

/// The next step for an element whose attempt has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// It ends in this state.
    Final(State),
    /// It gets another attempt after the backoff.
    Again {
        /// The attempt does not count against the user's retries.
        free: bool,
    },
}

/// How an attempt ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct End {
    pub phase: TaskPhase,
    pub reason: Option<Code>,
    pub exit: Option<Exit>,
}

/// An element's earlier attempts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AttemptHistory {
    /// Attempts in which the command failed.
    pub failures: u8,
    /// Attempts lost to the infrastructure.
    pub requeues: u8,
    /// The retries that the user allows.
    pub retries: u32,
}

/// Whether a run was lost with its node. Such a status has the time of the node's last contact.
pub(crate) fn is_node_loss(end: &TaskUpdate) -> bool {
    let is_from_masters = matches!(end.source, StatusSource::Master | StatusSource::Operator);
    end.phase == TaskPhase::Lost && (is_from_masters || end.reason == Some(Code::NodeRebooted))
}

fn is_evicted(end: End) -> bool {
    end.phase == TaskPhase::Killed && end.reason == Some(Code::Evicted)
}

/// Decides whether an element ends or is retried.
pub(crate) fn judge(end: End, cancelling: bool, tries: AttemptHistory) -> Next {
    if cancelling && end.phase != TaskPhase::Finished {
        return Next::Final(State::Cancelled);
    }
    let infrastructure = |final_state: State| {
        if tries.requeues < MAX_REQUEUES {
            Next::Again { free: true }
        } else {
            Next::Final(final_state)
        }
    };
    match end.phase {
        TaskPhase::Finished => Next::Final(State::Completed),
        TaskPhase::Lost | TaskPhase::Refused => infrastructure(State::NodeFail),
        // Preemption is always free and has no limit.
        TaskPhase::Killed if is_evicted(end) => Next::Again { free: true },
        TaskPhase::Killed => Next::Final(State::Cancelled),
        TaskPhase::Failed => match end.reason {
            Some(Code::TimeLimit) => Next::Final(State::Timeout),
            // The queue has already tried other nodes, and waited.
            Some(Code::PrepareFailed) => Next::Final(State::Failed),
            Some(Code::LaunchTimeout | Code::SupervisorLost) => infrastructure(State::Failed),
            reason => {
                if u32::from(tries.failures) < tries.retries {
                    Next::Again { free: false }
                } else if reason == Some(Code::OutOfMemory) {
                    Next::Final(State::OutOfMemory)
                } else {
                    Next::Final(State::Failed)
                }
            }
        },
        TaskPhase::Staging | TaskPhase::Starting | TaskPhase::Running | TaskPhase::Finishing => {
            Next::Again { free: true }
        }
    }
}

/// Exponential backoff from one second to one minute. A preempted element has none.
pub(crate) fn wait(end: End, attempts: u8) -> Duration {
    if is_evicted(end) {
        return Duration::ZERO;
    }
    backoff(attempts)
}

/// The wait after this many failed attempts.
pub(crate) fn backoff(attempts: u8) -> Duration {
    let doublings = u32::from(attempts.saturating_sub(1)).min(6);
    Duration::from_secs(1_u64 << doublings).min(Duration::from_secs(60))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn end(phase: TaskPhase, reason: Option<Code>) -> End {
        End {
            phase,
            reason,
            exit: None,
        }
    }

    fn tries(failures: u8, requeues: u8, retries: u32) -> AttemptHistory {
        AttemptHistory {
            failures,
            requeues,
            retries,
        }
    }

    #[test]
    fn node_loss_requeues_are_bounded() {
        let lost = end(TaskPhase::Lost, Some(Code::AgentGone));
        let again = Next::Again { free: true };
        assert_eq!(judge(lost, false, tries(0, 0, 0)), again);
        assert_eq!(
            judge(lost, false, tries(0, MAX_REQUEUES, 9)),
            Next::Final(State::NodeFail)
        );
    }

    #[test]
    fn failures_use_up_retries() {
        let failed = end(TaskPhase::Failed, Some(Code::ExitCode));
        let again = Next::Again { free: false };
        assert_eq!(judge(failed, false, tries(0, 0, 1)), again);
        assert_eq!(
            judge(failed, false, tries(1, 0, 1)),
            Next::Final(State::Failed)
        );
    }

    #[test]
    fn completion_wins_over_cancel() {
        let finished = end(TaskPhase::Finished, None);
        assert_eq!(
            judge(finished, true, tries(0, 0, 0)),
            Next::Final(State::Completed)
        );
        let killed = end(TaskPhase::Killed, Some(Code::KilledByFramework));
        assert_eq!(
            judge(killed, true, tries(0, 0, 5)),
            Next::Final(State::Cancelled)
        );
    }

    #[test]
    fn time_limits_are_not_retried() {
        let late = end(TaskPhase::Failed, Some(Code::TimeLimit));
        assert_eq!(
            judge(late, false, tries(0, 0, 5)),
            Next::Final(State::Timeout)
        );
    }
}
