//! Rejects global flags, such as `--watch` and `--dry-run`, on commands that would ignore them.

use mete_model::Code;

use super::error::{CliError, Outcome};
use crate::args::daemon::{Agent, Master};
use crate::args::node::Node;
use crate::args::objects::{
    Admin, Config, Context, Framework, Member, Offer, Quota, Raft, Snapshot, Task, Ticket,
};
use crate::args::{Cli, Command, batch};

/// Classifies a command by the global flags that it supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Nature {
    /// Shows cluster state; supports `--check` and `--watch`.
    Judged,
    /// Computes a result once; supports `--check`.
    Weighed,
    /// Shows cluster state; supports `--watch`.
    Shown,
    /// Changes something; supports `--dry-run`.
    Change,
    /// Changes nothing, and supports neither `--check` nor `--watch`.
    Other,
    /// Has effects that cannot be previewed; rejects `--dry-run` too.
    Work,
}

/// Refuses a flag that would have been ignored.
///
/// # Errors
/// `USAGE`.
pub fn guard(cli: &Cli) -> Outcome {
    let nature = nature(&cli.command);
    let refuse = |flag: &str, what: &str| {
        let sentence = format!("{flag} does nothing here: {what}");
        Err(CliError::new(Code::Usage, sentence))
    };
    let globals = &cli.globals;
    if globals.check && !matches!(nature, Nature::Judged | Nature::Weighed) {
        return refuse("--check", "this command has no state to check");
    }
    if globals.watch.is_some() && !matches!(nature, Nature::Judged | Nature::Shown) {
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
    if globals.dry_run && nature == Nature::Work {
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

fn nature(command: &Command) -> Nature {
    match command {
        Command::Status | Command::Why(_) | Command::Ps(_) => Nature::Judged,
        Command::Events(_) | Command::Top(_) => Nature::Shown,
        Command::Node(Node::List(_) | Node::Show { .. })
        | Command::Framework(Framework::List | Framework::Show { .. })
        | Command::Task(Task::List(_) | Task::Show { .. })
        | Command::Quota(Quota::Tree { .. } | Quota::Show { .. })
        | Command::Admin(Admin::Upgrade(_))
        | Command::Agent(Agent::Show(_)) => Nature::Judged,
        // A cluster node can change; a captured machine cannot.
        Command::Node(Node::Topo(look)) if look.node.is_some() => Nature::Shown,
        Command::Node(Node::Fit(flags)) if flags.look.node.is_some() => Nature::Judged,
        Command::Quota(Quota::Plan(_)) | Command::Node(Node::Fit(_)) => Nature::Weighed,
        Command::Quota(Quota::History(_) | Quota::Export)
        | Command::Ticket(Ticket::List { .. } | Ticket::Show { .. })
        | Command::Offer(Offer::List(_) | Offer::History(_) | Offer::Show { .. })
        | Command::Admin(Admin::Raft(Raft::Status) | Admin::Member(Member::List)) => Nature::Shown,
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
        | Command::Submit(_) => Nature::Change,
        Command::Batch(verb) => nature_of_batch(verb),
        Command::Context(Context::Set { .. } | Context::Use { .. } | Context::Rm { .. }) => {
            Nature::Change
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
        | Command::Version => Nature::Other,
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
        | Command::Man(_) => Nature::Work,
    }
}

/// See [`nature`].
fn nature_of_batch(verb: &batch::Batch) -> Nature {
    match verb {
        batch::Batch::List(_) | batch::Batch::History(_) | batch::Batch::Show(_) => Nature::Judged,
        batch::Batch::Submit(_)
        | batch::Batch::Run(_)
        | batch::Batch::Cancel(_)
        | batch::Batch::Hold(_)
        | batch::Batch::Release(_)
        | batch::Batch::Requeue(_)
        | batch::Batch::Signal(_)
        | batch::Batch::Set(_) => Nature::Change,
        batch::Batch::Session(batch::Session::List(_)) => Nature::Judged,
        batch::Batch::Session(_) => Nature::Change,
        batch::Batch::Stats(_) => Nature::Shown,
        batch::Batch::Logs(_) | batch::Batch::Wait(_) | batch::Batch::Convert(_) => Nature::Other,
        batch::Batch::Start(_)
        | batch::Batch::Exec(_)
        | batch::Batch::Remote(_)
        | batch::Batch::Executor(_) => Nature::Work,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guarded(line: &str) -> Result<(), String> {
        let cli = Cli::read(line.split_whitespace()).expect("a command line");
        guard(&cli).map_err(|error| error.sentence)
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
