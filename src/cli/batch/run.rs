//! `mete run`: submits a job, streams its output and exits with its exit code.
//!
//! The job waits for this client and runs only once, but after Ctrl-C it keeps running.
//! `mete logs -f` uses the same code to follow an unfinished job, as a mere observer.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use mete_cli::client::completions;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome, exit};
use mete_cli::jobs::watch::JobWatch;
use mete_cli::jobs::{self, label, source, state_name, unreachable};
use mete_cli::logs::{self, CopyOptions, Reading, Source, Target};
use mete_cli::output::progress::Progress;
use mete_cli::output::{View, note, reader_is_gone};
use mete_jobs::submit::flags::JobFlags;
use mete_model::Code;
use mete_proto::batch::v1::{Element, JobRow, JobSpec, JobState, WatchResponse};
use mete_proto::exec::ATTACHED;
use tokio::time::{MissedTickBehavior, interval};

use super::exit_code::{self, ExitSource, INTERRUPTED, JobEndView, JobExit};
use super::logs::{LogCopier, Logs, launch_failure};
use super::{cancel, dry_run, interactive, job_spec, show, submit};
use crate::cli::sessions::attach::send_input;

/// How often the waiting reason of a pending job is fetched.
const REASON_INTERVAL: Duration = Duration::from_secs(3);

/// How often the progress line is redrawn.
const TICK: Duration = Duration::from_millis(500);

/// How long after the first Ctrl-C a second one still cancels.
const CANCEL_WINDOW: Duration = Duration::from_secs(2);

/// `run`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Exit code: the command's own; 128 + n if signal n killed it; 127 if it was not found; 126 if it was
not executable; 125 if mete failed or output is missing; 1 if mete stopped it (time limit, lost node).
The job waits for a slow reader of its output, and is not requeued unless you add --requeue.
Ctrl-C detaches and leaves the job running; a second Ctrl-C cancels it.
The command runs on a node. It receives stdin only with -i (-it for a shell); use --env to pass
environment variables.
With -o json, the command's output goes to stderr and the job's result to stdout.

Example:
  mete run --cpus 2 --memory 4GiB ./analyse")]
#[command(mut_args = completions::with_roles)]
pub struct Run {
    /// The job.
    #[command(flatten)]
    pub job: JobFlags,
    /// Cancel the job on the first Ctrl-C
    #[arg(long)]
    pub kill_on_interrupt: bool,
    /// The command and its arguments; put `--` before it if it shares a flag with mete
    #[arg(last = true, value_name = "CMD")]
    pub command: Vec<String>,
}

/// Submits and follows.
///
/// # Errors
/// Exit code 125 if mete could not start the command or lost its output; 2 for an invalid job.
pub async fn run(client: &Client, flags: Run) -> Outcome<u8> {
    let as_mete_failure = |error: CliError| error.exit(exit::METE_FAILED);
    let mut spec = job_spec::build(client, &flags.job, None, flags.command).await?;
    interactive::check(&spec)?;
    if spec.reuse > 0 {
        let message = "mete run does not support --reuse: the elements share their executors' logs";
        return Err(CliError::new(Code::Usage, message).next(
            "mete submit --wait",
            "add --out to write one file per element",
        ));
    }
    let (has_input, has_terminal) = (spec.stdin, spec.terminal);
    let runs_once = attach_streams(&mut spec);
    let is_attached = spec.environment.contains_key(ATTACHED);
    let is_dry_run = client.globals.dry_run;
    let answer = submit::send(client, spec, Vec::new())
        .await
        .map_err(as_mete_failure)?;
    if is_dry_run {
        return dry_run::print(client, &answer).await;
    }
    if client.globals.verbose > 0 {
        note(&format!("-- job {} --", answer.job));
    }
    let machine = client.style.format.is_machine();
    let how = CopyOptions {
        reading: Reading {
            follow: true,
            prefix: answer.elements > 1,
            ..Reading::default()
        },
        target: if machine { Target::Stderr } else { Target::Own },
        progress: client.globals.progress,
        is_attached,
    };
    let limit = client.globals.timeout.map(Duration::from);
    let client = client.clone().with_default_timeout();
    if has_terminal {
        return Box::pin(interactive::attach_terminal(&client, &answer.job)).await;
    }
    let mut follower = JobFollower::new(&client, &answer.job, how, false);
    follower.forwards_stdin = has_input;
    follower.runs_once = runs_once;
    follower.ends_with_reader = is_attached;
    let watching = follower.watch(flags.kill_on_interrupt);
    let watched = match limit {
        Some(limit) => tokio::time::timeout(limit, watching).await,
        None => Ok(watching.await),
    };
    let watched = watched.unwrap_or_else(|_late| {
        let job = &answer.job;
        let message = format!("timed out waiting for {job}; the job continues");
        Err(CliError::new(Code::TimedOut, message)
            .next(format!("mete logs -f {job}"), "follow it again")
            .next(format!("mete cancel {job}"), "cancel it"))
    });
    let Some((row, ending)) = watched? else {
        return Ok(INTERRUPTED);
    };
    report_end(&row, ending);
    if machine {
        JobEndView::new(&row, ending).print(&client.style, None, "")?;
    }
    Ok(ending.code)
}

/// Makes a job whose streams lead to this client wait for it, and keeps it from running again
/// unless its user has asked for that. Returns whether it must run only once.
fn attach_streams(spec: &mut JobSpec) -> bool {
    let has_output = spec.files.as_ref().is_none_or(|it| it.output.is_empty());
    if has_output && !spec.terminal {
        spec.environment.insert(ATTACHED.to_owned(), "1".to_owned());
    }
    spec.ends.get_or_insert_default().no_suspend = has_output;
    let may_repeat = spec.ends.as_ref().is_some_and(|it| it.requeue)
        || mete_jobs::checkpoint::of(spec).is_some();
    if may_repeat || !(has_output || spec.stdin) {
        return false;
    }
    spec.ends.get_or_insert_default().no_requeue = true;
    spec.retries == 0
}

/// Reports an end that mete caused or observed, as opposed to the command's own exit.
pub(super) fn report_end(row: &JobRow, ending: JobExit) {
    if ending.by == ExitSource::Command {
        return;
    }
    let (job, state) = (&row.job, state_name(row.state()));
    match row.reason.as_str() {
        "" => note(&format!("-- {job} {state} --")),
        reason => note(&format!("-- {job} {state} ({reason}) --")),
    }
    if row.state() == JobState::Evicted {
        note(&format!(
            "the job was preempted; with --requeue it would run again. For details: mete show {job}"
        ));
    }
}

/// Implements `mete logs -f` for an unfinished job, including elements that start later.
pub async fn attach(client: &Client, job: &str, only: Option<u32>, flags: Logs) -> Outcome<u8> {
    let how = CopyOptions::new(client, flags.reading);
    let client = client.clone().with_default_timeout();
    let mut follower = JobFollower::new(&client, job, how, true);
    follower.detach_only = true;
    follower.only = only;
    match follower.watch(false).await? {
        Some((_, ending)) if flags.exit_code => Ok(ending.code),
        Some(_) => Ok(0),
        None => Ok(INTERRUPTED),
    }
}

#[derive(Clone, Copy, Debug)]
struct Begun {
    attempt: u32,
    /// The log of this or an earlier attempt was requested.
    has_output: bool,
}

struct JobFollower<'a> {
    client: &'a Client,
    job: String,
    copies: LogCopier,
    /// By index, the last attempt that has begun.
    seen: BTreeMap<u32, Begun>,
    row: Option<JobRow>,
    /// The most recently updated element.
    element: Option<Element>,
    progress: Progress,
    /// Why the output is not whole.
    missing: Option<CliError>,
    /// Ctrl-C never cancels, because this process did not submit the job.
    detach_only: bool,
    /// Only this element of the array.
    only: Option<u32>,
    /// Forward stdin to the first attempt.
    forwards_stdin: bool,
    /// Output of a second attempt would spoil that of the first.
    runs_once: bool,
    /// Cancel the job when stdout is closed.
    ends_with_reader: bool,
}

impl<'a> JobFollower<'a> {
    fn new(client: &'a Client, job: &str, how: CopyOptions, print_end: bool) -> Self {
        Self {
            client,
            job: job.to_owned(),
            copies: LogCopier::new(client.cluster.clone(), how, print_end),
            seen: BTreeMap::new(),
            row: None,
            element: None,
            progress: Progress::new(client.globals.progress, job, "Ctrl-C detaches"),
            missing: None,
            detach_only: false,
            only: None,
            forwards_stdin: false,
            runs_once: false,
            ends_with_reader: false,
        }
    }

    /// Follows the job to its end. Returns `None` if the user detached before that.
    async fn watch(mut self, kill_on_interrupt: bool) -> Outcome<Option<(JobRow, JobExit)>> {
        let mut following =
            JobWatch::new(self.client, &self.job, true).submitted(!self.detach_only);
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut why = interval(REASON_INTERVAL);
        why.set_missed_tick_behavior(MissedTickBehavior::Delay);
        why.reset();
        loop {
            tokio::select! {
                change = following.next() => match change? {
                    Some(change) => self.take(change)?,
                    None => break,
                },
                Some(copied) = self.copies.step() => {
                    self.record(copied);
                    // A local command would have died of SIGPIPE, and this one might never end.
                    if reader_is_gone() && std::mem::take(&mut self.ends_with_reader) {
                        self.cancel().await;
                    }
                }
                _ = why.tick() => self.show_waiting_reason().await,
                _ = ticks.tick() => {
                    if self.row.as_ref().is_none_or(|row| row.started_ms == 0) {
                        self.progress.tick();
                    }
                }
                _ = tokio::signal::ctrl_c() => {
                    if kill_on_interrupt {
                        self.cancel().await;
                    } else if self.on_interrupt().await {
                        return Ok(None);
                    }
                }
            }
        }
        // The job is over, but its last output may still be on its way.
        loop {
            tokio::select! {
                step = self.copies.step() => match step {
                    Some(copied) => self.record(copied),
                    None => break,
                },
                _ = tokio::signal::ctrl_c() => return Ok(None),
            }
        }
        let row = self.row.clone().ok_or_else(|| jobs::no_job(&self.job))?;
        let ending = match &self.element {
            Some(element) if !row.array => exit_code::of_element(element),
            Some(_) | None => exit_code::of_job(self.client, &self.job, &row).await,
        };
        let fact = format!("job {} is {}", self.job, state_name(row.state()));
        match self.missing {
            Some(error) if self.detach_only => Err(error.detail(fact)),
            // A failed command keeps its own code; success would claim that the output is there.
            Some(error) if ending.code == 0 => Err(error
                .detail(fact)
                .next(format!("mete logs {}", self.job), "try again")),
            Some(_) | None => Ok(Some((row, ending))),
        }
    }

    fn take(&mut self, change: WatchResponse) -> Outcome {
        let Some(row) = change.row else { return Ok(()) };
        let wanted = |element: &Element| self.only.is_none_or(|only| only == element.index);
        if row.started_ms != 0 {
            self.progress.clear();
        }
        let elements: Vec<Element> = change.elements.into_iter().filter(wanted).collect();
        if let Some(unknown) = unreachable::summary(&elements) {
            note(&format!("-- {unknown} --"));
        }
        for element in elements {
            self.begin(&row, &element)?;
            self.element = Some(element);
        }
        self.row = Some(row);
        Ok(())
    }

    /// Starts to copy the output of an element's attempt, if it has just begun.
    fn begin(&mut self, row: &JobRow, element: &Element) -> Outcome {
        // An attempt that was given up before it started has no log.
        let has_ended = element.ended_ms != 0 && element.state() != JobState::Pending;
        let label = label(row, element);
        let failure = launch_failure(&label, element);
        let has_begun = element.started_ms != 0 || has_ended || element.details_dropped;
        let before = self.seen.get(&element.index).copied();
        if !(has_begun || failure.is_some())
            || before.is_some_and(|it| it.attempt >= element.attempt)
        {
            return Ok(());
        }
        let is_repeated = before.is_some_and(|it| it.has_output);
        let begun = Begun {
            attempt: element.attempt,
            has_output: is_repeated || failure.is_none(),
        };
        self.seen.insert(element.index, begun);
        let incomplete = |why| Err(CliError::new(Code::LogIncomplete, format!("{label} {why}")));
        if let Some(failure) = failure {
            note(&failure);
        } else if is_repeated && self.runs_once {
            self.record(incomplete(
                "was requeued; only its first attempt's output is printed",
            ));
        } else if element.details_dropped {
            self.record(incomplete(
                "has no output to print: its node is no longer known",
            ));
        } else if element.node_address.is_empty() {
            note(&format!(
                "-- {label} runs on a simulated node and produces no output --"
            ));
        } else {
            if is_repeated {
                note(&format!(
                    "-- {label} runs again: attempt {} --",
                    element.attempt
                ));
            }
            let target = source(row, element, false)?;
            if std::mem::take(&mut self.forwards_stdin) {
                self.forward_stdin(target.clone());
            }
            self.copies.add(target);
        }
        Ok(())
    }

    /// Reports missing output at once. The command fails when the job has ended.
    fn record(&mut self, copied: Outcome) {
        if let Err(error) = copied {
            note(&format!("-- {} --", error.message));
            self.missing = Some(error);
        }
    }

    fn forward_stdin(&self, target: Source) {
        let client = self.client.clone();
        mete_client::spawn(async move {
            if let Err(error) = send_input(&client, &target).await
                && !error.is(Code::AlreadyTerminal)
            {
                note(&format!("-- cannot forward stdin: {} --", error.message));
            }
        });
    }

    /// The node's preparation stage for an element that is placed but not yet running.
    async fn preparing(&self) -> Option<String> {
        let element = self.element.as_ref()?;
        let is_placed = !element.node_address.is_empty();
        if !is_placed || element.started_ms != 0 || element.ended_ms != 0 {
            return None;
        }
        let target = source(self.row.as_ref()?, element, false).ok()?;
        let request = tokio::time::timeout(REASON_INTERVAL, logs::preparing(&target));
        request.await.ok().flatten()
    }

    /// Shows on the progress line why the job has not started.
    async fn show_waiting_reason(&mut self) {
        if let Some(stage) = self.preparing().await {
            self.progress.report(&stage);
            return;
        }
        let Some(row) = self.row.clone().filter(|row| row.started_ms == 0) else {
            return;
        };
        let request = show::waiting_reason(self.client, &row);
        if let Ok(Some(reason)) = tokio::time::timeout(REASON_INTERVAL, request).await {
            self.progress.report(&format!("waits: {reason}"));
        }
    }

    /// Handles the first Ctrl-C. Returns `true` to detach, or `false` if a second one cancelled the
    /// job.
    async fn on_interrupt(&mut self) -> bool {
        self.progress.clear();
        let job = &self.job;
        note(&format!("-- detached; {job} continues --"));
        note(&format!("  follow:  mete logs -f {job}"));
        note(&format!("  cancel:  mete cancel {job}"));
        if self.detach_only {
            return true;
        }
        note("  (press Ctrl-C again within 2s to cancel the job)");
        match tokio::time::timeout(CANCEL_WINDOW, tokio::signal::ctrl_c()).await {
            Err(_elapsed) => true,
            Ok(_) => {
                self.cancel().await;
                false
            }
        }
    }

    async fn cancel(&self) {
        note(&format!("-- cancelling {} --", self.job));
        if let Err(error) = cancel::cancel_quietly(self.client, &self.job).await {
            note(&error.to_string());
        }
    }
}
