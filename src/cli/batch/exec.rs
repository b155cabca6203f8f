//! `mete batch exec`: runs a command inside a running element of a job.

use clap::Args;
use mete_broker::admin::find::abbreviates;
use mete_cli::client::completions;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::jobs::{self, label, source};
use mete_cli::logs::{Source, refresh_source};
use mete_model::Code;
use mete_proto::batch::v1::{Element, JobRow, JobSpec, JobState};

use crate::cli::sessions;
use crate::cli::sessions::exec::{EXEC_HELP, ExecOptions};

/// Maximum number of elements listed in an error.
const MAX_LISTED_ELEMENTS: usize = 8;

/// `batch exec`.
#[derive(Clone, Debug, Args)]
#[command(after_help = EXEC_HELP)]
pub struct BatchExec {
    /// Job ID or unique prefix; JOB/INDEX selects one element
    #[arg(value_name = "JOB[/INDEX]", add = completions::jobs())]
    pub job: String,
    /// The exec options.
    #[command(flatten)]
    pub options: ExecOptions,
    /// The command and its arguments, after `--`
    #[arg(last = true, value_name = "CMD", required = true)]
    pub command: Vec<String>,
}

/// Runs the command and returns its exit code.
///
/// # Errors
/// Exit code 125 if mete could not start the command.
pub async fn exec(client: &Client, flags: BatchExec) -> Outcome<u8> {
    let target = find_running(client, &flags.job).await;
    let mut target = target.map_err(CliError::with_mete_exit_code)?;
    // The job's record has the agent's address at the time of the launch.
    refresh_source(&client.cluster, &mut target).await;
    sessions::exec::exec(client, &target, flags.options, flags.command).await
}

async fn find_running(client: &Client, job: &str) -> Outcome<Source> {
    let (row, _, elements) = get_own(client, job).await?;
    source(
        &row,
        only_running(&row, &elements, "mete batch exec")?,
        false,
    )
}

/// Reads a job in which the caller may run commands.
pub(super) async fn get_own(
    client: &Client,
    job: &str,
) -> Outcome<(JobRow, JobSpec, Vec<Element>)> {
    let (row, spec, elements) = jobs::get(client, job).await?;
    let given = job.split_once('/').map_or(job, |(name, _)| name);
    if given != spec.name && row.job.starts_with(given) && !abbreviates(given, &row.job) {
        let message = format!(
            "no job is named '{given}'; if you mean {}, give its full id",
            row.job
        );
        return Err(CliError::new(Code::Ambiguous, message));
    }
    jobs::require_owner(&row, "run commands in it")?;
    if !row.in_session.is_empty() {
        let error = CliError::new(Code::Unsupported, format!("{job} runs inside executors"));
        return Err(error.next(
            format!("mete batch exec {} -- …", row.in_session),
            "run the command in one of the executors",
        ));
    }
    Ok((row, spec, elements))
}

/// The one element that runs. Several are an error, which suggests `command` for the first.
pub(super) fn only_running<'a>(
    row: &JobRow,
    elements: &'a [Element],
    command: &str,
) -> Outcome<&'a Element> {
    let running: Vec<&Element> = elements.iter().filter(is_running).collect();
    let several = match running.as_slice() {
        [] => return Err(not_running_error(row)),
        [only] => return Ok(only),
        several => several.len(),
    };
    let message = format!("{several} elements of {} are running; choose one", row.job);
    let named = running.iter().take(MAX_LISTED_ELEMENTS);
    let named: Vec<String> = named.map(|element| label(row, element)).collect();
    let more = if several > named.len() { ", …" } else { "" };
    let mut error = CliError::new(Code::Ambiguous, message).detail(named.join(", ") + more);
    if let Some(first) = named.first() {
        let command = format!("{command} {first} -- …");
        error = error.next(command, "run the command in the first one");
    }
    Err(error)
}

pub(super) fn is_running(element: &&Element) -> bool {
    element.state() == JobState::Running && element.run.is_some()
}

fn not_running_error(row: &JobRow) -> CliError {
    let message = format!(
        "{} is {}: none of its elements is running",
        row.job,
        jobs::state_name(row.state())
    );
    if row.ended_ms != 0 {
        return CliError::new(Code::AlreadyTerminal, message)
            .next(format!("mete logs {}", row.job), "read its output");
    }
    CliError::new(Code::NotReady, message).next(
        format!("mete batch wait {} --for running", row.job),
        "wait for it to start",
    )
}
