//! Arguments of the commands that connect to a running task: `exec`, `attach`, `port-forward` and
//! `cp`.

use clap::Args;

use super::values::{self, PortPair};
use crate::cli::support::names;

/// Options shared by `task exec` and `batch exec`.
#[derive(Clone, Debug, Default, Args)]
pub struct Beside {
    /// Send what is read here to the command
    #[arg(short = 'i', long)]
    pub stdin: bool,
    /// Give the command a terminal; with -i, this one
    #[arg(short = 't', long)]
    pub tty: bool,
    /// A container of a task that is several
    #[arg(long, value_name = "NAME", value_parser = values::some_text)]
    pub container: Option<String>,
    /// A variable of the command's environment, over the task's own; may be repeated
    #[arg(long = "env", value_name = "NAME=VALUE", value_parser = values::key_value)]
    pub environment: Vec<(String, String)>,
}

/// Help text shared by `task exec` and `batch exec`.
const EXEC_HELP: &str = "\
The command sees what the task sees, and what it uses counts in the task's limits. It ends with the
task at the latest, and when this call ends.
Exit code: the command's own; 128 + n if signal n ended it; 127 if it was not found, 126 if it could
not be executed, 125 if mete failed or the task ended first. With -o json the output of the command
goes to stderr, and how it ended to stdout.
";

/// `task exec`.
#[derive(Clone, Debug, Args)]
#[command(after_help = format!("{EXEC_HELP}
  mete task exec web-1 -- ps aux
  mete task exec web-1 -it -- bash
  mete task exec web-1 -i -- sh -c 'cat > /tmp/input' < input"))]
pub struct TaskExec {
    /// TASK, TASK#ATTEMPT, FRAMEWORK/TASK#ATTEMPT, or a unique prefix
    #[arg(value_name = "TASK")]
    pub task: String,
    /// The exec options.
    #[command(flatten)]
    pub beside: Beside,
    /// The command, after `--`, as it is
    #[arg(last = true, value_name = "CMD", required = true)]
    pub command: Vec<String>,
}

/// `batch exec`.
#[derive(Clone, Debug, Args)]
#[command(after_help = format!("{EXEC_HELP}
  mete batch exec train-41/0 -- nvidia-smi
  mete batch wait train-41 --for running && mete batch exec train-41 -it -- bash"))]
pub struct BatchExec {
    /// The job, by its id or a unique prefix; JOB/INDEX for one element
    #[arg(value_name = "JOB[/INDEX]", add = names::jobs())]
    pub job: String,
    /// The exec options.
    #[command(flatten)]
    pub beside: Beside,
    /// The command, after `--`, as it is
    #[arg(last = true, value_name = "CMD", required = true)]
    pub command: Vec<String>,
}

/// `task attach`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Shows what the task writes from now on; what it wrote before is in `mete task logs`. What is typed
goes to a task that was started with an open input. Leaving ends nothing: Ctrl-C, or Ctrl-] where
the task has a terminal, which gets every other key. Exit code: the task's, if it ends meanwhile.")]
pub struct TaskAttach {
    /// TASK, TASK#ATTEMPT, FRAMEWORK/TASK#ATTEMPT, or a unique prefix
    #[arg(value_name = "TASK")]
    pub task: String,
    /// Send what is read here, though it is no terminal; its end is the end of the task's input
    #[arg(short = 'i', long)]
    pub stdin: bool,
    /// A container of a task that is several
    #[arg(long, value_name = "NAME", value_parser = values::some_text)]
    pub container: Option<String>,
}

/// `task port-forward`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Listens on this machine's loopback address until Ctrl-C. Says first where.

  mete task port-forward web-1 8080            the same port here
  mete task port-forward web-1 9000:8080 0:22  port 9000 here, and any free one")]
pub struct TaskForward {
    /// TASK, TASK#ATTEMPT, FRAMEWORK/TASK#ATTEMPT, or a unique prefix
    #[arg(value_name = "TASK")]
    pub task: String,
    /// Port here and port of the task
    #[arg(value_name = "[LOCAL:]REMOTE", required = true, value_parser = values::port_pair)]
    pub ports: Vec<PortPair>,
}

/// `task cp`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Copies files and directories with modes, times and links, through `tar` in the task. Into a
directory that is there, else under the new name. - is a tar archive on stdin or stdout. A path with
a colon that is meant here begins with ./ or /.

  mete task cp web-1:/var/log/app ./logs
  mete task cp model.bin web-1:/tmp/
  mete task cp web-1:/data - | tar t")]
pub struct TaskCopy {
    /// From where
    #[arg(value_name = "[TASK:]PATH", value_hint = clap::ValueHint::AnyPath)]
    pub from: String,
    /// Where to
    #[arg(value_name = "[TASK:]PATH", value_hint = clap::ValueHint::AnyPath)]
    pub to: String,
    /// A container of a task that is several
    #[arg(long, value_name = "NAME", value_parser = values::some_text)]
    pub container: Option<String>,
}
