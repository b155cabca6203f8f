//! The default retry policy: whether an ended attempt is final, uses up one of the user's retries,
//! or is requeued for free because the infrastructure failed. Also computes the backoff.

use std::time::Duration;

use mete_sdk::{Code, Exit, TaskPhase};

use crate::element::State;

/// Maximum number of requeues after infrastructure failures.
pub(crate) const MAX_REQUEUES: u8 = 10;

/// Maximum number of consecutive setup failures. Beyond it, the likelier cause is the request, such
/// as a memory limit too small for any process.
pub(crate) const MAX_SETUP_FAILURES: u8 = 6;

/// Consecutive setup failures on this many different nodes rule out the node as the cause.
pub(crate) const MAX_SETUP_FAILURE_NODES: u8 = 3;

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
    /// Consecutive setup failures, including this attempt.
    pub setup_failures: u8,
    /// The number of distinct nodes among those.
    pub setup_failure_nodes: u8,
    /// The retries that the user allows.
    pub retries: u32,
}

/// Whether the node failed to set up the process, so that the command never ran.
pub(crate) fn is_setup_failure(end: End) -> bool {
    end.phase == TaskPhase::Failed && end.reason == Some(Code::PrepareFailed)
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
            Some(Code::PrepareFailed)
                if tries.setup_failures >= MAX_SETUP_FAILURES
                    || tries.setup_failure_nodes >= MAX_SETUP_FAILURE_NODES =>
            {
                Next::Final(State::Failed)
            }
            Some(Code::PrepareFailed | Code::LaunchTimeout | Code::SupervisorLost) => {
                infrastructure(State::Failed)
            }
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
            ..AttemptHistory::default()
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
    fn setup_failures_have_lower_limit() {
        let failed = end(TaskPhase::Failed, Some(Code::PrepareFailed));
        let judged = |setup_failures, setup_failure_nodes| {
            let tries = AttemptHistory {
                setup_failures,
                setup_failure_nodes,
                ..tries(0, setup_failures - 1, 5)
            };
            judge(failed, false, tries)
        };
        let final_state = Next::Final(State::Failed);
        assert_eq!(judged(1, 1), Next::Again { free: true });
        assert_eq!(
            judged(MAX_SETUP_FAILURES - 1, 1),
            Next::Again { free: true }
        );
        assert_eq!(judged(MAX_SETUP_FAILURES, 1), final_state);
        assert_eq!(judged(3, MAX_SETUP_FAILURE_NODES), final_state);
        // A restart loses the consecutive count, but not the total.
        let forgotten = tries(0, MAX_REQUEUES, 5);
        assert_eq!(judge(failed, false, forgotten), final_state);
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
