//! The list of jobs: the user's first, then the newest. A change of state moves no row.

use maud::{Markup, html};
use mete_cli::error::CliError;
use mete_cli::jobs::{self, Wait, Waits, reasons};
use mete_cli::output::display;
use mete_proto::batch::v1::{JobRow, JobState};

use crate::query::Query;
use crate::reader::{Loaded, Reader};
use crate::widgets::{badge, bar, empty, link_to, paged, search, table, tabs, text};

const PAGE_SIZE: usize = 100;
const MAX_COMMAND_CHARS: usize = 200;

/// A value of `state` in the URL, its name, and the jobs that it selects.
type Group = (&'static str, &'static str, fn(&JobRow) -> bool);

const GROUPS: [Group; 5] = [
    ("", "All", |_| true),
    ("waiting", "Waiting", is_waiting),
    ("running", "Running", |it| it.state() == JobState::Running),
    ("finished", "Finished", |it| it.ended_ms != 0),
    ("failed", "Failed", |it| it.failed > 0),
];

/// An array may wait and run at once.
pub(super) fn is_waiting(job: &JobRow) -> bool {
    (job.pending > 0 || job.state() == JobState::Pending) && job.ended_ms == 0
}

pub(super) async fn render(reader: &Reader<'_>, query: &Query) -> Loaded<Markup> {
    let state = query.get("state");
    let unknown = || CliError::flag("state", "expected waiting, running, finished or failed");
    let group = GROUPS.iter().find(|it| it.0 == state).ok_or_else(unknown)?;
    if !reader.has_batch().await? {
        return Ok(empty(
            "No batch framework has registered. Start one with: mete batch start",
        ));
    }
    let fetch = |client| async move {
        let jobs = jobs::fetch(&client, "", &[]).await?;
        let (waits, rows) = (
            jobs::waits_of(&client, &jobs, is_waiting).await?,
            jobs.len(),
        );
        Ok(((jobs, waits), rows))
    };
    let (loaded, user) = tokio::join!(reader.read("", fetch), reader.user());
    let ((all, waits), user) = (&*loaded?, user?);
    let only_mine = !["", "0", "false"].contains(&query.get("mine"));
    let mut jobs: Vec<&JobRow> = all
        .iter()
        .filter(|it| !only_mine || it.user == *user)
        .collect();
    // Only the framework can resolve Slurm's ids of array elements, such as `41_7`.
    let (id, mut by_id) = (query.get("search"), None);
    if id.starts_with(|it: char| it.is_ascii_digit()) {
        by_id = reader.job(id).await.ok().map(|it| it.row.job.clone());
    }
    jobs.retain(|it| {
        by_id.as_ref() == Some(&it.job)
            || query.matches(|| {
                let (reason, state) = (reason(it, waits).0, jobs::state_name(it.state()));
                [
                    &*it.job,
                    &it.user,
                    &it.role,
                    &state,
                    &reason,
                    &it.command.join(" "),
                ]
                .join(" ")
            })
    });
    let counts = GROUPS.map(|(value, name, has)| {
        (
            value.to_owned(),
            format!("{name} {}", jobs.iter().filter(|it| has(it)).count()),
        )
    });
    jobs.retain(|it| group.2(it));
    jobs.sort_by_key(|it| it.user != *user);
    let (shown, pages) = paged(query, &jobs, PAGE_SIZE);
    let if_empty = if all.is_empty() {
        "There are no jobs yet. Submit one with: mete submit -- sleep 60"
    } else {
        "No job matches these filters."
    };
    let mine = html! {
        label { input type="checkbox" name="mine" value="1" checked[only_mine]; "Only mine" }
    };
    let headings = [
        "Job", "State", "User", "Role", "Progress", "Time", "Exit", "Reason",
    ];
    Ok(html! {
        div.toolbar {
            (tabs(query, "state", state, counts))
            (search(query, "name, user, role, reason", "state", mine))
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
            (table(headings, shown.iter().map(|it| row(it, waits)), if_empty))
            (pages)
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
    waiting.unwrap_or_else(|| (job.reason.clone(), String::new()))
}

fn row(job: &JobRow, waits: &Waits) -> (String, [Markup; 8]) {
    let (code, detail) = reason(job, waits);
    let command: String = command(job).chars().take(MAX_COMMAND_CHARS).collect();
    let cells = [
        html! {
            div.job {
                input type="checkbox" name="job" value=(job.job) aria-label={"Select " (job.job)}
                    disabled[job.ended_ms != 0];
                div { (link_to("job", &job.job)) small { (command) } }
            }
        },
        badge(&jobs::state_name(job.state())),
        text(&job.user),
        text(&job.role),
        progress(job),
        html! {
            (display::elapsed(job.started_ms, job.ended_ms))
            @if job.ended_ms != 0 { small { (display::ago(job.ended_ms)) " ago" } }
            @else if job.started_ms == 0 { small { "waits " (display::ago(job.submitted_ms)) } }
        },
        html! {
            @if job.exit_signal > 0 { "signal " (job.exit_signal) } @else { (jobs::exit(job)) }
        },
        html! { @if !code.is_empty() { code { (code) } small { (detail) } } },
    ];
    (format!("job-{}", job.job), cells)
}

/// The command line, quoted so that it can be pasted into a shell.
pub(super) fn command(job: &JobRow) -> String {
    let quoted = shlex::try_join(job.command.iter().map(String::as_str));
    quoted
        .ok()
        .filter(|_| !job.redacted)
        .unwrap_or_else(|| jobs::command(job))
}

/// One bar for all elements of an array; nothing for a single job.
pub(super) fn progress(job: &JobRow) -> Markup {
    let parts = [
        ("completed", job.completed),
        ("failed", job.failed),
        ("cancelled", job.cancelled),
        ("running", job.running),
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
