//! `mete batch session`: starts, lists and stops sessions (pools of long-lived executors). Also
//! reads the task file of `submit --session` and prints the tasks' answers.

use std::io::Read;
use std::path::Path;
use std::time::Duration;

use clap::{Args, Subcommand};
use mete_cli::client::completions;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::jobs;
use mete_cli::output::{note, out};
use mete_jobs::submit::flags::{JobFlags, Needs};
use mete_jobs::submit::{job, rules};
use mete_model::{Code, Span};
use mete_proto::batch::v1::{Answer, AnswersRequest, JobRow, JobSpec, Session as Settings};
use serde::de::IgnoredAny;

use super::list::{self, List};
use super::logs::Logs;
use super::{alter, cancel, exit_code, job_spec, submit};
use crate::values;

/// How often `-f` polls for new answers.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum size of a task file. One more byte is read, so that the framework detects an excess.
const MAX_TASK_FILE_BYTES: u64 = 16 << 20;

/// `session …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Session {
    /// Start a session; executors start when tasks arrive
    Start(Box<StartSession>),
    /// List sessions and their executor counts
    #[command(after_help = "Example:\n  mete batch session list --all")]
    List(List),
    /// Stop sessions and cancel their pending tasks
    Stop(StopSession),
}

/// `session start`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
The program initializes, prints {\"ready\":true}, and then reads one task per line from stdin:
  {\"task\":\"price-7/12\",\"attempt\":1,\"input\":…}
It answers each with one line: {\"ok\":true,\"output\":…} or {\"ok\":false,\"error\":\"…\"}.
Its stderr goes to the log. It must exit when stdin is closed.

Example:
  mete batch session start price --max 8 -- python3 price.py
  mete batch submit --session price trades.jsonl
  mete batch logs price-2")]
#[command(mut_args = completions::with_roles)]
pub struct StartSession {
    /// Name of the session
    #[arg(value_name = "NAME", value_parser = values::some_text)]
    pub name: String,
    /// Minimum number of executors, kept running even when no task is pending
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub min: u32,
    /// Maximum number of executors
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = values::some)]
    pub max: u32,
    /// Stop executors above --min after they have been idle this long [default: 1m]
    #[arg(long, value_name = "SPAN", value_parser = values::some_time)]
    pub idle: Option<Span>,
    /// Restart the program after this many tasks
    #[arg(long, value_name = "N", value_parser = values::some)]
    pub recycle: Option<u32>,
    /// Time limit of each task
    #[arg(long, value_name = "SPAN", value_parser = values::some_time)]
    pub task_timeout: Option<Span>,
    /// Stop the session when a task fails and has no retries left
    #[arg(long)]
    pub abort_on_failure: bool,
    /// The resources of each executor.
    #[command(flatten, next_help_heading = "Each executor")]
    pub needs: Needs,
    /// The program and its arguments, after `--`
    #[arg(last = true, value_name = "CMD", required = true)]
    pub command: Vec<String>,
}

/// `session stop`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "Example:\n  mete batch session stop price-1 --drain")]
pub struct StopSession {
    /// The sessions to stop
    #[arg(value_name = "SESSION", required = true, add = completions::jobs())]
    pub sessions: Vec<String>,
    /// Reject new jobs, but finish the pending tasks before stopping
    #[arg(long)]
    pub drain: bool,
}

/// Dispatches a `session` subcommand.
pub async fn run(client: &Client, command: Session) -> Outcome<u8> {
    match command {
        Session::Start(flags) => start(client, *flags).await?,
        Session::List(flags) => list::list(client, flags, |job| job.is_session).await?,
        Session::Stop(flags) if flags.drain => alter::close(client, &flags.sessions).await?,
        Session::Stop(flags) => cancel::cancel(client, flags.sessions, None).await?,
    }
    Ok(0)
}

async fn start(client: &Client, flags: StartSession) -> Outcome {
    let spec = spec(client, flags).await?;
    let answer = submit::send(client, spec, Vec::new()).await?;
    let name = &answer.job;
    if client.globals.dry_run {
        note("the session would be started");
        return Ok(());
    }
    submit::print_id(client, &answer)?;
    note("session started; executors start when tasks arrive; next:");
    note(&format!("  mete batch submit --session {name} TASKS.jsonl"));
    note(&format!("  mete batch session stop {name}"));
    Ok(())
}

async fn spec(client: &Client, flags: StartSession) -> Outcome<JobSpec> {
    let executor = JobFlags {
        name: Some(flags.name),
        needs: flags.needs,
        ..JobFlags::default()
    };
    let mut spec = job_spec::build(client, &executor, None, flags.command).await?;
    spec.session = Some(Settings {
        min: flags.min,
        max: flags.max,
        idle_ms: flags.idle.map_or(0, |idle| idle.0),
        recycle: flags.recycle.unwrap_or(0),
        task_timeout_ms: flags.task_timeout.map_or(0, |limit| limit.0),
        abort_on_failure: flags.abort_on_failure,
        closing: false,
        spawns: false,
    });
    Ok(spec)
}

/// The flags that apply to a session's tasks. All others, and so each new one, are refused.
fn task_flags(flags: JobFlags) -> JobFlags {
    JobFlags {
        name: flags.name,
        throttle: flags.throttle,
        retries: flags.retries,
        needs: Needs {
            priority: flags.needs.priority,
            ..Needs::default()
        },
        when: flags.when,
        ends: flags.ends,
        files: flags.files,
        places: flags.places,
        ..JobFlags::default()
    }
}

/// Reads a task file and returns the job for a session, with its input.
///
/// # Errors
/// `FILE` if it cannot be read; `USAGE` for an inapplicable flag or a line that is not JSON.
pub fn tasks(flags: &JobFlags, session: &str, path: &Path) -> Outcome<(JobSpec, Vec<u8>)> {
    if *flags != task_flags(flags.clone()) {
        let message = "cannot use flags for resources, the role, the environment, arrays, gangs, \
            limits, terminals or containers with --session: tasks run with the session's settings";
        return Err(CliError::new(Code::Usage, message)
            .next("mete batch session start --help", "see the session's flags"));
    }
    let mut text = String::new();
    let read = if path == Path::new("-") {
        std::io::stdin()
            .take(MAX_TASK_FILE_BYTES + 1)
            .read_to_string(&mut text)
    } else {
        let file = std::fs::File::open(path);
        file.and_then(|file| file.take(MAX_TASK_FILE_BYTES + 1).read_to_string(&mut text))
    };
    read.map_err(|error| CliError::file("read", path, &error))?;
    let lines = text.lines().enumerate();
    for (at, line) in lines.filter(|(_, line)| !line.trim().is_empty()) {
        if let Err(error) = serde_json::from_str::<IgnoredAny>(line) {
            let message = format!("{}, line {}: {error}", path.display(), at + 1);
            return Err(CliError::new(Code::Usage, message)
                .detail("each line is the input of one task, in JSON: 7, \"text\", {\"seed\":7}"));
        }
    }
    let stem = path.file_stem().and_then(|stem| stem.to_str());
    let mut spec = JobSpec {
        name: flags
            .name
            .clone()
            .unwrap_or_else(|| job::name_of(stem.filter(|stem| *stem != "-").unwrap_or("tasks"))),
        in_session: session.to_owned(),
        throttle: flags.throttle.unwrap_or(0),
        retries: flags.retries.unwrap_or(0),
        priority: flags.needs.priority.unwrap_or(0),
        user: job::user(),
        ..JobSpec::default()
    };
    let rules = (&flags.when, &flags.ends, &flags.files, &flags.places);
    rules::apply(rules, &mut spec);
    Ok((spec, text.into_bytes()))
}

/// Prints the tasks' answers, one per line; with `-f`, until the job ends.
pub async fn answers(client: &Client, flags: &Logs, row: &JobRow) -> Outcome<u8> {
    let index = flags.job.split_once('/').map(|(_, index)| index);
    let only = index.and_then(|index| index.parse::<u32>().ok());
    let mut page_token = String::new();
    loop {
        let request = AnswersRequest {
            job: row.job.clone(),
            page_token: page_token.clone(),
        };
        let page = client
            .cluster
            .ask_batch(|mut batch| async move { batch.answers(request).await });
        let page = page.await?;
        let selected = page.answers.iter();
        let selected = selected.filter(|answer| only.is_none_or(|index| answer.index == index));
        let lines: Vec<String> = selected.map(|answer| line(&row.job, answer)).collect();
        out(&lines.concat())?;
        let is_done = page.last || !flags.reading.follow && page.next_page_token == page_token;
        if is_done {
            break;
        }
        if page.next_page_token == page_token {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        page_token = page.next_page_token;
    }
    let (row, _, _) = jobs::get(client, &row.job).await?;
    if row.failed > 0 {
        let job = &row.job;
        note(&format!(
            "-- {} of its tasks failed: mete batch show {job} --",
            row.failed
        ));
    }
    Ok(if flags.exit_code {
        exit_code::of_job(client, &row.job, &row).await.code
    } else {
        0
    })
}

fn line(job: &str, answer: &Answer) -> String {
    let index = answer.index;
    let output = if answer.output.is_empty() {
        "null"
    } else {
        &answer.output
    };
    format!(
        "{{\"task\":\"{job}/{index}\",\"attempt\":{},\"output\":{output}}}\n",
        answer.attempt
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_apply_or_are_refused() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let mut flags = JobFlags {
            retries: Some(2),
            ..JobFlags::default()
        };
        let (spec, _) = tasks(&flags, "price", file.path()).expect("a job");
        assert_eq!(spec.retries, 2);
        flags.tty = true;
        assert!(tasks(&flags, "price", file.path()).is_err());
    }
}
