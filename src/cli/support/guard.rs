//! Rejects global flags, such as `--watch` and `--dry-run`, on commands that would ignore them.

use mete_model::Code;

use crate::cli::admin::{Command as Admin, Member, Raft};
use crate::cli::agent::Command as Agent;
use crate::cli::config::Command as Config;
use crate::cli::context::Command as Context;
use crate::cli::framework::Command as Framework;
use crate::cli::node::Command as Node;
use crate::cli::offer::Command as Offer;
use crate::cli::quota::Command as Quota;
use crate::cli::snapshot::Command as Snapshot;
use crate::cli::task::Command as Task;
use crate::cli::ticket::Command as Ticket;
use crate::cli::{Cli, Command, batch};
use crate::daemon::master::Command as Master;
use crate::error::{CliError, Outcome};

/// Classifies a command by the global flags that it supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FlagSupport {
    /// Shows cluster state; supports `--check` and `--watch`.
    CheckAndWatch,
    /// Computes a result once; supports `--check`.
    CheckOnly,
    /// Shows cluster state; supports `--watch`.
    WatchOnly,
    /// Changes something; supports `--dry-run`.
    Change,
    /// Changes nothing, and supports neither `--check` nor `--watch`.
    Other,
    /// Has effects that cannot be previewed; rejects `--dry-run` too.
    NoDryRun,
}

/// Refuses a flag that would have been ignored.
///
/// # Errors
/// `USAGE`.
pub fn guard(cli: &Cli) -> Outcome {
    let flag_support = flag_support(&cli.command);
    let refuse = |flag: &str, what: &str| {
        let sentence = format!("{flag} does nothing here: {what}");
        Err(CliError::new(Code::Usage, sentence))
    };
    let globals = &cli.globals;
    if globals.check
        && !matches!(
            flag_support,
            FlagSupport::CheckAndWatch | FlagSupport::CheckOnly
        )
    {
        return refuse("--check", "this command has no state to check");
    }
    if globals.watch.is_some()
        && !matches!(
            flag_support,
            FlagSupport::CheckAndWatch | FlagSupport::WatchOnly
        )
    {
        return refuse("--watch", "this command has no output to refresh");
    }
    if globals.local && !is_local(&cli.command) {
        return refuse(
            "--local",
            "this command cannot use a single master's local state",
        );
    }
    if globals.local && globals.watch.is_some() && !is_repeated(cli) {
        return refuse(
            "--local",
            "a streaming watch needs the leader; use --watch=5 to poll instead",
        );
    }
    if globals.dry_run && flag_support == FlagSupport::NoDryRun {
        return refuse("--dry-run", "this command has no dry-run mode");
    }
    Ok(())
}

/// Returns whether `--watch` polls by rerunning the command, instead of following a stream.
#[must_use]
pub fn is_repeated(cli: &Cli) -> bool {
    let Some(pause) = cli.globals.watch else {
        return false;
    };
    // These refresh themselves; the lists do so only if no interval is given.
    let always = matches!(cli.command, Command::Events(_) | Command::Top(_));
    let streamed = matches!(
        cli.command,
        Command::Node(Node::List(_))
            | Command::Framework(Framework::List)
            | Command::Task(Task::List(_))
            | Command::Quota(Quota::Tree { .. })
    );
    let itself = always || (streamed && pause.0 == 0);
    !itself
}

/// Returns whether the command supports `--local`.
#[must_use]
pub fn is_local(command: &Command) -> bool {
    matches!(
        command,
        Command::Status
            | Command::Node(Node::List(_) | Node::Show { .. })
            | Command::Framework(Framework::List | Framework::Show { .. })
            | Command::Task(Task::List(_) | Task::Show { .. })
            | Command::Quota(Quota::Tree { .. } | Quota::Show { .. })
            | Command::Admin(Admin::Snapshot(Snapshot::Save(_)))
    )
}

fn flag_support(command: &Command) -> FlagSupport {
    match command {
        Command::Status | Command::Why(_) | Command::Ps(_) => FlagSupport::CheckAndWatch,
        Command::Events(_) | Command::Top(_) => FlagSupport::WatchOnly,
        Command::Node(Node::List(_) | Node::Show { .. })
        | Command::Framework(Framework::List | Framework::Show { .. })
        | Command::Task(Task::List(_) | Task::Show { .. })
        | Command::Quota(Quota::Tree { .. } | Quota::Show { .. })
        | Command::Admin(Admin::Upgrade(_))
        | Command::Agent(Agent::Show(_)) => FlagSupport::CheckAndWatch,
        // A cluster node can change; a captured machine cannot.
        Command::Node(Node::Topo(look)) if look.node.is_some() => FlagSupport::WatchOnly,
        Command::Node(Node::Fit(flags)) if flags.look.node.is_some() => FlagSupport::CheckAndWatch,
        Command::Quota(Quota::Plan(_)) | Command::Node(Node::Fit(_)) => FlagSupport::CheckOnly,
        Command::Quota(Quota::History(_) | Quota::Export)
        | Command::Ticket(Ticket::List { .. } | Ticket::Show { .. })
        | Command::Offer(Offer::List(_) | Offer::History(_) | Offer::Show { .. })
        | Command::Admin(Admin::Raft(Raft::Status) | Admin::Member(Member::List)) => {
            FlagSupport::WatchOnly
        }
        Command::Node(
            Node::Rm { .. } | Node::Drain(_) | Node::Deactivate { .. } | Node::Reactivate { .. },
        )
        | Command::Ticket(Ticket::Cancel { .. })
        | Command::Framework(Framework::Set(_) | Framework::Rm { .. })
        | Command::Offer(Offer::Rescind { .. })
        | Command::Task(Task::Kill(_))
        | Command::Quota(Quota::Set(_) | Quota::Apply { .. } | Quota::Rm { .. })
        | Command::Admin(
            Admin::Raft(Raft::Transfer { .. })
            | Admin::Member(Member::Add(_) | Member::Promote { .. } | Member::Rm { .. }),
        )
        | Command::Run(_)
        | Command::Submit(_) => FlagSupport::Change,
        Command::Batch(verb) => batch_flag_support(verb),
        Command::Context(Context::Set { .. } | Context::Use { .. } | Context::Rm { .. }) => {
            FlagSupport::Change
        }
        Command::Context(Context::List | Context::Show { .. })
        | Command::Config(Config::Default { .. } | Config::Show { .. } | Config::Validate { .. })
        | Command::Admin(Admin::Snapshot(Snapshot::Inspect { .. }))
        | Command::Quota(Quota::Simulate { .. })
        | Command::Node(Node::Topo(_))
        | Command::Task(Task::Logs(_))
        | Command::Logs(_)
        | Command::Agent(Agent::Check(_))
        | Command::Completion(_)
        | Command::Help(_)
        | Command::Version => FlagSupport::Other,
        Command::Dev(_)
        | Command::Demo(_)
        | Command::Admin(
            Admin::Snapshot(Snapshot::Save(_) | Snapshot::Restore(_)) | Admin::Debug(_),
        )
        | Command::Master(Master::Init(_) | Master::Start(_))
        | Command::Agent(Agent::Start(_))
        | Command::Service(_)
        | Command::Kube(_)
        | Command::Bench(_)
        | Command::Simulate(_)
        | Command::Node(Node::Capture { .. })
        | Command::Task(Task::Exec(_) | Task::Attach(_) | Task::PortForward(_) | Task::Cp(_))
        | Command::Man(_) => FlagSupport::NoDryRun,
    }
}

/// See [`flag_support`].
fn batch_flag_support(verb: &batch::Batch) -> FlagSupport {
    match verb {
        batch::Batch::List(_) | batch::Batch::History(_) | batch::Batch::Show(_) => {
            FlagSupport::CheckAndWatch
        }
        batch::Batch::Submit(_)
        | batch::Batch::Run(_)
        | batch::Batch::Cancel(_)
        | batch::Batch::Hold(_)
        | batch::Batch::Release(_)
        | batch::Batch::Requeue(_)
        | batch::Batch::Signal(_)
        | batch::Batch::Set(_) => FlagSupport::Change,
        batch::Batch::Session(batch::session::Session::List(_)) => FlagSupport::CheckAndWatch,
        batch::Batch::Session(_) => FlagSupport::Change,
        batch::Batch::Stats(_) => FlagSupport::WatchOnly,
        batch::Batch::Logs(_) | batch::Batch::Wait(_) | batch::Batch::Convert(_) => {
            FlagSupport::Other
        }
        batch::Batch::Start(_)
        | batch::Batch::Exec(_)
        | batch::Batch::Remote(_)
        | batch::Batch::Executor(_) => FlagSupport::NoDryRun,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guarded(line: &str) -> Result<(), String> {
        let cli = Cli::read(line.split_whitespace()).expect("a command line");
        guard(&cli).map_err(|error| error.message)
    }

    #[test]
    fn a_flag_that_would_be_ignored_is_refused() {
        for line in [
            "mete node list --check --watch",
            "mete ps --check",
            "mete node rm n1 --dry-run",
            "mete node list --dry-run",
            "mete events --watch",
            "mete node show n1 --local",
            "mete quota plan ml --weight 2 --check",
            "mete task list --local --watch=5",
        ] {
            assert_eq!(guarded(line), Ok(()), "{line}");
        }
        for (line, flag) in [
            ("mete quota set ml --check", "--check"),
            ("mete events --check", "--check"),
            ("mete quota plan ml --weight 2 --watch", "--watch"),
            ("mete context list --watch", "--watch"),
            ("mete dev --dry-run", "--dry-run"),
            ("mete node rm n1 --local", "--local"),
            ("mete offer list --local", "--local"),
            ("mete node list --local --watch", "--local"),
            ("mete master init --state-dir x --dry-run", "--dry-run"),
        ] {
            let refused = guarded(line).expect_err(line);
            assert!(refused.starts_with(flag), "{line}: {refused}");
        }
    }

    #[test]
    fn a_list_follows_its_stream_unless_seconds_are_named() {
        let repeated = |line: &str| {
            let cli = Cli::read(line.split_whitespace()).expect("a command line");
            is_repeated(&cli)
        };
        assert!(!repeated("mete node list"));
        assert!(!repeated("mete node list --watch"));
        assert!(repeated("mete node list --watch=5"));
        assert!(repeated("mete status --watch"));
        assert!(repeated("mete offer list --watch"));
        assert!(!repeated("mete events --watch"));
    }
}
