//! `mete batch wait`: waits until jobs are running or have ended, and exits with their exit code.

use std::time::Duration;

use clap::{Args, ValueEnum};
use mete_cli::client::completions;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::jobs::watch::JobWatch;
use mete_cli::jobs::{self, state_name};
use mete_cli::output::progress::Progress;
use mete_cli::output::{Table, note};
use mete_model::Code;
use mete_proto::batch::v1::JobRow;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::exit_code::{self, INTERRUPTED, JobEndView, JobExit};
use super::list::done;
use super::show;

/// What `wait` waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum WaitFor {
    /// The job is running or has ended
    Running,
    /// The job has ended
    Ended,
}

/// `wait`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Exit code: the job's, or the highest among several jobs; 125 if mete failed, as for an unknown job;
7 if --timeout expires.

Example:
  mete wait train-41 --for running")]
pub struct Wait {
    /// Jobs or elements: train-41, train-41/7, train-41/1-3
    #[arg(value_name = "JOB", required = true, add = completions::jobs())]
    pub jobs: Vec<String>,
    /// The state to wait for
    #[arg(long = "for", value_name = "WHAT", value_enum, default_value_t = WaitFor::Ended)]
    pub until: WaitFor,
}

/// Waits for all jobs and returns the highest exit code.
///
/// # Errors
/// The request failed; `TIMED_OUT` if `--timeout` expires, which does not affect the jobs.
pub async fn wait(client: &Client, flags: Wait) -> Outcome<u8> {
    let deadline = deadline(client);
    let mut rows = Vec::new();
    for job in &flags.jobs {
        let row = wait_for_job(client, job, false, flags.until, deadline).await?;
        let ending = exit_code::of_job(client, job, &row).await;
        rows.push((row, ending));
    }
    let code = |(row, ending): &(JobRow, JobExit)| (row.ended_ms != 0).then_some(ending.code);
    let item = |(row, ending): &(JobRow, JobExit)| JobEndView::new(row, *ending);
    Table::new("JobEndList", &rows, item)
        .column("JOB", |(row, _)| &row.job)
        .column("STATE", |(row, _)| state_name(row.state()))
        .column("EXIT", |row| {
            code(row).map_or_else(String::new, |code| code.to_string())
        })
        .column("REASON", |(row, _)| &row.reason)
        .finish(None)
        .print(&client.style)?;
    for row in rows
        .iter()
        .map(|(row, _)| row)
        .filter(|it| it.array && it.failed > 0 && it.ended_ms != 0)
    {
        note(&format!(
            "{}; to see which: mete show {}",
            jobs::counts(row),
            row.job
        ));
    }
    Ok(rows.iter().filter_map(code).max().unwrap_or(0))
}

/// Waits for a job that this process submitted, and returns its exit code.
///
/// # Errors
/// The request failed, or `TIMED_OUT`.
pub async fn ended(client: &Client, job: &str) -> Outcome<u8> {
    let row = wait_for_job(client, job, true, WaitFor::Ended, deadline(client)).await?;
    note(&format!("-- {job} {} --", state_name(row.state())));
    Ok(exit_code::of_job(client, job, &row).await.code)
}

/// Waits until a job is running or has ended.
pub(super) async fn running(client: &Client, job: &str) -> Outcome {
    wait_for_job(client, job, false, WaitFor::Running, deadline(client))
        .await
        .map(drop)
}

fn deadline(client: &Client) -> Option<Instant> {
    client.globals.timeout.map(|it| Instant::now() + it.into())
}

/// How often the progress line is redrawn.
const TICK: Duration = Duration::from_millis(500);
/// The longest time between two polls of some elements.
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// How often the waiting reason of a pending job is fetched.
const REASON_INTERVAL: Duration = Duration::from_secs(2);

/// The error for Ctrl-C, which stops only the wait.
fn interrupted(job: &str) -> CliError {
    CliError::new(Code::TimedOut, format!("interrupted; {job} continues"))
        .next(format!("mete batch wait {job}"), "wait again")
        .exit(INTERRUPTED)
}

/// Reports the progress of a running job.
fn report(progress: &mut Progress, row: &JobRow) {
    if !row.array {
        return progress.report("running");
    }
    let (done, total, running) = (done(row), row.elements, row.running);
    progress.set_fraction(done.into(), total.into());
    progress.report(&format!(
        "{done} of {total} elements ended, {running} running"
    ));
}

/// Waits for the elements that `name` selects. Returns `unknown` if there are none.
async fn poll_elements(
    client: &Client,
    name: &str,
    until: WaitFor,
    unknown: CliError,
) -> Outcome<JobRow> {
    let mut asked = Instant::now();
    let mut job = jobs::selection(client, name).await.map_err(|_| unknown)?;
    loop {
        // A large array takes long to read, and must not keep the framework busy.
        let pause = TICK.max(asked.elapsed() * 10).min(MAX_PAUSE);
        let selected = jobs::as_job(&job.row, &job.elements);
        if selected.ended_ms != 0 || (until == WaitFor::Running && selected.running > 0) {
            return Ok(selected);
        }
        if tokio::time::timeout(pause, tokio::signal::ctrl_c())
            .await
            .is_ok()
        {
            return Err(interrupted(name));
        }
        asked = Instant::now();
        match jobs::selection(client, name).await {
            Err(error) if error.is_transient() => {}
            found => job = found?,
        }
    }
}

async fn wait_for_job(
    client: &Client,
    job: &str,
    is_own: bool,
    until: WaitFor,
    deadline: Option<Instant>,
) -> Outcome<JobRow> {
    let waiting = async {
        let mut following = JobWatch::new(client, job, false).submitted(is_own);
        let hint = "Ctrl-C stops waiting; the job continues";
        let mut progress = Progress::new(client.globals.progress, job, hint);
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last: Option<JobRow> = None;
        let mut last_fetch = Instant::now();
        loop {
            tokio::select! {
                change = following.next() => {
                    let change = match change {
                        // The framework streams only whole jobs.
                        Err(error) if error.is(Code::NotFound) && last.is_none() => {
                            return Box::pin(poll_elements(client, job, until, error)).await;
                        }
                        change => change?,
                    };
                    let Some(change) = change else { break };
                    let Some(row) = change.row else { continue };
                    if row.ended_ms != 0 || (until == WaitFor::Running && row.running > 0) {
                        return Ok(row);
                    }
                    last = Some(row);
                }
                _ = tokio::signal::ctrl_c() => {
                    progress.clear();
                    return Err(interrupted(job));
                }
                _ = ticks.tick() => {
                    if let Some(row) = last.as_ref().filter(|row| row.running > 0) {
                        report(&mut progress, row);
                    }
                    progress.tick();
                    // Fetch the waiting reason periodically, with a timeout.
                    if let Some(row) = last.as_ref().filter(|row| row.running == 0)
                        && last_fetch.elapsed() >= REASON_INTERVAL
                    {
                        let request = show::waiting_reason(client, row);
                        let request = tokio::time::timeout(REASON_INTERVAL, request);
                        if let Ok(Some(reason)) = request.await {
                            progress.report(&format!("waits: {reason}"));
                        }
                        last_fetch = Instant::now();
                    }
                }
            }
        }
        last.ok_or_else(|| jobs::no_job(job))
    };
    let Some(deadline) = deadline else {
        return waiting.await;
    };
    let waited = tokio::time::timeout_at(deadline, waiting).await;
    waited.unwrap_or_else(|_late| {
        let message = format!("timed out waiting for {job}; the job continues");
        Err(CliError::new(Code::TimedOut, message)
            .next(format!("mete batch wait {job}"), "wait again")
            .next(format!("mete why job {job}"), "see why it has not finished"))
    })
}
