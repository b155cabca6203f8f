//! `mete batch list`: lists jobs, newest first, with the reason why each pending job waits.

use clap::Args;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::jobs::list::{ACTIVE_STATES, ENDED_STATES, Listed, ONE_PAGE, Selection, list_on};
use mete_cli::jobs::starts::{self, SHORT_WAIT, Starts};
use mete_cli::jobs::{
    self, Waits, claim_waits, command, complete_waits, exit, has_exit, own_user, reasons,
    state_name, waits,
};
use mete_cli::output::view::{Time, non_zero};
use mete_cli::output::{Format, Listing, Style, Table, display, nearest, reader_is_gone, view};
use mete_common::hostlist;
use mete_jobs::client::BatchConnection;
use mete_model::Code;
use mete_proto::batch::v1::{JobRow, JobState};

const MAX_NODES_WIDTH: usize = 32;
const MAX_NAME_WIDTH: usize = 40;

/// Selects a part of the running jobs.
const SUSPENDED: &str = "suspended";

/// `list`.
#[derive(Clone, Debug, Default, Args)]
#[command(after_help = "Example:\n  mete batch list --all --state pending,running")]
pub struct List {
    /// List the jobs of all users
    #[arg(short = 'A', long)]
    pub all: bool,
    /// List the jobs of this user
    #[arg(long, value_name = "NAME", conflicts_with = "all")]
    pub user: Option<String>,
    /// List only jobs in these states, such as pending,running
    #[arg(long = "state", value_name = "STATE", value_delimiter = ',')]
    pub states: Vec<String>,
    /// List only the newest N jobs
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: Option<u32>,
}

impl List {
    /// The jobs in the queue that the flags select.
    pub(super) async fn selection(self, client: &Client) -> Outcome<Selection> {
        let states = self.states.iter().map(|word| state(word));
        let has = |name: &str| self.states.iter().any(|it| it.eq_ignore_ascii_case(name));
        Ok(Selection {
            states: states.collect::<Outcome<_>>()?,
            is_suspended: has(SUSPENDED) && !has("running"),
            user: match self.user {
                _ if self.all => String::new(),
                Some(user) => user,
                None => own_user(client).await?,
            },
            limit: self.limit.map(|it| it as usize),
            ..Selection::default()
        })
    }
}

view! {
    /// The fields that `list` and `show` share.
    struct JobSummary(row: &JobRow) {
        job: String,
        name: String = row.job.clone(),
        full_name: Option<String>,
        state: String = state_name(row.state()),
        user: String,
        role: String,
        partition: Option<String>,
        qos: Option<String>,
        held_by_operator: bool,
        submitted: Time = Time(row.submitted_ms),
        started: Time = Time(row.started_ms),
        ended: Time = Time(row.ended_ms),
        elements: u32,
        pending: u32,
        running: u32,
        suspended: u32,
        completed: u32,
        failed: u32,
        cancelled: u32,
        exit_code: Option<u32> = has_exit(row).then_some(row.exit_code),
        exit_signal: Option<u64> = non_zero(row.exit_signal.into()),
        reason: Option<String>,
        command: Vec<String>,
        array: bool,
        is_session: bool,
        in_session: Option<String>,
        owned: u32,
        owned_by: Option<String>,
        borrowed: u32,
    }
    struct JobView(row: &JobRow, waits: &Waits, starts: &Starts) as "JobList" {
        #[serde(flatten)]
        summary: JobSummary = JobSummary::new(row),
        waits: Option<String> = waits.get(&row.job).map(|it| format!("{}: {}", it.code, it.detail)),
        expected_start: Time = Time(starts.of(&row.job)),
        time_limit_ms: Option<u64>,
        nodes: Vec<String>,
    }
}

/// Lists the jobs that match both the flags and `which`.
///
/// # Errors
/// `USAGE` for an unknown state, or the request failed.
pub async fn list(client: &Client, flags: List, which: fn(&JobRow) -> bool) -> Outcome {
    let mut selection = flags.selection(client).await?;
    selection.only = Some(which);
    let mut left = selection.limit.unwrap_or(usize::MAX);
    if !client.style.can_stream() || left <= ONE_PAGE {
        let listed = jobs::list::list(client, &selection).await?;
        return print(client, &listed.jobs, Vec::new()).await;
    }
    let mut batch = BatchConnection::open(&client.cluster).await?;
    selection.limit = Some(ONE_PAGE);
    let mut part = list_on(&batch, &selection).await?;
    if part.older.is_none() {
        return print(client, &part.jobs, Vec::new()).await;
    }
    // The jobs to come are not known yet, so these are fetched for all.
    let mut warnings = Vec::new();
    let claims = or_warn(claim_waits(client, None).await, &mut warnings);
    let starts = Starts::fetch_named(client, Vec::new(), SHORT_WAIT).await;
    let mut is_continued = false;
    loop {
        let mut waits = claims.clone().unwrap_or_default();
        let waiting = part.jobs.iter().filter(|it| reasons::is_waiting(it));
        complete_waits(&mut waits, waiting.filter(|_| claims.is_some()));
        add_holds(&mut waits, &part.jobs);
        let mut listing = listing(&part.jobs, &waits, &starts, &client.style);
        (listing.warnings, listing.is_continued) = (std::mem::take(&mut warnings), is_continued);
        listing.print(&client.style)?;
        left -= part.jobs.len();
        if part.older.is_none() || left == 0 || reader_is_gone() {
            return Ok(());
        }
        (selection.below, selection.limit) = (part.older, Some(left.min(ONE_PAGE)));
        let next = next_part(client, &mut batch, &selection).await;
        part = next.map_err(|error| error.detail("the list above is incomplete"))?;
        is_continued = true;
    }
}

/// A slow reader can outlast the framework's process. Job numbers hold for the next one too.
async fn next_part(
    client: &Client,
    batch: &mut BatchConnection,
    selection: &Selection,
) -> Outcome<Listed> {
    match list_on(batch, selection).await {
        Err(error) if error.is_transient() => {
            *batch = BatchConnection::open(&client.cluster).await?;
            list_on(batch, selection).await
        }
        other => other,
    }
}

/// Prints jobs with the reasons why they wait.
pub(super) async fn print(client: &Client, jobs: &[JobRow], mut warnings: Vec<String>) -> Outcome {
    let mut waits = or_warn(waits(client, jobs).await, &mut warnings).unwrap_or_default();
    add_holds(&mut waits, jobs);
    let starts = Starts::fetch(client, &Vec::from_iter(jobs), SHORT_WAIT).await;
    let mut listing = listing(jobs, &waits, &starts, &client.style);
    listing.warnings = warnings;
    listing.print(&client.style)
}

/// A list is of use without the masters' reasons.
fn or_warn(waits: Outcome<Waits>, warnings: &mut Vec<String>) -> Option<Waits> {
    let warn = |error: CliError| {
        let cause = error.message;
        warnings.push(format!(
            "cannot get waiting reasons from the masters: {cause}"
        ));
    };
    waits.map_err(warn).ok()
}

fn add_holds(waits: &mut Waits, jobs: &[JobRow]) {
    waits.extend(jobs.iter().filter_map(|job| {
        let held = reasons::held_back(job)?;
        Some((job.job.clone(), held.into()))
    }));
}

fn state(word: &str) -> Outcome<JobState> {
    let states = || ACTIVE_STATES.into_iter().chain(ENDED_STATES);
    let names = states().map(|it| state_name(it).to_lowercase());
    let names = Vec::from_iter(names.chain([SUSPENDED.to_owned()]));
    let wanted = word.to_lowercase().replace('-', "_");
    if let Some((_, state)) = names
        .iter()
        .zip(states().chain([JobState::Running]))
        .find(|(name, _)| **name == wanted)
    {
        return Ok(state);
    }
    let known: Vec<&str> = names.iter().map(String::as_str).collect();
    let near = nearest(&wanted, &known)
        .map_or_else(String::new, |near| format!("; did you mean '{near}'?"));
    Err(
        CliError::new(Code::Usage, format!("unknown job state '{word}'{near}"))
            .detail(format!("valid states: {}", known.join(", "))),
    )
}

fn listing(jobs: &[JobRow], waits: &Waits, starts: &Starts, style: &Style) -> Listing {
    let is_wide = style.format == Format::Wide;
    let reason = |job: &JobRow| {
        let own = reasons::current(job);
        // A fault of the running part matters more than why the rest waits.
        let waiting = waits
            .get(&job.job)
            .filter(|_| own.is_empty() || job.state() != JobState::Running);
        waiting.map_or(own, |it| &it.code).to_owned()
    };
    let table = if style.needs_items() {
        Table::new("JobList", jobs, |job| JobView::new(job, waits, starts))
    } else {
        Table::plain(jobs).name(|job| &job.job)
    };
    let mut table = table
        .column("JOB", |job| &job.job)
        .column("STATE", mete_cli::jobs::shown_state)
        .column("USER", |job| &job.user)
        .column("ROLE", |job| &job.role)
        .column("DONE", |job| format!("{}/{}", job.completed, job.elements))
        .column("AGE", |job| display::ago(job.submitted_ms))
        .column("TIME", jobs::run_time)
        .column("EXIT", exit)
        .column("REASON", reason);
    // New columns come last in both forms, because scripts count the others.
    if is_wide {
        table = table
            .column("PENDING", |job| job.pending)
            .column("RUNNING", jobs::running)
            .column("COMPLETED", |job| job.completed)
            .column("FAILED", |job| job.failed)
            .column("COMMAND", command);
    }
    table = table
        .column("LIMIT", |job| {
            non_zero(job.time_limit_ms)
                .map(display::span)
                .unwrap_or_default()
        })
        .column("NODES", nodes);
    if jobs.iter().any(|job| !job.partition.is_empty()) {
        table = table.column("PARTITION", |job| &job.partition);
    }
    if is_wide && jobs.iter().any(|job| !job.qos.is_empty()) {
        table = table.column("QOS", |job| &job.qos);
    }
    if jobs.iter().any(|job| starts.of(&job.job) > 0) {
        table = table.column("STARTS", |job| starts::remaining(starts.of(&job.job)));
    }
    if jobs.iter().any(|job| job.owned > 0 || job.borrowed > 0) {
        table = table.column("QUOTA", jobs::ownership);
    }
    if jobs.iter().any(|job| !job.full_name.is_empty()) {
        table = table.column("NAME", |job| {
            String::from_iter(job.full_name.chars().take(MAX_NAME_WIDTH))
        });
    }
    if jobs.iter().any(|job| job.array) {
        table = table.column("ELEMENTS", jobs::counts);
    }
    table
        .problem(|job| problem(job.state(), &reason(job)))
        .finish(None)
}

/// `n[1-3],gpu7`, and `+N` for those left out of a long list.
fn nodes(row: &JobRow) -> String {
    let mut nodes: Vec<&str> = row.nodes.iter().map(String::as_str).collect();
    nodes.sort_by_key(|node| hostlist::sort_key(node));
    let all = hostlist::compress(&nodes);
    match nodes.split_first() {
        Some((first, rest @ [_, ..])) if all.len() > MAX_NODES_WIDTH => {
            format!("{first},+{}", rest.len())
        }
        Some(_) | None => all,
    }
}

/// The number of elements that have ended.
pub(super) fn done(row: &JobRow) -> u32 {
    let finished = row.completed.saturating_add(row.failed);
    finished.saturating_add(row.cancelled)
}

/// Describes an unhealthy state; empty if the job is running, completed or cancelled.
#[must_use]
pub fn problem(state: JobState, reason: &str) -> String {
    use JobState::{Cancelled, Completed, Running};
    let is_unknown = state == Running && reason == Code::NodeUnreachable.as_str();
    if matches!(state, Running | Completed | Cancelled)
        && !is_unknown
        && reason != Code::TaskStuck.as_str()
    {
        return String::new();
    }
    match reason {
        "" => format!("is {}", state_name(state)),
        reason => format!("is {} ({reason})", state_name(state)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn array_shows_counts_and_present_reason() {
        let row = JobRow {
            job: "a-1".to_owned(),
            state: JobState::Running.into(),
            array: true,
            elements: 30,
            running: 16,
            pending: 8,
            completed: 5,
            failed: 1,
            reason: "EVICTED".to_owned(),
            ..JobRow::default()
        };
        let text = |waits| {
            listing(
                std::slice::from_ref(&row),
                &waits,
                &Starts::default(),
                &Style::default(),
            )
            .text(&Style::default())
            .expect("a table")
        };
        let plain = text(Waits::new());
        assert!(
            plain.contains(" 5/30 ") && !plain.contains("EVICTED"),
            "{plain}"
        );
        assert!(
            plain.ends_with("16 running, 8 waiting, 5 completed, 1 failed\n"),
            "{plain}"
        );
        let why = reasons::reason("NO_CAPACITY", "", String::new()).into();
        assert!(text(Waits::from([("a-1".to_owned(), why)])).contains("NO_CAPACITY"));
    }

    #[test]
    fn shows_state_progress_and_exit() {
        let row = JobRow {
            job: "train-41".to_owned(),
            state: JobState::Failed.into(),
            user: "ada".to_owned(),
            role: "ml".to_owned(),
            elements: 4,
            completed: 3,
            failed: 1,
            started_ms: 1_000,
            ended_ms: 61_000,
            time_limit_ms: 5_400_000,
            nodes: ["n10", "n9"].map(str::to_owned).into(),
            exit_code: 7,
            exit_signal: 9,
            reason: "EXIT_CODE".to_owned(),
            ..JobRow::default()
        };
        let text = listing(&[row], &Waits::new(), &Starts::default(), &Style::default())
            .text(&Style::default())
            .expect("a table");
        assert_eq!(
            text,
            "JOB       STATE   USER  ROLE  DONE  AGE  TIME  EXIT  REASON     LIMIT  NODES\n\
             train-41  FAILED  ada   ml    3/4   -    1m    7:9   EXIT_CODE  1h30m  n[9-10]\n"
        );
    }

    #[test]
    fn pending_job_shows_waiting_reason() {
        let row = JobRow {
            job: "train-41".to_owned(),
            state: JobState::Pending.into(),
            reason: "EXIT_CODE".to_owned(),
            ..JobRow::default()
        };
        let why = reasons::reason("NO_CAPACITY", "", "one task wants 2 cpu".to_owned()).into();
        let waits = Waits::from([("train-41".to_owned(), why)]);
        let listing = listing(&[row], &waits, &Starts::default(), &Style::default());
        let text = listing.text(&Style::default()).expect("a table");
        assert!(
            text.contains("NO_CAPACITY") && !text.contains("EXIT_CODE"),
            "{text}"
        );
    }

    #[test]
    fn running_job_has_no_exit() {
        let row = JobRow {
            state: JobState::Running.into(),
            ..JobRow::default()
        };
        let item = view::to_json(&JobSummary::new(&row));
        assert_eq!(item["exit_code"], serde_json::Value::Null);
        assert_eq!(item["state"], "RUNNING");
        // A command that was never executed gave no code either.
        let row = JobRow {
            state: JobState::Failed.into(),
            ended_ms: 9,
            ..JobRow::default()
        };
        assert_eq!(exit(&row), "");
    }

    #[test]
    fn parses_states() {
        assert_eq!(state("out-of-memory").ok(), Some(JobState::OutOfMemory));
        let error = state("runing").expect_err("unknown");
        assert!(error.message.contains("did you mean 'running'"), "{error}");
    }
}
