//! `mete task attach`: connects to a task's own stdin and output. `mete run -i` and `-t` use it
//! too.

use clap::Args;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::logs::Source;
use mete_cli::output::note;
use mete_cli::sessions::relay::{RelayOptions, SessionEnd, code, feed, relay};
use mete_cli::sessions::{open, terminal};
use mete_common::shell::quote;
use mete_model::{Code, Exit};
use mete_sdk::node::Session;

use crate::values;

/// SIGINT.
const INTERRUPT: u8 = 2;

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

/// How an attachment ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttachEnd {
    /// The task ended, with its exit status if known.
    Ended(Option<Exit>),
    /// The user detached; exit with this code.
    Left(u8),
}

/// Attaches until the task ends or the caller leaves it.
///
/// # Errors
/// The refusal, or the connection broke.
pub async fn attach(client: &Client, source: &Source, flags: &TaskAttach) -> Outcome<u8> {
    let label = &source.label;
    let container = flags.container.as_deref().unwrap_or_default();
    match converse(client, source, container, flags.stdin).await? {
        AttachEnd::Ended(Some(exit)) => {
            let how = match exit {
                Exit::Code(code) => format!("exit {code}"),
                Exit::Signal(signal) => format!("signal {signal}"),
            };
            note(&format!("-- {label} has ended, {how} --"));
            Ok(code(exit))
        }
        AttachEnd::Ended(None) => {
            let message = format!(
                "lost the connection to {label}: it has ended, or its runtime is unavailable"
            );
            Err(CliError::new(Code::ExitUnknown, message).next(
                format!("mete task show {}", quote(&label)),
                "check its state",
            ))
        }
        AttachEnd::Left(code) => Ok(code),
    }
}

async fn session(client: &Client, source: &Source, container: &str) -> Outcome<Session> {
    open(client, source, |agent| async move {
        agent
            .attach(&source.framework_id, &source.run, container)
            .await
    })
    .await
}

/// Attaches and returns how the attachment ended. With `stdin`, input is forwarded even if it is
/// not a terminal.
///
/// # Errors
/// As [`attach`].
pub async fn converse(
    client: &Client,
    source: &Source,
    container: &str,
    stdin: bool,
) -> Outcome<AttachEnd> {
    let session = session(client, source, container).await?;
    let label = &source.label;
    if stdin && !session.takes_input {
        let message = format!("{label} accepts no input: it was started without stdin");
        return Err(CliError::new(Code::Unsupported, message).next(
            format!("mete task exec {} -i -- …", quote(&label)),
            "run another command in the task",
        ));
    }
    let raw = session.is_terminal && session.takes_input && terminal::is_typed();
    if raw {
        // Make the task redraw at this terminal's size.
        let _closed = session.input.resize(terminal::size()).await;
    }
    let key = if raw { "Ctrl-]" } else { "Ctrl-C" };
    note(&format!("-- attached to {label}; {key} to detach --"));
    let options = RelayOptions {
        input: session.takes_input && (stdin || terminal::is_typed()),
        raw,
        may_leave: raw,
        to_stderr: false,
    };
    let left = || {
        note(&format!("-- detached; {label} keeps running --"));
        note(&format!("  reattach: mete task attach {}", quote(&label)));
    };
    Ok(match relay(source, session, options).await? {
        SessionEnd::Ended(exit) => AttachEnd::Ended(exit),
        SessionEnd::Left => {
            left();
            AttachEnd::Left(0)
        }
        SessionEnd::Signal(number) => {
            if number == INTERRUPT {
                left();
            }
            AttachEnd::Left(code(Exit::Signal(number)))
        }
    })
}

/// Forwards stdin only. The caller reads the output from the log.
pub async fn send_input(client: &Client, source: &Source) -> Outcome {
    let session = session(client, source, "").await?;
    let mut output = session.output;
    let feeding = feed(Some(terminal::input()), session.input, false);
    tokio::select! {
        () = feeding => {}
        // Discard the output, or the agent would block on it.
        () = async { while let Ok(Some(_)) = output.next().await {} } => {}
    }
    Ok(())
}
