//! The list of jobs: by default the user's first, then the newest. A change of state moves no row.
//!
//! It reads a limited part of the queue and the history at a time, and links to the next one.

use std::sync::Arc;

use maud::{Markup, html};
use mete_cli::error::CliError;
use mete_cli::jobs::list::{self, ACTIVE_STATES, ENDED_STATES, Listed, Selection};
use mete_cli::jobs::reasons::is_waiting;
use mete_cli::jobs::{self, Wait, Waits, reasons};
use mete_cli::output::display;
use mete_model::MilliCpu;
use mete_proto::batch::v1::{JobRow, JobState};

use super::job_order;
use crate::query::Query;
use crate::reader::{Loaded, Reader};
use crate::widgets::{
    badge, bar, empty, link_job, node_list, paged, search, table_with, tabs, text,
};

const PAGE_SIZE: usize = 100;
/// The jobs that are read, counted and searched at a time.
const PART_SIZE: usize = 2_000;
const MAX_COMMAND_CHARS: usize = 200;
const HEADINGS: [&str; 12] = [
    "Job",
    "State",
    "User",
    "Role",
    "Partition",
    "CPUs",
    "GPUs",
    "Nodes",
    "Progress",
    "Time",
    "Exit",
    "Reason",
];
const PARTITION_COLUMN: usize = 4;

/// A value of `state` in the URL, its name, the jobs that it selects, and the states they can have.
type Group = (
    &'static str,
    &'static str,
    fn(&JobRow) -> bool,
    &'static [JobState],
);

const GROUPS: [Group; 6] = [
    ("", "All", |_| true, &[]),
    ("waiting", "Waiting", is_waiting, &ACTIVE_STATES),
    (
        "running",
        "Running",
        |it| it.state() == JobState::Running && (it.suspended == 0 || it.running > it.suspended),
        &[JobState::Running],
    ),
    (
        "suspended",
        "Suspended",
        |it| it.suspended > 0,
        &[JobState::Running],
    ),
    ("finished", "Finished", |it| it.ended_ms != 0, &ENDED_STATES),
    (
        "failed",
        "Failed",
        |it| it.failed > 0,
        &STATES_WITH_FAILURES,
    ),
];

/// An array that has failed elements may still run, or have been cancelled.
const STATES_WITH_FAILURES: [JobState; 8] = [
    JobState::Running,
    JobState::Failed,
    JobState::Timeout,
    JobState::Cancelled,
    JobState::NodeFail,
    JobState::OutOfMemory,
    JobState::Evicted,
    JobState::Deadline,
];

/// Jobs, and why they wait.
type Part = Arc<(Listed, Waits)>;

async fn read(
    reader: &Reader<'_>,
    user: &str,
    states: &[JobState],
    below: Option<u64>,
) -> Loaded<Part> {
    let selection = Selection {
        user: user.to_owned(),
        states: states.to_vec(),
        history: true,
        below,
        limit: Some(PART_SIZE),
        ..Selection::default()
    };
    let key = format!("{selection:?}");
    let fetch = |client| async move {
        let listed = list::list(&client, &selection).await?;
        let waits = jobs::waits_of(&client, &listed.jobs, is_waiting).await?;
        let rows = listed.jobs.len();
        Ok(((listed, waits), rows))
    };
    reader.read(&key, fetch).await
}

/// The job that a search names by its id or number, wherever it is. Only the framework can resolve
/// Slurm's ids of array elements, such as `41_7`.
async fn named_job(reader: &Reader<'_>, search: &str) -> Option<JobRow> {
    let is_number = |text: &str| text.starts_with(|it: char| it.is_ascii_digit());
    if !is_number(search) && !search.rsplit('-').next().is_some_and(is_number) {
        return None;
    }
    Some(reader.job(search).await.ok()?.row.clone())
}

/// The jobs that match the search.
fn matching<'a>(query: &Query, part: &'a Part, named: Option<&'a JobRow>) -> Vec<&'a JobRow> {
    let (listed, waits) = &**part;
    let is_named = |job: &JobRow| named.is_some_and(|it| it.job == job.job);
    let fields = |job: &JobRow| {
        let (reason, state) = (reason(job, waits).0, jobs::shown_state(job));
        let command = job.command.join(" ");
        [
            &*job.job,
            &job.full_name,
            &job.nodes.join(" "),
            &job.user,
            &job.role,
            &job.partition,
            &job.qos,
            &state,
            &reason,
            &command,
        ]
        .join(" ")
    };
    let jobs = listed.jobs.iter();
    let jobs = jobs.filter(|it| is_named(it) || query.matches(|| fields(it)));
    let elsewhere = named.filter(|_| !listed.jobs.iter().any(is_named));
    elsewhere.into_iter().chain(jobs).collect()
}

/// Links to the other parts of a long list.
fn other_parts(query: &Query, older: Option<u64>, is_newest: bool) -> Markup {
    html! {
        @if older.is_some() || !is_newest {
            nav #parts.pages aria-label="Older and newer jobs" {
                span.muted { "Lists, counts and searches cover " (PART_SIZE) " jobs at a time." }
                @if !is_newest { a href=(query.with("below", "")) { "Newest jobs" } }
                @if let Some(below) = older {
                    a href=(query.with("below", &below.to_string())) { "Older jobs" }
                }
            }
        }
    }
}

/// With `is_own`, it has only the user's jobs, and no way to show others.
pub(super) async fn render(reader: &Reader<'_>, query: &Query, is_own: bool) -> Loaded<Markup> {
    let state = query.get("state");
    let unknown = || {
        CliError::flag(
            "state",
            "expected waiting, running, suspended, finished or failed",
        )
    };
    let group = GROUPS.iter().find(|it| it.0 == state).ok_or_else(unknown)?;
    if !reader.has_batch().await? {
        return Ok(empty(
            "No batch framework has registered. Start one with: mete batch start",
        ));
    }
    let user = reader.user().await?;
    let only_mine = is_own || !["", "0", "false"].contains(&query.get("mine"));
    let (owner, below) = (
        if only_mine { user.as_str() } else { "" },
        query.get("below").parse().ok(),
    );
    let newest = read(reader, owner, &[], None).await;
    let is_whole = newest.as_ref().is_ok_and(|it| it.0.older.is_none());
    let part = match &newest {
        Ok(newest) if is_whole && below.is_none() => Arc::clone(newest),
        Ok(_) | Err(_) => read(reader, owner, group.3, below).await?,
    };
    let named = named_job(reader, query.get("search")).await;
    let named = named.as_ref().filter(|it| !only_mine || it.user == *user);
    let ((listed, waits), mut jobs) = (&*part, matching(query, &part, named));
    let counted = newest.as_ref().ok().map(|it| matching(query, it, named));
    let counts = GROUPS.map(|(value, name, has, _)| {
        let all = counted.iter().flatten();
        let label = match all.filter(|it| has(it)).count() {
            count if is_whole => format!("{name} {count}"),
            0 => name.to_owned(),
            count => format!("{name} {count}+"),
        };
        (value.to_owned(), label)
    });
    jobs.retain(|it| group.2(it));
    jobs.sort_by_key(|it| it.user != *user);
    job_order::sort(query, &mut jobs)?;
    let (shown, pages) = paged(query, &jobs, PAGE_SIZE);
    let if_empty =
        if is_whole && below.is_none() && (is_own || !only_mine) && listed.jobs.is_empty() {
            "There are no jobs yet. Submit one with: mete submit -- sleep 60"
        } else {
            "No job matches these filters."
        };
    let mine = html! {
        @if !is_own { label { input type="checkbox" name="mine" value="1" checked[only_mine]; "Only mine" } }
        @if !query.get("sort").is_empty() { input type="hidden" name="sort" value=(query.get("sort")); }
    };
    let mut headings = HEADINGS.to_vec();
    // Without a site policy, only Slurm jobs have a partition or a QOS.
    let has_partitions = listed
        .jobs
        .iter()
        .any(|it| !it.partition.is_empty() || !it.qos.is_empty());
    if !has_partitions {
        headings.remove(PARTITION_COLUMN);
    }
    let rows = shown.iter().map(|it| row(it, waits, has_partitions));
    Ok(html! {
        div.toolbar {
            (tabs(query, "state", state, counts))
            (search(query, "name, user, role, node", "state", mine))
        }
        div #missing {
            @for warning in listed.missing.warnings() { p.banner.warn { b { "Warning: " } (warning) } }
        }
        form #jobs.card method="post" action="action" {
            @if shown.iter().any(|it| it.ended_ms == 0) {
                div #buttons.buttons {
                    label { input #all type="checkbox"; "Select all" }
                    button name="verb" value="hold" { "Hold" }
                    button name="verb" value="release" { "Release" }
                    button.danger name="verb" value="cancel" { "Cancel" }
                }
            }
            (table_with(&headings, |it| job_order::header(query, it), rows, if_empty))
            (pages)
            (other_parts(query, listed.older, below.is_none()))
        }
    })
}

/// The code and the text of why a job waits or has ended.
fn reason(job: &JobRow, waits: &Waits) -> (String, String) {
    let held = reasons::held_back(job).map(Wait::from);
    let waiting = held
        .or_else(|| waits.get(&job.job).cloned())
        .filter(|_| is_waiting(job))
        .map(|it| (it.code, it.detail));
    waiting.unwrap_or_else(|| (reasons::current(job).to_owned(), String::new()))
}

fn row(job: &JobRow, waits: &Waits, has_partitions: bool) -> (String, Vec<Markup>) {
    let (code, detail) = reason(job, waits);
    let command: String = jobs::command(job).chars().take(MAX_COMMAND_CHARS).collect();
    let mut cells = vec![
        html! {
            div.job {
                input type="checkbox" name="job" value=(job.job) aria-label={"Select " (job.job)}
                    disabled[job.ended_ms != 0];
                div { span { (link_job(job)) } small { (command) } }
            }
        },
        badge(&jobs::shown_state(job)),
        text(&job.user),
        html! { (job.role) @if job.owned > 0 || job.borrowed > 0 { small { (jobs::ownership(job)) } } },
        html! { (job.partition) @if !job.qos.is_empty() { small { "QOS\u{a0}" (job.qos) } } },
        html! { @if job.cpu_milli > 0 { (MilliCpu(job.cpu_milli)) } },
        html! { @if job.gpu_milli > 0 { (MilliCpu(job.gpu_milli)) } },
        text(node_list(&job.nodes)),
        progress(job),
        html! {
            (jobs::run_time(job))
            @if job.ended_ms != 0 { small { (display::ago(job.ended_ms)) " ago" } }
            @else if job.started_ms == 0 { small { "waits " (display::ago(job.submitted_ms)) } }
        },
        html! {
            @if job.exit_signal > 0 { "signal " (job.exit_signal) } @else { (jobs::exit(job)) }
        },
        html! { @if !code.is_empty() { code { (code) } small { (detail) } } },
    ];
    if !has_partitions {
        cells.remove(PARTITION_COLUMN);
    }
    (format!("job-{}", job.job), cells)
}

/// One bar for all elements of an array; nothing for a single job.
pub(super) fn progress(job: &JobRow) -> Markup {
    let parts = [
        ("completed", job.completed),
        ("failed", job.failed),
        ("cancelled", job.cancelled),
        ("running", jobs::running(job)),
        ("suspended", job.suspended),
        ("pending", job.pending),
    ]
    .map(|(name, count)| (name, u64::from(count)));
    let words = parts
        .iter()
        .filter(|it| it.1 > 0)
        .map(|(name, count)| format!("{count}\u{a0}{name}"));
    html! {
        @if job.array {
            (bar(&parts, job.elements.into()))
            small { (words.collect::<Vec<_>>().join(", ")) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_adds_named_job() {
        let row = |job: &str| JobRow {
            job: job.to_owned(),
            ..JobRow::default()
        };
        let listed = Listed {
            jobs: vec![row("a-70"), row("a-8")],
            ..Listed::default()
        };
        let (part, query) = (Arc::new((listed, Waits::new())), Query::parse(b"search=7"));
        for (named, expected) in [("a-7", "a-7 a-70"), ("a-8", "a-70 a-8")] {
            let named = row(named);
            let found = matching(&query, &part, Some(&named));
            let names: Vec<&str> = found.iter().map(|it| it.job.as_str()).collect();
            assert_eq!(names.join(" "), expected);
        }
    }

    #[test]
    fn links_to_older_jobs() {
        let query = Query::parse(b"state=finished");
        assert_eq!(other_parts(&query, None, true).into_string(), "");
        let links = other_parts(&query, Some(41), true).into_string();
        assert!(links.contains("?state=finished&amp;below=41"), "{links}");
    }
}
