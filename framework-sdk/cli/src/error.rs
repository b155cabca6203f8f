//! The error type of all commands, and the exit codes. An error has a reason code, a one-line
//! message, details and suggested commands.

use std::collections::BTreeMap;
use std::fmt;

use mete_client::admin::Error as AdminError;
use mete_client::security::Credentials;
use mete_client::security::join::Error as JoinError;
use mete_model::Code;
use mete_model::cause::ErrorCause;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use tonic_types::StatusExt;

/// Exit codes of the command line.
pub mod exit {
    /// Refused by the master or a framework, or the operation failed.
    pub const FAILED: u8 = 1;
    /// Wrong usage or invalid file; nothing was sent.
    pub const USAGE: u8 = 2;
    /// The named thing does not exist.
    pub const NOT_FOUND: u8 = 3;
    /// No master reachable, or no leader.
    pub const UNREACHABLE: u8 = 4;
    /// Not authenticated or not allowed.
    pub const DENIED: u8 = 5;
    /// Conflict with a concurrent change.
    pub const CONFLICT: u8 = 6;
    /// Timed out waiting; the work goes on.
    pub const TIMED_OUT: u8 = 7;
    /// Can never be satisfied on this cluster.
    pub const INFEASIBLE: u8 = 8;
    /// `--check`: not in the wanted state.
    pub const CHECK: u8 = 9;
    /// `--check` of a plan: there are changes.
    pub const CHANGES: u8 = 10;
    /// `run`: mete failed before the remote command ran.
    pub const METE_FAILED: u8 = 125;
    /// `run`: the remote command cannot be executed.
    pub const NOT_EXECUTABLE: u8 = 126;
    /// `run`: the remote command was not found.
    pub const COMMAND_NOT_FOUND: u8 = 127;
    /// `run`: 128 + the signal that ended the remote command.
    pub const SIGNAL_BASE: u8 = 128;
}

/// A user-facing error.
#[derive(Clone, Debug)]
pub struct CliError {
    /// Stable code; boxed so that the error stays small.
    pub code: Box<str>,
    /// A one-line message that names the object and the values.
    pub message: String,
    /// Further details, in order.
    pub facts: Vec<String>,
    /// The details were already printed, so only JSON output repeats them.
    pub facts_printed: bool,
    /// Command lines that can be pasted, with what they do.
    pub next: Vec<(String, String)>,
    /// Exit code of the process.
    pub exit: u8,
    /// The underlying errors, for `-v` only.
    pub trace: Box<str>,
    /// Refines the code.
    pub cause: Option<ErrorCause>,
    /// For a refusal by the site's policy or for lack of a role: the table and the rule, by name.
    pub metadata: Option<Box<BTreeMap<String, String>>>,
}

/// An error as JSON.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Error")]
pub struct ErrorLine {
    schema: &'static str,
    kind: &'static str,
    error: FailureView,
}

#[derive(Debug, Serialize, JsonSchema)]
struct FailureView {
    code: String,
    message: String,
    facts: Vec<String>,
    next: Vec<CommandView>,
    exit: u8,
}

#[derive(Debug, Serialize, JsonSchema)]
struct CommandView {
    command: String,
    what: String,
}

/// The result of a command.
pub type Outcome<T = ()> = Result<T, CliError>;

impl CliError {
    /// An error with a code and a sentence; the exit code follows from the code.
    #[must_use]
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self {
            code: code.as_str().into(),
            message: message.into(),
            facts: Vec::new(),
            facts_printed: false,
            next: Vec::new(),
            exit: exit_of(code),
            trace: Box::default(),
            metadata: None,
            cause: None,
        }
    }

    /// A flag with a value that is not permitted.
    #[must_use]
    pub fn flag(name: &str, fault: impl fmt::Display) -> Self {
        Self::new(Code::Usage, format!("{name}: {fault}"))
    }

    /// Adds a fact.
    #[must_use]
    pub fn detail(mut self, detail: impl Into<String>) -> Self {
        self.facts.push(detail.into());
        self
    }

    /// Adds something to do next.
    #[must_use]
    pub fn next(mut self, command: impl Into<String>, what: impl Into<String>) -> Self {
        self.next.push((command.into(), what.into()));
        self
    }

    /// Takes the cause from an SDK error.
    #[must_use]
    pub fn with_cause_of(mut self, error: &mete_sdk::Error) -> Self {
        use mete_sdk::Error::{Denied, Refused, Unavailable};
        if let Denied(reason) | Refused(reason) | Unavailable(reason) = error {
            let name = reason.facts.get(ErrorCause::KEY).map(String::as_str);
            self.cause = name.and_then(ErrorCause::from_name);
        }
        self
    }

    /// With another exit code.
    #[must_use]
    pub fn exit(mut self, exit: u8) -> Self {
        self.exit = exit;
        self
    }

    /// Sets exit code 125, which distinguishes mete's failure from the remote command's own exit
    /// codes. Usage errors keep their code.
    #[must_use]
    pub fn with_mete_exit_code(self) -> Self {
        if self.exit == exit::USAGE {
            self
        } else {
            self.exit(exit::METE_FAILED)
        }
    }

    /// A file that cannot be read or written.
    #[must_use]
    pub fn file(what: &str, path: &std::path::Path, error: &std::io::Error) -> Self {
        Self::new(
            Code::File,
            format!("cannot {what} {}: {error}", path.display()),
        )
    }

    /// Another I/O operation that failed.
    #[must_use]
    pub fn io(what: &str, error: &std::io::Error) -> Self {
        Self::new(Code::File, format!("{what}: {error}"))
    }

    /// Converts a gRPC error.
    #[must_use]
    pub fn from_status(status: &tonic::Status) -> Self {
        let info = status.get_details_error_info();
        let reason = info.as_ref().map_or("", |info| info.reason.as_str());
        let is_broken = reason.is_empty() && is_broken(status);
        let mut code = if is_broken {
            Code::Unreachable.as_str().to_owned()
        } else if reason.is_empty() {
            guess(status.code())
        } else {
            reason.to_owned()
        };
        let mut message = first_line(status.message());
        if is_broken {
            message = "the connection closed before the response was complete".to_owned();
        } else if status.code() == tonic::Code::Unavailable && message == "http2 error" {
            // All that hyper says of an unanswered keepalive ping.
            message =
                "the server stopped answering; its process may be frozen, or the network is down"
                    .to_owned();
        }
        // A reason code that prefixes the message is more specific than the one in the details.
        if let Some((exact, rest)) = message.split_once(": ")
            && exact.parse::<Code>().is_ok()
        {
            code = exact.to_owned();
            message = rest.to_owned();
        }
        let mut error = Self {
            cause: mete_client::cause_of(status),
            trace: format!("gRPC status {:?}: {}", status.code(), status.message()).into(),
            ..Self::from_verdict(&code, &message)
        };
        if let Some(bad) = status.get_details_bad_request() {
            for violation in bad.field_violations.iter().take(5) {
                let detail = format!("{}: {}", violation.field, violation.description);
                if !error.message.contains(&violation.description) {
                    error.facts.push(detail);
                }
            }
        }
        if error.is(Code::NoLeader) {
            error = error.next("mete status --timeout 60s", "retry with a longer timeout");
        }
        error.with_policy_step(&info.into_iter().flat_map(|it| it.metadata).collect())
    }

    /// Adds the next step after a refusal by the site's policy or its submit hook, which depends
    /// on the refusal's machine-readable details.
    #[must_use]
    pub fn with_policy_step(mut self, facts: &BTreeMap<String, String>) -> Self {
        if self.is(Code::HookFailed) {
            return self
                .detail("try again, or tell an operator; the batch framework's log has more");
        }
        if self.is(Code::Policy) || self.is(Code::Denied) {
            self.metadata = Some(Box::new(facts.clone()));
        }
        if !self.is(Code::Policy) {
            return self;
        }
        if facts
            .get("rule")
            .is_some_and(|it| it.starts_with("reservation"))
        {
            return self.next("mete calendar list", "list the bookings");
        }
        let fact = |name| facts.get(name).map_or("", String::as_str);
        match (fact("rule"), fact("measure")) {
            ("hook", _) => self,
            ("operator", _) => self.detail("ask an operator to make this change"),
            ("state", _) => self.next("mete policy show", "choose another partition"),
            (_, "queued") | ("max_jobs_per_user", _) => {
                self.next("mete ps", "submit again when some jobs have ended")
            }
            _ => self.next("mete policy show", "see the site's rules"),
        }
    }

    /// Returns whether the error has this code.
    #[must_use]
    pub fn is(&self, code: Code) -> bool {
        &*self.code == code.as_str()
    }

    /// Returns whether a retry may succeed: the other side is down, silent, busy or not the leader.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        let code: Option<Code> = self.code.parse().ok();
        code.is_some_and(|code| {
            code.is_retryable()
                || matches!(
                    code,
                    Code::Unreachable | Code::FrameworkAway | Code::TimedOut
                )
        })
    }

    /// Converts a per-item verdict that is not `OK`.
    #[must_use]
    pub fn from_verdict(code: &str, detail: &str) -> Self {
        let known: Option<Code> = code.parse().ok();
        Self {
            code: code.into(),
            message: first_line(detail),
            facts: Vec::new(),
            facts_printed: false,
            next: Vec::new(),
            exit: known.map_or(exit::FAILED, exit_of),
            trace: Box::default(),
            metadata: None,
            cause: None,
        }
    }

    /// As JSON, in the same structure.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let next = self.next.iter().cloned();
        let next = next.map(|(command, what)| CommandView { command, what });
        let line = ErrorLine {
            schema: "mete.cli/v1",
            kind: "Error",
            error: FailureView {
                code: self.code.to_string(),
                message: self.message.clone(),
                facts: self.facts.clone(),
                next: next.collect(),
                exit: self.exit,
            },
        };
        serde_json::to_value(line).unwrap_or_default()
    }
}

fn first_line(text: &str) -> String {
    text.lines().next().unwrap_or_default().to_owned()
}

/// Returns whether the status reports a broken connection rather than a server's response.
fn is_broken(status: &tonic::Status) -> bool {
    let is_vague = matches!(status.code(), tonic::Code::Internal | tonic::Code::Unknown);
    is_vague && std::error::Error::source(status).is_some()
}

fn guess(code: tonic::Code) -> String {
    let known = BTreeMap::from([
        (tonic::Code::Unavailable as i32, Code::Unreachable),
        (tonic::Code::DeadlineExceeded as i32, Code::TimedOut),
        (tonic::Code::NotFound as i32, Code::NotFound),
        (tonic::Code::InvalidArgument as i32, Code::Invalid),
        (tonic::Code::PermissionDenied as i32, Code::Denied),
        (tonic::Code::Unimplemented as i32, Code::Unsupported),
        (tonic::Code::ResourceExhausted as i32, Code::Busy),
    ]);
    known
        .get(&(code as i32))
        .copied()
        .unwrap_or(Code::Internal)
        .as_str()
        .to_owned()
}

/// The exit code that belongs to a code.
#[must_use]
pub fn exit_of(code: Code) -> u8 {
    const EXITS: [(Code, u8); 16] = [
        (Code::CheckFailed, exit::CHECK),
        (Code::FrameworkAway, exit::UNREACHABLE),
        (Code::Usage, exit::USAGE),
        (Code::Invalid, exit::USAGE),
        (Code::NoContext, exit::UNREACHABLE),
        (Code::NotFound, exit::NOT_FOUND),
        (Code::Ambiguous, exit::USAGE),
        (Code::Unreachable, exit::UNREACHABLE),
        (Code::NoLeader, exit::UNREACHABLE),
        (Code::NotLeader, exit::UNREACHABLE),
        (Code::Denied, exit::DENIED),
        (Code::Conflict, exit::CONFLICT),
        (Code::InUse, exit::CONFLICT),
        (Code::DuplicateAgent, exit::CONFLICT),
        (Code::TimedOut, exit::TIMED_OUT),
        (Code::Infeasible, exit::INFEASIBLE),
    ];
    EXITS
        .iter()
        .find(|(known, _)| *known == code)
        .map_or(exit::FAILED, |(_, exit)| *exit)
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "error[{}]: {}", self.code, self.message)?;
        let shown = if self.facts_printed { 0 } else { 3 };
        for detail in self.facts.iter().take(shown) {
            write!(f, "\n  {detail}")?;
        }
        let widest = self
            .next
            .iter()
            .map(|(command, _)| command.len())
            .max()
            .unwrap_or(0);
        for (index, (command, what)) in self.next.iter().take(3).enumerate() {
            let label = if index == 0 { "next:" } else { "" };
            write!(f, "\n  {label:<9} {command:<widest$}  {what}")?;
        }
        write!(f, "\n  {:<9} mete help {}", "more:", self.code)
    }
}

impl std::error::Error for CliError {}

impl From<tonic::Status> for CliError {
    fn from(status: tonic::Status) -> Self {
        Self::from_status(&status)
    }
}

impl From<AdminError> for CliError {
    fn from(error: AdminError) -> Self {
        const MAY_APPLY: &str = "the call may still take effect; check before retrying";
        let mut base = Self::new(error.code(), error.to_string());
        match error {
            AdminError::Status(status) => Self::from_status(&status),
            AdminError::NoMaster { causes, .. } => {
                base.facts = causes;
                if Credentials::of_process().is_some() {
                    return base.next("mete status", "try again once a master runs there");
                }
                base.next("mete dev", "start a local cluster")
                    .next("mete context list", "list the configured clusters")
            }
            AdminError::Unreachable { cause, .. } => base.detail(cause),
            AdminError::TimedOut {
                last, may_apply, ..
            } => {
                let last = last.map(|last| Self::from(*last).message);
                base.facts.extend(last);
                base.facts.extend(may_apply.then(|| MAY_APPLY.to_owned()));
                base.next("mete status --timeout 60s", "wait longer")
            }
            AdminError::MayHaveApplied(last) => Self::from(*last).detail(
                "an earlier attempt may have succeeded, but its response was lost; \
                 check before retrying",
            ),
            AdminError::NoBatchFramework => base
                .next("mete batch start", "start one for this cluster")
                .next("mete framework list", "list the frameworks"),
            AdminError::BatchTimedOut(_) => base.detail(MAY_APPLY),
            AdminError::RedirectLoop
            | AdminError::Unresponsive(_)
            | AdminError::NotFound(_)
            | AdminError::Ambiguous { .. }
            | AdminError::NoNodeApi => base,
        }
    }
}

impl From<JoinError> for CliError {
    fn from(error: JoinError) -> Self {
        match error {
            JoinError::Cluster(error) => error.into(),
            JoinError::File(error) => Self::new(Code::File, error.to_string()),
            JoinError::WrongAuthority => Self::new(Code::Denied, error.to_string()).detail(
                "the token belongs to another cluster, or another server answers at its address",
            ),
        }
    }
}

impl From<mete_sdk::Error> for CliError {
    fn from(error: mete_sdk::Error) -> Self {
        Self::new(error.code().unwrap_or(Code::Internal), error.to_string()).with_cause_of(&error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renders_code_details_and_commands() {
        let error = CliError::new(Code::NoContext, "no cluster configured")
            .detail("looked at --master (unset)")
            .next("mete dev", "local cluster");
        let text = error.to_string();
        assert_eq!(
            text,
            "error[NO_CONTEXT]: no cluster configured\n  looked at --master (unset)\n  \
             next:     mete dev  local cluster\n  more:     mete help NO_CONTEXT"
        );
        assert_eq!(error.exit, exit::UNREACHABLE);
        assert_eq!(error.to_json()["error"]["code"], "NO_CONTEXT");
    }

    #[test]
    fn policy_step_follows_rule() {
        let error = |rule: &str| {
            let facts = [("rule".to_owned(), rule.to_owned())];
            let details = tonic_types::ErrorDetails::with_error_info("POLICY", "mete", facts);
            let code = tonic::Code::FailedPrecondition;
            CliError::from(tonic::Status::with_error_details(code, "no", details))
        };
        assert_eq!(error("max_time").next[0].0, "mete policy show");
        assert!(error("hook").next.is_empty());
        assert!(error("hook").exit == exit::FAILED && !error("hook").is_transient());
    }

    #[test]
    fn broken_connection_is_unreachable() {
        let reset = std::io::Error::from(std::io::ErrorKind::ConnectionReset);
        let broken = CliError::from_status(&tonic::Status::from_error(Box::new(reset)));
        let internal = CliError::from_status(&tonic::Status::internal("a defect"));

        assert!(
            broken.is(Code::Unreachable) && broken.is_transient(),
            "{broken}"
        );
        assert!(
            internal.is(Code::Internal) && !internal.is_transient(),
            "{internal}"
        );
    }
}
