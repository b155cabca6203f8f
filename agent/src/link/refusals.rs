//! Decides whether the agent retries or exits when a master rejects its registration.

use std::time::Duration;

use mete_model::Code;
use mete_model::cause::ErrorCause;
use tokio::time::Instant;
use tonic_types::StatusExt as _;

/// How long an unregistered agent waits for a node name that is in use. A master needs 15 s to
/// notice that a machine lost power, and a wiped node that returns at once must not be rejected
/// because of its own former session.
const NAME_IN_USE_TIMEOUT: Duration = Duration::from_secs(25);
/// How often the same rejection is logged.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// A rejection that retrying or asking another master will not fix.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot register node '{node}' with the master at {master}: {detail}; {advice}")]
pub struct Rejection {
    /// Stable code.
    pub code: Code,
    /// Refines the code.
    pub cause: Option<ErrorCause>,
    /// The node's name.
    pub node: String,
    /// The master's address.
    pub master: String,
    /// The master's message.
    pub detail: String,
    /// What to do.
    pub advice: &'static str,
}

impl Rejection {
    /// Whether an operator has removed the node, and not only revoked its key.
    pub(super) fn is_removal(&self) -> bool {
        self.code == Code::Denied && self.cause == Some(ErrorCause::NodeRemoved)
    }
}

#[derive(Debug)]
pub(super) struct RejectionPolicy {
    registered: bool,
    name_taken_since: Option<Instant>,
    /// The last rejection that was logged, and when.
    logged: Option<(Code, Instant)>,
}

impl RejectionPolicy {
    /// `registered` is whether an earlier agent process has registered with this identity.
    pub(super) fn new(registered: bool) -> Self {
        Self {
            registered,
            name_taken_since: None,
            logged: None,
        }
    }

    pub(super) fn welcomed(&mut self) {
        self.registered = true;
        self.name_taken_since = None;
        self.logged = None;
    }

    fn is_due(&mut self, code: Code, now: Instant) -> bool {
        let is_repeat = self.logged.is_some_and(|(last, at)| {
            last == code && now.saturating_duration_since(at) < REPEAT_INTERVAL
        });
        if !is_repeat {
            self.logged = Some((code, now));
        }
        !is_repeat
    }

    /// Logs a rejection and returns whether the agent must exit. A clone always exits. So does an
    /// agent that never registered, since it has no tasks. A registered one keeps retrying, because
    /// its tasks are running and an operator may fix the cause. So does any that is denied.
    pub(super) fn must_exit(&mut self, refused: &Rejection, now: Instant) -> bool {
        let code = refused.code;
        if code == Code::DuplicateAgent {
            return true;
        }
        if self.registered || code == Code::Denied {
            if self.is_due(code, now) {
                tracing::error!(
                    %code,
                    %refused,
                    "the master rejected this agent; retrying while its tasks keep running"
                );
            }
            return false;
        }
        if code != Code::InUse {
            return true;
        }
        let first = self.name_taken_since.is_none();
        let since = *self.name_taken_since.get_or_insert(now);
        if first {
            tracing::error!(
                %code,
                %refused,
                "the master rejected this agent; retrying for a few seconds before exiting"
            );
        }
        now.saturating_duration_since(since) >= NAME_IN_USE_TIMEOUT
    }
}

/// Builds the rejection for a master's error code, or `None` if the error is transient.
pub(super) fn read(node: &str, master: &str, code: &str, detail: &str) -> Option<Rejection> {
    let code: Code = code.parse().ok()?;
    let (detail, advice) = if code == Code::InUse {
        // The master's own advice is part of the one here.
        let problem = detail
            .split_once("; ")
            .map_or(detail, |(problem, _)| problem);
        let advice = "give this node another name with --name, or stop the other agent and start \
                      this one again";
        (problem, advice)
    } else if code == Code::DuplicateAgent {
        let advice = "its state directory is a copy: empty it to add this host as a new node";
        (detail, advice)
    } else if code == Code::Denied {
        let advice = "ask an admin for an agent token, run mete join and restart this agent";
        (detail, advice)
    } else if code == Code::Invalid {
        (detail, "correct the agent's settings and start it again")
    } else {
        return None;
    };
    Some(Rejection {
        code,
        cause: None,
        node: node.to_owned(),
        master: master.to_owned(),
        detail: detail.to_owned(),
        advice,
    })
}

/// As [`read`], of a call that was refused.
pub(super) fn of_status(node: &str, master: &str, status: &tonic::Status) -> Option<Rejection> {
    let info = status.get_details_error_info()?;
    Some(Rejection {
        cause: mete_client::cause_of(status),
        ..read(node, master, &info.reason, status.message())?
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(code: &str) -> Rejection {
        read("n1", "m1:7443", code, "node name n1 belongs to agent A").expect("a final word")
    }

    #[test]
    fn denied_agent_never_exits() {
        for registered in [false, true] {
            assert!(
                !RejectionPolicy::new(registered).must_exit(&refused("DENIED"), Instant::now())
            );
        }
    }

    #[test]
    fn taken_name_ends_unregistered_agent() {
        let begin = Instant::now();
        let mut refusals = RejectionPolicy::new(false);
        assert!(!refusals.must_exit(&refused("IN_USE"), begin));
        assert!(!refusals.must_exit(&refused("IN_USE"), begin + NAME_IN_USE_TIMEOUT / 2));
        assert!(refusals.must_exit(&refused("IN_USE"), begin + NAME_IN_USE_TIMEOUT));

        let mut refusals = RejectionPolicy::new(false);
        assert!(
            refusals.must_exit(&refused("INVALID"), begin),
            "nothing to wait for"
        );
    }

    #[test]
    fn registered_agent_keeps_retrying() {
        let begin = Instant::now();
        let mut refusals = RejectionPolicy::new(true);
        let mut welcomed = RejectionPolicy::new(false);
        welcomed.welcomed();
        for refusals in [&mut refusals, &mut welcomed] {
            for code in ["IN_USE", "INVALID"] {
                assert!(!refusals.must_exit(&refused(code), begin));
                assert!(!refusals.must_exit(&refused(code), begin + NAME_IN_USE_TIMEOUT * 9));
            }
        }
    }

    #[test]
    fn only_permanent_errors_reject() {
        for passing in ["NO_LEADER", "BUSY", "OF_TOMORROW", ""] {
            assert_eq!(read("n1", "m1:7443", passing, "later"), None);
        }
        let message = refused("IN_USE").to_string();
        assert!(
            message.contains("'n1'") && message.contains("--name"),
            "{message}"
        );
    }

    #[test]
    fn removal_ignores_wording() {
        let is_removal = |message: &str, cause| {
            let metadata = std::collections::HashMap::new();
            let details = tonic_types::ErrorDetails::with_error_info("DENIED", "mete", metadata);
            let status =
                tonic::Status::with_error_details(tonic::Code::PermissionDenied, message, details);
            let status = mete_client::with_cause(status, cause);
            of_status("n1", "m1:7443", &status).is_some_and(|it| it.is_removal())
        };
        let old = "agent:n1 is no longer enrolled (GONE_BY_OPERATOR)";
        assert!(is_removal("reworded", Some(ErrorCause::NodeRemoved)));
        assert!(!is_removal(old, None));
        assert!(!is_removal(old, Some(ErrorCause::Forbidden)));
    }

    #[test]
    fn repeated_rejection_is_logged_once_a_minute() {
        let (mut policy, start) = (RejectionPolicy::new(true), Instant::now());
        let attempts = [
            (Code::Denied, 0),
            (Code::Denied, 5),
            (Code::InUse, 6),
            (Code::InUse, 66),
        ];
        let logged =
            attempts.map(|(code, at)| policy.is_due(code, start + Duration::from_secs(at)));
        assert_eq!(logged, [true, false, true, true]);
    }
}
