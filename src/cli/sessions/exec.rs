//! `mete task exec` and `mete batch exec`: run an additional command in a running task.

use clap::Args;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome, exit};
use mete_cli::logs::Source;
use mete_cli::output::{View, view};
use mete_cli::sessions::relay::{RelayOptions, SessionEnd, code, relay};
use mete_cli::sessions::{open, terminal};
use mete_common::shell::quote;
use mete_model::cause::ErrorCause;
use mete_model::{Code, Exit};
use mete_sdk::node::Exec;

use crate::cli::batch::exit_code::not_executed;
use crate::values;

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
pub const EXEC_HELP: &str = "\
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
    pub options: ExecOptions,
    /// The command and its arguments, after `--`
    #[arg(last = true, value_name = "CMD", required = true)]
    pub command: Vec<String>,
}

/// Runs a command in a task and returns its exit code.
///
/// # Errors
/// Exit 125 if mete failed or the task ended first, 126 or 127 if the command could not be
/// executed.
pub async fn exec(
    client: &Client,
    source: &Source,
    flags: ExecOptions,
    command: Vec<String>,
) -> Outcome<u8> {
    let environment = values::once(flags.environment);
    let mut environment = environment.map_err(|fault| CliError::flag("--env", fault))?;
    if flags.tty
        && let Ok(term) = std::env::var("TERM")
    {
        environment.entry("TERM".to_owned()).or_insert(term);
    }
    let request = Exec {
        container: flags.container.unwrap_or_default(),
        command: command.clone(),
        environment,
        stdin: flags.stdin,
        terminal: flags.tty.then(terminal::size),
    };
    let opened = open(client, source, |agent| {
        let request = request.clone();
        async move { agent.exec(&source.framework_id, &source.run, request).await }
    });
    let session = opened.await.map_err(with_exit_code)?;
    let is_machine = client.style.format.is_machine();
    let options = RelayOptions {
        input: flags.stdin,
        raw: flags.tty && flags.stdin,
        may_leave: false,
        to_stderr: is_machine,
    };
    let end = relay(source, session, options).await;
    match end.map_err(CliError::with_mete_exit_code)? {
        SessionEnd::Ended(Some(exit)) => {
            if is_machine {
                CommandEndView::new(exit, &source.label, command).print(&client.style, None, "")?;
            }
            Ok(code(exit))
        }
        SessionEnd::Ended(None) => {
            let message = format!("{} ended, which stopped the command", source.label);
            let error = CliError::new(Code::AlreadyTerminal, message).exit(exit::METE_FAILED);
            Err(error.next(
                format!("mete task show {}", quote(&source.label)),
                "see how it ended",
            ))
        }
        SessionEnd::Left => Ok(0),
        SessionEnd::Signal(number) => Ok(code(Exit::Signal(number))),
    }
}

fn with_exit_code(error: CliError) -> CliError {
    if !error.is(Code::ExecFailed) {
        return error.with_mete_exit_code();
    }
    if let Some(ErrorCause::Exec(failure)) = error.cause {
        error.exit(not_executed(Some(failure)))
    } else {
        error.exit(not_executed(None))
    }
}

view! {
    struct CommandEndView(exit: Exit, task: &str, command: Vec<String>) as "CommandEnd"
    where signal = if let Exit::Signal(signal) = exit { Some(signal) } else { None };
    {
        name: String = task.to_owned(),
        command: Vec<String> = command,
        exit_code: u8 = code(exit),
        exit_by: &'static str = if signal.is_some() { "METE" } else { "COMMAND" },
        exit_signal: Option<u8> = signal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_code_ignores_wording() {
        for (cause, expected) in [
            ("COMMAND_NOT_FOUND", 127),
            ("COMMAND_NOT_EXECUTABLE", 126),
            ("COMMAND_SETUP", 125),
        ] {
            let mut reason = mete_sdk::Reason::new(Code::ExecFailed, "reworded");
            reason.facts.insert("cause".to_owned(), cause.to_owned());
            let error = mete_sdk::Error::Refused(reason);
            assert_eq!(with_exit_code(error.into()).exit, expected);
        }
    }
}
