//! Arguments of the commands that connect to a running task: `exec`, `attach`, `port-forward` and
//! `cp`.

use clap::Args;

use crate::client::completions;
use crate::values::{self, PortPair};

/// Options shared by `task exec` and `batch exec`.
#[derive(Clone, Debug, Default, Args)]
pub struct ExecOptions {
    /// Pass stdin to the command
    #[arg(short = 'i', long)]
    pub stdin: bool,
    /// Allocate a terminal for the command; use -it for an interactive shell
    #[arg(short = 't', long)]
    pub tty: bool,
    /// The container, if the task has several
    #[arg(long, value_name = "NAME", value_parser = values::some_text)]
    pub container: Option<String>,
    /// Set an environment variable, overriding the task's; may be repeated
    #[arg(long = "env", value_name = "NAME=VALUE", value_parser = values::key_value)]
    pub environment: Vec<(String, String)>,
}

/// Help text shared by `task exec` and `batch exec`.
const EXEC_HELP: &str = "\
The command shares the task's environment and counts against its limits. It is stopped when the
task ends or when you disconnect.
Exit code: the command's own; 128 + n if signal n killed it; 127 if it was not found; 126 if it
could not be executed; 125 if mete failed or the task ended first.
With -o json, the command's output goes to stderr and the result goes to stdout.";

/// `task exec`.
#[derive(Clone, Debug, Args)]
#[command(after_help = EXEC_HELP)]
pub struct TaskExec {
    /// TASK, TASK#ATTEMPT, FRAMEWORK/TASK#ATTEMPT, or a unique prefix
    #[arg(value_name = "TASK")]
    pub task: String,
    /// The exec options.
    #[command(flatten)]
    pub beside: ExecOptions,
    /// The command and its arguments, after `--`
    #[arg(last = true, value_name = "CMD", required = true)]
    pub command: Vec<String>,
}

/// `batch exec`.
#[derive(Clone, Debug, Args)]
#[command(after_help = EXEC_HELP)]
pub struct BatchExec {
    /// Job ID or unique prefix; JOB/INDEX selects one element
    #[arg(value_name = "JOB[/INDEX]", add = completions::jobs())]
    pub job: String,
    /// The exec options.
    #[command(flatten)]
    pub beside: ExecOptions,
    /// The command and its arguments, after `--`
    #[arg(last = true, value_name = "CMD", required = true)]
    pub command: Vec<String>,
}

/// `task attach`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Shows new output only; `mete task logs` has the earlier output. Input is forwarded if the task was
started with stdin open. Detach with Ctrl-C, or with Ctrl-] if the task has a terminal; the task
keeps running. Exit code: the task's, if it ends while attached.")]
pub struct TaskAttach {
    /// TASK, TASK#ATTEMPT, FRAMEWORK/TASK#ATTEMPT, or a unique prefix
    #[arg(value_name = "TASK")]
    pub task: String,
    /// Forward stdin even if it is not a terminal; end of file closes the task's input
    #[arg(short = 'i', long)]
    pub stdin: bool,
    /// The container, if the task has several
    #[arg(long, value_name = "NAME", value_parser = values::some_text)]
    pub container: Option<String>,
}

/// `task port-forward`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "Prints the local addresses, then listens on 127.0.0.1 until Ctrl-C.")]
pub struct TaskForward {
    /// TASK, TASK#ATTEMPT, FRAMEWORK/TASK#ATTEMPT, or a unique prefix
    #[arg(value_name = "TASK")]
    pub task: String,
    /// Local port and task port; local port 0 picks a free port
    #[arg(value_name = "[LOCAL:]REMOTE", required = true, value_parser = values::port_pair)]
    pub ports: Vec<PortPair>,
}

/// `task cp`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Copies files and directories with their modes, times and links. The task must have `tar`.
If the destination is an existing directory, the source is copied into it. - is a tar archive on
stdin or stdout. Start a local path with ./ or / if it contains a colon.")]
pub struct TaskCopy {
    /// Source
    #[arg(value_name = "[TASK:]PATH", value_hint = clap::ValueHint::AnyPath)]
    pub from: String,
    /// Destination
    #[arg(value_name = "[TASK:]PATH", value_hint = clap::ValueHint::AnyPath)]
    pub to: String,
    /// The container, if the task has several
    #[arg(long, value_name = "NAME", value_parser = values::some_text)]
    pub container: Option<String>,
}
