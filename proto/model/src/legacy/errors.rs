//! The wording by which older releases report and recognize errors and warnings.

use super::status::read_exec_failure;
use crate::Code;
use crate::cause::ErrorCause;

/// The reason with which an agent ends the read of a live run's log.
pub const LOG_CONTINUES: &str = "end of log so far";

/// Ends the stored verdict of a launch that lost its resources.
pub const AWAIT_OFFER: &str = "wait for the next offer";

/// How a batch framework without Slurm support refuses a Slurm job, which has no shape.
pub const MISSING_SHAPE: &str = "must be given";

/// The cause of an error: the `name` in its metadata or, without one, what its message implies.
#[must_use]
pub fn read_cause(name: Option<&str>, code: &str, message: &str) -> Option<ErrorCause> {
    if let Some(name) = name {
        ErrorCause::from_name(name)
    } else if code == Code::ExecFailed.as_str() {
        Some(ErrorCause::Exec(read_exec_failure(message)))
    } else if code != Code::Denied.as_str() {
        None
    } else if message.ends_with("(GONE_BY_OPERATOR)") {
        Some(ErrorCause::NodeRemoved)
    } else if message.contains("the connection has no credentials") {
        Some(ErrorCause::NoCredentials)
    } else {
        message
            .contains(" may not ")
            .then_some(ErrorCause::Forbidden)
    }
}

/// Whether a master's disk is full or nearly full: its `field` or, without one, its warnings.
#[must_use]
pub fn read_space_low(field: Option<bool>, warnings: &[String]) -> bool {
    let is_full =
        |it: &String| it.starts_with("the disk of this master is") && it.contains(" full");
    field.unwrap_or_else(|| warnings.iter().any(is_full))
}

/// Whether a job's dependency can never be met: its `field` or, without one, its waiting `detail`.
#[must_use]
pub fn read_never_met(field: Option<bool>, detail: &str) -> bool {
    field.unwrap_or_else(|| detail.ends_with("can never be met"))
}

/// Whether `condition` blocks a job: by its `field` or, without one, its waiting `detail`.
#[must_use]
pub fn is_unmet(field: Option<&str>, detail: &str, condition: &str) -> bool {
    match field {
        Some(unmet) => unmet == condition,
        None => detail.split(' ').any(|word| word == condition),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::details::ExecFailure;

    #[test]
    fn named_cause_overrides_wording() {
        for (cause, code, old) in [
            (ErrorCause::Forbidden, "DENIED", "u1 may not call Kill"),
            (
                ErrorCause::NodeRemoved,
                "DENIED",
                "n1 may not call Link: gone (GONE_BY_OPERATOR)",
            ),
            (
                ErrorCause::NoCredentials,
                "DENIED",
                "u1 may not list: the connection has no credentials",
            ),
            (
                ErrorCause::Exec(ExecFailure::Setup),
                "EXEC_FAILED",
                "change directory failed: No such file",
            ),
        ] {
            assert_eq!(read_cause(None, code, old), Some(cause));
            assert_eq!(
                read_cause(Some(cause.as_str()), code, "reworded"),
                Some(cause)
            );
            assert_eq!(read_cause(Some("NEWER"), code, old), None);
            assert_eq!(read_cause(None, "BUSY", old), None);
        }
    }

    #[test]
    fn disk_field_overrides_warnings() {
        let old = ["the disk of this master is nearly full".to_owned()];
        assert!(read_space_low(None, &old));
        assert!(!read_space_low(Some(false), &old));
        assert!(read_space_low(Some(true), &["reworded".to_owned()]));
    }
}
