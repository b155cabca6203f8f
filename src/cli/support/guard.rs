//! Which global flags apply to which command.
//!
//! Global flags may precede the subcommand, so clap parses all of them for every command. One table
//! decides which of them a command's help shows, and where `--check`, `--watch`, `--local` and
//! `--dry-run` are refused. The other flags are harmless and accepted everywhere.

use mete_cli::error::{CliError, Outcome};
use mete_cli::output::Format;
use mete_model::Code;

use crate::cli::node::Command as Node;
use crate::cli::{Cli, Command};

/// A bit set of the constants below.
type FlagSet = u16;

const MASTER: FlagSet = 1;
const CONTEXT: FlagSet = 1 << 1;
const TIMEOUT: FlagSet = 1 << 2;
const OUTPUT: FlagSet = 1 << 3;
const ROWS: FlagSet = 1 << 4;
const LOCAL: FlagSet = 1 << 5;
const WATCH: FlagSet = 1 << 6;
const CHECK: FlagSet = 1 << 7;
const PROGRESS: FlagSet = 1 << 8;
const YES: FlagSet = 1 << 9;
const DRY_RUN: FlagSet = 1 << 10;
/// The command changes nothing, so it accepts `--dry-run` without showing it.
const READ_ONLY: FlagSet = 1 << 11;

const CLIENT: FlagSet = MASTER | CONTEXT | TIMEOUT;
const QUERY: FlagSet = CLIENT | OUTPUT | READ_ONLY;
const CHANGE: FlagSet = CLIENT | OUTPUT | DRY_RUN;

/// Commands by the flags that apply to them. `--verbose` and `--color` apply to all.
#[rustfmt::skip]
const COMMANDS: &[(FlagSet, &[&str])] = &[
    (QUERY | WATCH | CHECK | LOCAL | ROWS, &[
        "node list", "framework list", "task list", "quota tree",
    ]),
    (QUERY | WATCH | CHECK | LOCAL, &[
        "status", "node show", "framework show", "task show", "quota show",
    ]),
    (QUERY | WATCH | CHECK | ROWS, &[
        "ps", "show", "batch list", "batch history", "batch show", "batch session list",
        "admin upgrade check", "node gpus",
    ]),
    (QUERY | WATCH | CHECK, &["why", "node fit", "agent show"]),
    (QUERY | WATCH | LOCAL | ROWS, &["events"]),
    (QUERY | WATCH | ROWS, &[
        "offer list", "offer history", "ticket list", "quota history",
        "admin raft status", "admin member list", "usage report", "policy history", "policy queue", "calendar list",
        "policy budgets",
    ]),
    (QUERY | WATCH, &[
        "top", "node topo", "offer show", "ticket show", "quota export", "batch stats",
        "policy show", "policy shares", "policy export",
    ]),
    (QUERY | CHECK, &["quota plan", "policy plan"]),
    (QUERY | PROGRESS, &["logs", "batch logs", "task logs", "replay"]),
    (QUERY | PROGRESS | ROWS, &["wait", "batch wait", "admin upgrade wait"]),
    (QUERY | ROWS, &["config show", "access list", "access members", "token list"]),
    (QUERY, &["access whoami"]),
    (CLIENT | OUTPUT, &["access export", "token create"]),
    (CHANGE, &[
        "batch hold", "batch release", "batch signal", "batch saved", "batch set", "batch session start",
        "node deactivate", "node reactivate", "rebalance", "framework set", "offer rescind",
        "ticket cancel", "quota set", "admin raft transfer",
        "admin member promote", "access grant", "access revoke", "token rm", "admin prepare-secure",
    ]),
    (CHANGE | YES, &[
        "cancel", "requeue",
        "batch cancel", "batch requeue", "batch session stop", "node rm", "framework rm",
        "task kill", "quota apply", "quota rm", "admin member rm", "access rm", "usage retention",
        "access rotate-ca", "admin member add",
        "admin clock sync", "policy apply", "policy add", "policy remove", "policy set", "policy unset",
        "calendar book", "calendar maintain", "calendar set", "calendar rm",
    ]),
    (CHANGE | PROGRESS, &["run", "submit", "batch run", "batch submit", "node drain"]),
    (CLIENT | OUTPUT | PROGRESS | LOCAL, &["admin snapshot save"]),
    (CLIENT | OUTPUT | PROGRESS, &["admin debug bundle", "node check"]),
    (CLIENT | OUTPUT, &["batch exec", "task exec", "task attach", "task port-forward", "task cp"]),
    (CLIENT, &["batch remote", "batch executor", "ssh", "slurm", "ui"]),
    (MASTER | CONTEXT | OUTPUT | ROWS | READ_ONLY, &["agent check"]),
    (MASTER | CONTEXT, &["agent start", "agent clear-gpu", "agent adopt", "batch start", "service start", "kube start"]),
    (MASTER | OUTPUT | DRY_RUN, &["context set"]),
    (OUTPUT | DRY_RUN, &["context use", "context rm", "admin history copy"]),
    (OUTPUT | DRY_RUN | YES, &["admin history prune"]),
    (OUTPUT | ROWS | READ_ONLY, &["context list", "quota simulate", "help"]),
    (OUTPUT | READ_ONLY, &[
        "admin snapshot inspect", "context show", "config validate", "version",
        "policy import",
    ]),
    (CLIENT | OUTPUT | ROWS, &["kube check"]),
    (MASTER | CONTEXT | OUTPUT, &["kube manifests"]),
    (OUTPUT, &["node capture", "admin snapshot restore", "master secure"]),
    (OUTPUT | YES, &["master init", "join"]),
    (OUTPUT | PROGRESS | ROWS, &["framework test"]),
    (OUTPUT | PROGRESS, &["bench", "simulate"]),
    (READ_ONLY, &["config default", "completion"]),
    (0, &["dev", "demo", "master start", "login start", "kube pause", "man", "slurm link"]),
];

/// Looks up a command such as `node list`. Slurm's commands share one entry.
fn flags_of(path: &str) -> Option<FlagSet> {
    let path = if path.starts_with("slurm ") && path != "slurm link" {
        "slurm"
    } else {
        path
    };
    let row = COMMANDS.iter().find(|(_, paths)| paths.contains(&path));
    row.map(|(flags, _)| *flags)
}

fn has_any(path: &str, wanted: FlagSet) -> bool {
    flags_of(path).is_some_and(|flags| flags & wanted != 0)
}

/// Returns false for a global flag, named without dashes, that has no effect on the command.
#[must_use]
pub fn applies(flag: &str, path: &str) -> bool {
    let wanted = match flag {
        "master" => MASTER,
        "context" => CONTEXT,
        "timeout" => TIMEOUT,
        "output" | "quiet" | "fields" => OUTPUT,
        "filter" | "sort" => ROWS,
        "local" => LOCAL,
        "watch" => WATCH,
        "check" => CHECK,
        "progress" => PROGRESS,
        "yes" => YES,
        "dry-run" => DRY_RUN,
        _ => return true,
    };
    has_any(path, wanted)
}

/// Hides the global flags that do not apply, in a built command and its subcommands. `parent` is
/// empty or ends with a space.
#[must_use]
pub fn hide_unused(command: clap::Command, parent: &str) -> clap::Command {
    let path = format!("{parent}{}", command.get_name());
    command
        .mut_args(|arg| {
            let is_unused = arg.get_long().is_some_and(|flag| !applies(flag, &path));
            if is_unused && arg.is_global_set() {
                arg.hide(true)
            } else {
                arg
            }
        })
        .mut_subcommands(|child| hide_unused(child, &format!("{path} ")))
}

/// Refuses a flag that would be misleading to ignore.
///
/// # Errors
/// `USAGE`.
pub fn guard(cli: &Cli) -> Outcome {
    let globals = &cli.globals;
    let lacks = |flags| !has_any(&cli.path, flags);
    // A cluster node can change; a captured machine cannot.
    let is_static = matches!(&cli.command, Command::Node(Node::Topo(it)) if it.node.is_none())
        || matches!(&cli.command, Command::Node(Node::Fit(fit)) if fit.source.node.is_none());
    let is_stream = globals.watch.is_some() || cli.path == "events";
    let (flag, why) = if globals.check && lacks(CHECK) {
        ("--check", "this command has no state to check")
    } else if globals.watch.is_some() && (is_static || lacks(WATCH)) {
        ("--watch", "this command has no output to refresh")
    } else if globals.local && lacks(LOCAL) {
        (
            "--local",
            "this command cannot use a single master's local state",
        )
    } else if globals.local && globals.watch.is_some() && !is_repeated(cli) {
        (
            "--local",
            "a streaming watch needs the leader; use --watch=5 to poll instead",
        )
    } else if globals.output == Some(Format::Csv) && (is_stream || lacks(ROWS)) {
        ("-o csv", "the output is not a single list; use -o json")
    } else if globals.dry_run && lacks(DRY_RUN | READ_ONLY) {
        ("--dry-run", "this command has no dry-run mode")
    } else {
        return Ok(());
    };
    let message = format!("{flag} does nothing here: {why}");
    Err(CliError::new(Code::Usage, message))
}

/// Returns whether `--watch` polls by rerunning the command, instead of following a stream.
#[must_use]
pub fn is_repeated(cli: &Cli) -> bool {
    cli.globals
        .watch
        .is_some_and(|interval| match cli.path.as_str() {
            "events" | "top" => false,
            "node list" | "framework list" | "task list" | "quota tree" => interval.0 > 0,
            _ => true,
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guarded(line: &str) -> Result<(), String> {
        let cli = Cli::read(line.split_whitespace()).expect("a command line");
        guard(&cli).map_err(|error| error.message)
    }

    #[test]
    fn every_command_is_in_the_table() {
        let root = Cli::documented();
        let mut commands = vec![&root];
        while let Some(command) = commands.pop() {
            let name = command.get_bin_name().expect("a built command");
            let is_listed = flags_of(name.trim_start_matches("mete ")).is_some();
            assert!(is_listed || command.has_subcommands(), "{name}");
            commands.extend(command.get_subcommands());
        }
    }

    #[test]
    fn help_hides_unused_flags() {
        for (line, shown, hidden) in [
            ("mete node list -h", "--watch", "--dry-run"),
            ("mete node rm --help", "--dry-run", "--watch"),
            ("mete dev -h", "--verbose", "--output"),
        ] {
            let help = Cli::read(line.split_whitespace()).expect_err("help");
            let help = help.to_string();
            assert!(help.contains(shown) && !help.contains(hidden), "{help}");
            assert!(help.contains("Example"), "{help}");
        }
    }

    #[test]
    fn rejects_ignored_flags() {
        for line in [
            "mete node list --check --watch",
            "mete ps --check",
            "mete --dry-run -o json node rm n1",
            "mete node topo n1 --watch",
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
            ("mete --dry-run task exec t -- true", "--dry-run"),
            ("mete node topo --watch", "--watch"),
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
    fn watch_interval_selects_polling() {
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
