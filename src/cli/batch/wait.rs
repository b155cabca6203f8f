//! `mete batch wait`: waits until jobs are running or have ended, and exits with their exit code.

use std::time::Duration;

use clap::{Args, ValueEnum};
use mete_model::Code;
use mete_proto::batch::v1::JobRow;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::exit_code::{self, JobExit};
use super::watch::JobWatch;
use crate::cli::support::client::Client;
use crate::client::completions;
use crate::error::{CliError, Outcome, exit};
use crate::output::progress::Progress;
use crate::output::{Listing, Row, note};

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
Exit code: the job's, or the highest among several jobs; 7 if --timeout expires.

Example:
  mete batch wait train-41 --for running")]
pub struct Wait {
    /// The jobs to wait for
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
    let deadline = client
        .globals
        .timeout
        .map(|timeout| Instant::now() + timeout.into());
    let mut rows = Vec::new();
    for job in &flags.jobs {
        rows.push(one(client, (job, false), flags.until, deadline).await?);
    }
    let endings: Vec<(JobRow, JobExit)> = rows
        .into_iter()
        .map(|row| {
            let ending = exit_code::of_row(&row);
            (row, ending)
        })
        .collect();
    listing(&endings).print(&client.style)?;
    let code = |(row, ending): &(JobRow, JobExit)| if row.ended_ms == 0 { 0 } else { ending.code };
    Ok(endings.iter().map(code).max().unwrap_or(0))
}

/// Waits for the end of one job, and gives its code; for `submit --wait`.
///
/// # Errors
/// The request failed, or `TIMED_OUT`.
pub async fn ended(client: &Client, job: &str, deadline: Option<Instant>) -> Outcome<u8> {
    let row = one(client, (job, true), WaitFor::Ended, deadline).await?;
    let ending = exit_code::of_row(&row);
    note(&format!(
        "-- {job} {} --",
        super::list::state_name(row.state())
    ));
    Ok(ending.code)
}

/// How often the progress line is redrawn.
const TICK: Duration = Duration::from_millis(500);

/// How often the waiting reason of a pending job is fetched.
const REASON_INTERVAL: Duration = Duration::from_secs(2);

/// The error for Ctrl-C, which stops only the wait.
fn left(job: &str) -> CliError {
    CliError::new(Code::TimedOut, format!("interrupted; {job} continues"))
        .next(format!("mete batch wait {job}"), "wait again")
        .exit(exit::SIGNAL_BASE.saturating_add(2))
}

/// Reports the progress of a running job.
fn report(progress: &mut Progress, row: &JobRow) {
    if !row.array {
        return progress.say("running");
    }
    let done = row.completed.saturating_add(row.failed);
    let done = done.saturating_add(row.cancelled);
    let (total, running) = (row.elements, row.running);
    progress.set_fraction(done.into(), total.into());
    progress.say(&format!(
        "{done} of {total} elements ended, {running} running"
    ));
}

async fn one(
    client: &Client,
    (job, is_own): (&str, bool),
    until: WaitFor,
    deadline: Option<Instant>,
) -> Outcome<JobRow> {
    let waiting = async {
        let mut following = JobWatch::new(client, job, false).submitted(is_own);
        let mut progress = Progress::new(
            client.globals.progress,
            job,
            "Ctrl-C stops waiting; the job continues",
        );
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last: Option<JobRow> = None;
        let mut said = Instant::now();
        loop {
            tokio::select! {
                change = following.next() => match change? {
                    None => break,
                    Some(change) => {
                        let Some(row) = change.row else { continue };
                        let running = until == WaitFor::Running && row.running > 0;
                        let enough = row.ended_ms != 0 || running;
                        last = Some(row);
                        if enough {
                            break;
                        }
                    }
                },
                _ = tokio::signal::ctrl_c() => {
                    progress.clear();
                    return Err(left(job));
                }
                _ = ticks.tick() => {
                    if let Some(row) = last.as_ref().filter(|row| row.running > 0) {
                        report(&mut progress, row);
                    }
                    progress.tick();
                    // Fetch the waiting reason periodically, with a timeout.
                    if let Some(row) = last.as_ref().filter(|row| row.running == 0)
                        && said.elapsed() >= REASON_INTERVAL
                    {
                        let asked = super::show::waiting_reason(client, row);
                        let asked = tokio::time::timeout(REASON_INTERVAL, asked);
                        if let Ok(Some(reason)) = asked.await {
                            progress.say(&format!("waits: {reason}"));
                        }
                        said = Instant::now();
                    }
                }
            }
        }
        last.ok_or_else(|| CliError::new(Code::NotFound, format!("no job '{job}'")))
    };
    let Some(deadline) = deadline else {
        return waiting.await;
    };
    tokio::time::timeout_at(deadline, waiting)
        .await
        .unwrap_or_else(|_late| {
            Err(CliError::new(
                Code::TimedOut,
                format!("timed out waiting for {job}; the job continues"),
            )
            .next(format!("mete batch wait {job}"), "wait again")
            .next(format!("mete why job {job}"), "see why it has not finished"))
        })
}

fn listing(endings: &[(JobRow, JobExit)]) -> Listing {
    let rows = endings.iter().map(|(row, ending)| {
        let exit = if row.ended_ms == 0 {
            String::new()
        } else {
            ending.code.to_string()
        };
        let cells = vec![
            row.job.clone(),
            super::list::state_name(row.state()),
            exit,
            row.reason.clone(),
        ];
        Row::new(row.job.clone(), cells, exit_code::facts(row, *ending))
    });
    Listing {
        kind: "JobEndList",
        revision: None,
        columns: vec!["JOB", "STATE", "EXIT", "REASON"],
        narrow: 4,
        rows: rows.collect(),
        footer: String::new(),
        warnings: Vec::new(),
        fields: None,
    }
}
