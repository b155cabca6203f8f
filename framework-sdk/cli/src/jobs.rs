//! Fetches, describes and cancels batch jobs.

pub mod list;
pub mod missing;
pub mod reasons;
pub mod requeue;
pub mod sizing;
pub mod starts;
pub mod submission;
pub mod unreachable;
pub mod watch;

use std::collections::BTreeMap;

use mete_client::admin::access;
use mete_client::security::Credentials;
use mete_client::security::wire::WhoAmIRequest;
use mete_jobs::array::read_indices;
use mete_jobs::submit::job;
use mete_model::Code;
use mete_proto::admin::v1::object::Object as Content;
use mete_proto::admin::v1::{Filter, Kind, Object};
use mete_proto::batch::v1::{
    CancelRequest, Element, GetRequest, JobRow, JobSpec, JobState, OutputFiles, PastAttempt,
};
use mete_proto::explain::v1::Reason;
use mete_proto::types::v1::{CapUsage, Verdict};

use crate::command::Client;
use crate::error::{CliError, Outcome};
use crate::logs::Source;
use crate::output::display::{self, band_name};
use crate::output::shared::{exit_code, exit_signal};

/// The claim label that holds the job's id.
const LABEL: &str = "job";

/// Cancels jobs, and returns a verdict for each.
pub async fn cancel(client: &Client, jobs: Vec<String>, dry_run: bool) -> Outcome<Vec<Verdict>> {
    let request = CancelRequest { jobs, dry_run };
    let answer = client
        .cluster
        .ask_batch(|mut batch| async move { batch.cancel(request).await });
    Ok(answer.await?.jobs)
}

/// The jobs that have not ended: those of a user, or if that is empty, of all.
pub async fn active(client: &Client, user: &str) -> Outcome<Vec<JobRow>> {
    let selection = list::Selection {
        user: user.to_owned(),
        states: list::ACTIVE_STATES.into(),
        ..list::Selection::default()
    };
    Ok(list::list(client, &selection).await?.jobs)
}

/// The user whom the caller's jobs belong to.
pub async fn own_user(client: &Client) -> Outcome<String> {
    if Credentials::of_process().is_none() {
        return Ok(job::user());
    }
    let call = |channel| async move { access(channel).who_am_i(WhoAmIRequest {}).await };
    let answer = client.cluster.read(call).await?;
    Ok(answer.rights.unwrap_or_default().user)
}

/// A job's command line, quoted for a shell, or a placeholder for another user's.
pub fn command(row: &JobRow) -> String {
    if row.redacted {
        "(hidden)".to_owned()
    } else {
        Vec::from_iter(row.command.iter().map(mete_common::shell::quote)).join(" ")
    }
}

/// Why a job waits.
#[derive(Clone, Debug, Default)]
pub struct Wait {
    /// The reason code.
    pub code: String,
    /// The reason in words.
    pub detail: String,
    /// For `CAPPED`: the cap and its numbers.
    pub cap: Option<CapUsage>,
}

impl From<Reason> for Wait {
    fn from(reason: Reason) -> Self {
        Self {
            code: reason.code,
            detail: reason.detail,
            cap: reason.cap,
        }
    }
}

/// Why jobs wait, by name.
pub type Waits = BTreeMap<String, Wait>;

/// Fetches the leader's waiting reason for every waiting job that the framework does not hold back.
pub async fn waits(client: &Client, jobs: &[JobRow]) -> Outcome<Waits> {
    waits_of(client, jobs, reasons::is_waiting).await
}

/// The same for the jobs that match `which`.
pub async fn waits_of(
    client: &Client,
    jobs: &[JobRow],
    which: fn(&JobRow) -> bool,
) -> Outcome<Waits> {
    let has_claim = |job: &&JobRow| which(job) && !reasons::has_no_claim(job);
    let mut waiting = jobs.iter().filter(has_claim);
    let mut waits = match (waiting.next(), waiting.next()) {
        (None, _) => return Ok(Waits::new()),
        (only, None) => claim_waits(client, only).await?,
        (Some(_), Some(_)) => claim_waits(client, None).await?,
    };
    complete_waits(&mut waits, jobs.iter().filter(|job| which(job)));
    Ok(waits)
}

/// The reasons of all waiting claims, or of one job's, by the job that owns the claim.
pub async fn claim_waits(client: &Client, only: Option<&JobRow>) -> Outcome<Waits> {
    let label = only.map(|job| (LABEL.to_owned(), reasons::claimant(job).to_owned()));
    let filter = Filter {
        states: vec!["waiting".to_owned()],
        labels: BTreeMap::from_iter(label),
        ..Filter::default()
    };
    let (_, claims) = client.cluster.list(Kind::Claim, filter).await?;
    Ok(claims.into_iter().filter_map(claim_reason).collect())
}

/// Adds to [`claim_waits`] the waiting jobs that have no claim of their own, or none yet.
pub fn complete_waits<'a>(waits: &mut Waits, jobs: impl Iterator<Item = &'a JobRow>) {
    for job in jobs.filter(|job| !reasons::has_no_claim(job)) {
        // A job that was just submitted or requeued may have no claim or decision yet.
        let reason = waits
            .get(reasons::claimant(job))
            .cloned()
            .unwrap_or_else(|| {
                if reasons::is_between_attempts(job) {
                    return reasons::retry().into();
                }
                let detail = "the leader has not evaluated the job's claim yet";
                reasons::reason(Code::NotDecided.as_str(), "", detail.to_owned()).into()
            });
        waits.insert(job.job.clone(), reason);
    }
}

/// The job that a claim belongs to, and its waiting reason. Of the claims of a job with several
/// partitions, only the preferred one counts.
fn claim_reason(object: Object) -> Option<(String, Wait)> {
    let Some(Content::Claim(row)) = object.object else {
        return None;
    };
    let mut claim = row.status?.claim?;
    let job = claim.labels.remove(LABEL)?;
    let terms = claim.terms.and_then(|it| it.job).unwrap_or_default();
    let wait = Wait {
        code: row.reason,
        detail: row.reason_detail,
        cap: row.cap.map(|cap| *cap),
    };
    (!wait.code.is_empty() && !terms.alternative).then_some((job, wait))
}

/// The name of a state in tables and JSON.
#[must_use]
pub fn state_name(state: JobState) -> String {
    display::bare(state.as_str_name(), "JOB_STATE_")
}

/// Whether the job has an exit code: it has ended, and its command ran.
pub fn has_exit(row: &JobRow) -> bool {
    let some = row.exit_code != 0 || row.exit_signal != 0;
    row.ended_ms != 0 && (some || row.state() == JobState::Completed)
}

/// `7`, `9:11`, or nothing where there is no code.
#[must_use]
pub fn exit(row: &JobRow) -> String {
    match (has_exit(row), row.exit_signal) {
        (false, _) => String::new(),
        (true, 0) => row.exit_code.to_string(),
        (true, signal) => format!("{}:{signal}", row.exit_code),
    }
}

/// An element's display name: `JOB/INDEX` in an array, otherwise the job's id.
#[must_use]
pub fn label(row: &JobRow, element: &Element) -> String {
    if row.array {
        format!("{}/{}", row.job, element.index)
    } else {
        row.job.clone()
    }
}

/// The log of an element's latest attempt, or of the previous one.
///
/// # Errors
/// `NOT_FOUND` if there is no previous attempt; otherwise as [`Source::new`].
pub fn source(row: &JobRow, element: &Element, previous: bool) -> Outcome<Source> {
    let mut reference = element.run.clone();
    let label = label(row, element);
    // While it waits to run again, the attempt that has ended is the previous one.
    let is_requeued = element.state() == JobState::Pending && element.ended_ms != 0;
    if previous
        && !is_requeued
        && let Some(run) = reference.as_mut().and_then(|it| it.run.as_mut())
    {
        if run.attempt <= 1 {
            let message = format!("{label} has no previous attempt");
            return Err(CliError::new(Code::NotFound, message));
        }
        run.attempt = run.attempt.saturating_sub(1);
    }
    Source::new(&label, reference.as_ref(), &element.node_address)
}

/// The error for an unknown job.
pub fn no_job(name: &str) -> CliError {
    CliError::new(Code::NotFound, format!("no job '{name}'"))
}

/// Refuses `action` on another user's job, also one that has no agent to refuse it yet.
pub fn require_owner(row: &JobRow, action: &str) -> Outcome {
    if !row.redacted {
        return Ok(());
    }
    let (job, user) = (&row.job, &row.user);
    let message = format!("{job} belongs to '{user}'; only its owner or an admin may {action}");
    Err(CliError::new(Code::Denied, message))
}

/// A job with its elements and earlier attempts.
#[derive(Clone, Debug)]
pub struct JobDetails {
    /// The summary.
    pub row: JobRow,
    /// As submitted.
    pub spec: JobSpec,
    /// All elements.
    pub elements: Vec<Element>,
    /// Attempts that were followed by another.
    pub past: Vec<PastAttempt>,
    /// The paths of the output files, if there is one element and it was launched.
    pub files: Option<OutputFiles>,
}

/// A job without its elements.
pub(crate) async fn summary(client: &Client, name: &str) -> Outcome<JobRow> {
    let request = GetRequest {
        job: name.to_owned(),
        page_token: String::new(),
        page_size: 1,
    };
    let page = client
        .cluster
        .ask_batch(|mut batch| async move { batch.get(request).await });
    page.await?.row.ok_or_else(|| no_job(name))
}

/// A job and all its elements.
pub async fn get(client: &Client, name: &str) -> Outcome<(JobRow, JobSpec, Vec<Element>)> {
    let details = details(client, name).await?;
    Ok((details.row, details.spec, details.elements))
}

/// How long a step of a running job waits for the control plane: 15 minutes by default.
#[must_use]
pub fn step_patience(client: &Client) -> std::time::Duration {
    client.cluster.timeout().saturating_mul(30)
}

/// Like [`get`], but waits through an outage for up to [`step_patience`].
pub async fn get_for_step(client: &Client, name: &str) -> Outcome<(JobRow, JobSpec, Vec<Element>)> {
    let (started, mut has_warned) = (tokio::time::Instant::now(), false);
    loop {
        let error = match Box::pin(get(client, name)).await {
            Err(error) if error.is_transient() && started.elapsed() < step_patience(client) => {
                error
            }
            found => return found,
        };
        if started.elapsed() >= client.cluster.timeout()
            && !std::mem::replace(&mut has_warned, true)
        {
            crate::output::note(&format!(
                "warning: {}; the step waits for the cluster",
                error.message
            ));
        }
        tokio::time::sleep(watch::RETRY_INTERVAL).await;
    }
}

/// Like [`details`], but also takes several elements, as in `train-41/1-3`. The framework gets only one or all.
pub async fn selection(client: &Client, name: &str) -> Outcome<JobDetails> {
    let range = name
        .split_once('/')
        .and_then(|(job, range)| Some((job, read_indices(range).ok()?)));
    let Some((whole, indices)) = range.filter(|it| it.1.len() > 1) else {
        return details(client, name).await;
    };
    let mut job = details(client, whole).await?;
    job.elements
        .retain(|it| indices.binary_search(&it.index).is_ok());
    job.elements.first().ok_or_else(|| no_job(name))?;
    Ok(job)
}

/// Like [`get`], but includes earlier attempts.
pub async fn details(client: &Client, name: &str) -> Outcome<JobDetails> {
    let (mut elements, mut past) = (Vec::new(), Vec::new());
    let mut page_token = String::new();
    loop {
        let request = GetRequest {
            job: name.to_owned(),
            page_token,
            // The framework summarizes the whole job for each page, so take its largest.
            page_size: u32::MAX,
        };
        let page = client
            .cluster
            .ask_batch(|mut batch| async move { batch.get(request).await });
        let page = page.await?;
        elements.extend(page.elements);
        past.extend(page.past);
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return Ok(JobDetails {
                row: page.row.ok_or_else(|| no_job(name))?,
                spec: page.spec.unwrap_or_default(),
                files: page.files.filter(|_| elements.len() == 1),
                elements,
                past,
            });
        }
    }
}

fn limits(spec: &JobSpec) -> String {
    let (cpu, pids) = (spec.cpu_limit_milli, spec.pids_limit);
    let cpu = (cpu > 0).then(|| format!("{} cpu", mete_model::MilliCpu(cpu)));
    let pids = (pids > 0).then(|| format!("{pids} processes, or the node's limit"));
    let io =
        (spec.io.as_ref()).map(|it| format!("I/O {}", mete_proto::convert::read_disk_io(Some(it))));
    Vec::from_iter([cpu, pids, io].into_iter().flatten()).join(", ")
}

/// The size line of a job: its array spec, or a session's range of executors.
fn size_line(spec: &JobSpec) -> (&'static str, String) {
    let Some(session) = spec.session else {
        return ("array", spec.array.clone());
    };
    let mut range = format!("{} to {}", session.min, session.max);
    if session.closing {
        range += ", until its tasks are done";
    }
    ("executors", range)
}

/// A job's state for people: `SUSPENDED` if all its running elements are, and `UNKNOWN` on an unreachable node.
pub fn shown_state(row: &JobRow) -> String {
    if row.suspended > 0 && row.suspended == row.running {
        "SUSPENDED".to_owned()
    } else {
        known_state(row.state(), &row.reason)
    }
}

/// The same for an element.
#[must_use]
pub fn element_state(element: &mete_proto::batch::v1::Element) -> String {
    if element.state() == JobState::Running && element.reason == Code::Suspended.as_str() {
        "SUSPENDED".to_owned()
    } else {
        known_state(element.state(), &element.reason)
    }
}

/// How many of a job's elements run, and are not suspended.
#[must_use]
pub fn running(row: &JobRow) -> u32 {
    row.running.saturating_sub(row.suspended)
}

/// `UNKNOWN` for work that ran on a node that is unreachable.
fn known_state(state: JobState, reason: &str) -> String {
    if state == JobState::Running && reason == Code::NodeUnreachable.as_str() {
        "UNKNOWN".to_owned()
    } else {
        state_name(state)
    }
}

/// The time since a job's start, without the suspensions of a single one.
#[must_use]
pub fn run_time(row: &JobRow) -> String {
    let is_requeued = !row.array && row.state() == JobState::Pending;
    if row.started_ms == 0 || is_requeued {
        return display::elapsed(0, 0);
    }
    let end = if row.ended_ms > 0 {
        row.ended_ms
    } else {
        row.suspended_since_ms
    };
    display::elapsed(row.started_ms.saturating_add(row.suspended_ms), end)
}

/// `16 running, 8 waiting`: the states that an array's elements are in.
#[must_use]
pub fn counts(row: &JobRow) -> String {
    let parts = [
        (running(row), "running"),
        (row.suspended, "suspended"),
        (row.pending, "waiting"),
        (row.completed, "completed"),
        (row.failed, "failed"),
        (row.cancelled, "cancelled"),
    ];
    let parts = parts.iter().filter(|it| it.0 > 0 && row.array);
    Vec::from_iter(parts.map(|(count, word)| format!("{count} {word}"))).join(", ")
}

/// Whether an element counts as failed: it has ended, and neither completed nor was cancelled.
#[must_use]
pub fn has_failed(element: &Element) -> bool {
    use JobState::{Cancelled, Completed, Pending, Running};
    ![Pending, Running, Completed, Cancelled].contains(&element.state())
}

/// The summary that some elements of an array would have as a job of their own.
#[must_use]
pub fn as_job(row: &JobRow, elements: &[Element]) -> JobRow {
    let count = |wanted: fn(&Element) -> bool| {
        u32::try_from(elements.iter().filter(|it| wanted(it)).count()).unwrap_or(u32::MAX)
    };
    // The one that decides the state comes first.
    let order = |it: &&Element| match it.state() {
        JobState::Running => 0,
        JobState::Pending => 1,
        JobState::Cancelled => 3,
        JobState::Completed => 4,
        JobState::Unspecified
        | JobState::Failed
        | JobState::Timeout
        | JobState::NodeFail
        | JobState::OutOfMemory
        | JobState::Evicted
        | JobState::Deadline => 2,
    };
    let worst = elements
        .iter()
        .min_by_key(order)
        .cloned()
        .unwrap_or_default();
    let has_ended = order(&&worst) > 1;
    let indices = Vec::from_iter(elements.iter().map(|it| it.index));
    JobRow {
        job: format!("{}/{}", row.job, ranges(&indices)),
        state: worst.state,
        array: elements.len() > 1,
        elements: count(|_| true),
        pending: count(|it| it.state() == JobState::Pending),
        running: count(|it| it.state() == JobState::Running),
        completed: count(|it| it.state() == JobState::Completed),
        cancelled: count(|it| it.state() == JobState::Cancelled),
        failed: count(has_failed),
        ended_ms: if has_ended { worst.ended_ms.max(1) } else { 0 },
        exit_code: exit_code(&worst.exit).unwrap_or(0),
        exit_signal: exit_signal(&worst.exit).unwrap_or(0),
        reason: worst.reason,
        ..JobRow::default()
    }
}

/// `0-2,7`, for ascending indices.
#[must_use]
pub fn ranges(indices: &[u32]) -> String {
    let ranges = indices
        .chunk_by(|a, b| a + 1 == *b)
        .map(|range| match range {
            [first, .., last] => format!("{first}-{last}"),
            _ => range[0].to_string(),
        });
    ranges.collect::<Vec<_>>().join(",")
}

/// `owned`, `borrowed`, or how many of the running elements are which. Empty if that is not known.
#[must_use]
pub fn ownership(row: &JobRow) -> String {
    let word = match row.owned_by.as_str() {
        "" => "owned".to_owned(),
        ancestor => format!("owned-by-{ancestor}"),
    };
    match (row.owned, row.borrowed) {
        (0, 0) => String::new(),
        (_, 0) => word,
        (0, _) => "borrowed".to_owned(),
        (owned, borrowed) => format!("{word}:{owned},borrowed:{borrowed}"),
    }
}

/// The longest time for which preemptions have suspended an element. Empty if they have not.
fn paused(elements: &[mete_proto::batch::v1::Element]) -> String {
    let times = elements
        .iter()
        .filter_map(|it| it.details.as_ref()?.suspension);
    let longest = times
        .map(|it| {
            mete_proto::convert::read_suspension(&it)
                .total(display::now())
                .0
        })
        .max();
    longest
        .map(|it| {
            format!(
                "{}, which does not count against the limit",
                display::span(it)
            )
        })
        .unwrap_or_default()
}

/// The job's settings and progress, as names and values.
pub fn sheet(job: &JobDetails) -> Vec<(&'static str, String)> {
    let (row, spec, elements) = (&job.row, &job.spec, &job.elements);
    let marks = [Code::TaskStuck, Code::GpuIdle, Code::Suspended].map(Code::as_str);
    let marked = elements
        .iter()
        .find(|it| marks.contains(&it.reason.as_str()));
    let warning = unreachable::summary_with_limit(elements, spec.time_limit_ms)
        .or_else(|| marked.map(|it| it.message.clone()));
    let suspended = match row.suspended {
        0 => String::new(),
        count => format!(" {count} suspended,"),
    };
    let counts = format!(
        "{} pending, {} running,{suspended} {} completed, {} failed, {} cancelled",
        row.pending,
        running(row),
        row.completed,
        row.failed,
        row.cancelled
    );
    let limit = if !spec.partition_time_limits_ms.is_empty() {
        let limits = spec.partition_time_limits_ms.iter().map(|it| match it {
            (partition, 0) => format!("none in {partition}"),
            (partition, ms) => format!("{} in {partition}", display::span(*ms)),
        });
        Vec::from_iter(limits).join(", ")
    } else if spec.time_limit_ms == 0 {
        String::new()
    } else if spec.time_min_ms > 0 {
        let [limit, min] = [spec.time_limit_ms, spec.time_min_ms].map(display::span);
        format!("{limit}, at least {min}")
    } else {
        display::span(spec.time_limit_ms)
    };
    vec![
        ("job", row.job.clone()),
        ("name", row.full_name.clone()),
        ("state", shown_state(row)),
        ("reason", reasons::current(row).to_owned()),
        ("warning", warning.unwrap_or_default()),
        ("exit", exit(row)),
        ("user", row.user.clone()),
        ("role", row.role.clone()),
        ("quota", ownership(row)),
        ("partition", row.partition.clone()),
        ("qos", row.qos.clone()),
        ("reservation", spec.reservation.clone()),
        (
            "held",
            if row.held_by_operator {
                "by an operator"
            } else {
                ""
            }
            .to_owned(),
        ),
        ("band", band_name(spec.band()).to_owned()),
        ("command", command(row)),
        ("directory", spec.working_directory.clone()),
        (
            "variables",
            if spec.export_all() {
                "all of the submitter's"
            } else {
                ""
            }
            .to_owned(),
        ),
        if row.in_session.is_empty() {
            ("requests", display::shape_text(&spec.shape))
        } else {
            ("runs in", row.in_session.clone())
        },
        ("at most", limits(spec)),
        (
            "switches",
            match spec.max_switches {
                0 => String::new(),
                max => format!("{max}@{}", display::span(spec.switch_wait_ms)),
            },
        ),
        size_line(spec),
        ("elements", if row.array { counts } else { String::new() }),
        ("waited", display::elapsed(row.submitted_ms, row.started_ms)),
        ("elapsed", run_time(row)),
        ("paused", paused(elements)),
        ("limit", limit),
        ("output", spec.files.clone().unwrap_or_default().output),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requeued_job_has_no_run_time() {
        let row = |state: JobState| JobRow {
            state: state.into(),
            started_ms: 1,
            ..JobRow::default()
        };
        assert_ne!(run_time(&row(JobState::Running)), "");
        assert_eq!(run_time(&row(JobState::Pending)), "");
    }

    #[test]
    fn sheet_counts_suspended_elements() {
        let job = JobDetails {
            row: JobRow {
                array: true,
                running: 3,
                suspended: 2,
                ..JobRow::default()
            },
            spec: JobSpec::default(),
            elements: Vec::new(),
            past: Vec::new(),
            files: None,
        };
        let counts = "0 pending, 1 running, 2 suspended, 0 completed, 0 failed, 0 cancelled";
        assert!(sheet(&job).contains(&("elements", counts.to_owned())));
    }
}
