//! One job: why it waits or failed, its log, its attempts and its settings.

use maud::{Markup, html};
use mete_cli::explain;
use mete_cli::jobs::reasons::is_waiting;
use mete_cli::jobs::{self, JobDetails, state_name, unreachable};
use mete_cli::output::display;
use mete_proto::batch::v1::{Element, JobState};

use super::jobs::progress;
use super::{explanation, job_log, job_usage};
use crate::query::{Query, link};
use crate::reader::{Loaded, Reader};
use crate::widgets::{badge, date, facts, link_to, or_missing, paged, section, table, tabs, text};

const PAGE_SIZE: usize = 25;

pub(super) async fn render(reader: &Reader<'_>, query: &Query) -> Loaded<Markup> {
    let mut job = reader.job(query.get("name")).await?;
    let mut index = query.get("index").to_owned();
    // The name may be an element's. Show the whole job, because the buttons act on all of it.
    if let [element] = &job.elements[..]
        && job.row.elements > 1
    {
        index = element.index.to_string();
        job = reader.job(&job.row.job).await?;
    }
    let row = &job.row;
    let selected = match index.as_str() {
        "" if row.ended_ms != 0 && row.failed > 0 => first_failed(&job),
        "" => job.elements.iter().min_by_key(|it| it.run.is_none()),
        _ => job.elements.iter().find(|it| index.parse() == Ok(it.index)),
    };
    let (held, waiting, usage) = tokio::join!(
        holdings(reader, selected),
        why_waiting(reader, &job),
        job_usage::render(reader, &job, selected)
    );
    let is_held = job.spec.conditions.as_ref().is_some_and(|it| it.held) || row.waits == "HELD";
    let unreachable = unreachable::summary_with_limit(&job.elements, job.spec.time_limit_ms);
    let sheet = jobs::sheet(&job)
        .into_iter()
        .filter(|it| !["job", "name", "state", "elements"].contains(&it.0));
    let dates = [
        ("submitted", row.submitted_ms),
        ("started", row.started_ms),
        ("ended", row.ended_ms),
    ];
    let sheet = sheet.chain(held).chain(dates.map(|it| (it.0, date(it.1))));
    Ok(html! {
        div #summary.toolbar {
            p.summary { (badge(&jobs::shown_state(row))) " " (job.spec.full_name) }
            div.progress { (progress(row)) }
            @if row.failed > 0 && !row.is_session {
                form #again.buttons method="post" action="action" {
                    input type="hidden" name="job" value=(row.job);
                    button #rerun name="verb" value="rerun" {
                        @if row.array && !job.spec.gang { "Run the " (row.failed) " failed again" } @else { "Run again" }
                    }
                }
            }
            @if row.ended_ms == 0 {
                form.buttons method="post" action="action" {
                    input type="hidden" name="job" value=(row.job);
                    @if is_held { button #release name="verb" value="release" { "Release" } }
                    @else if is_waiting(row) { button #hold name="verb" value="hold" { "Hold" } }
                    button #cancel.danger name="verb" value="cancel" { "Cancel job" }
                }
            }
        }
        @if let Some(warning) = unreachable {
            p #unreachable.banner.warn { (warning) }
        }
        (waiting)
        (why_ended(&job))
        (job_log::render(&job, selected, query.get("attempt").parse().ok()))
        (section("attempts", "Attempts", attempts(query, &job)))
        div #more.columns {
            (section("usage", "Requested and used", usage))
            (section("details", "Details", facts(sheet)))
        }
    })
}

/// What a running element was granted, with its cores and port numbers.
async fn holdings(
    reader: &Reader<'_>,
    element: Option<&Element>,
) -> Option<(&'static str, String)> {
    let run = element
        .filter(|it| it.state() == JobState::Running)?
        .run
        .as_ref()?;
    let task = reader
        .task(&format!(
            "{}/{}",
            run.framework_id,
            display::run(run.run.as_ref()?)
        ))
        .await
        .ok()?;
    Some((
        "holds",
        format!("{} on {}", display::amounts(&task.resources), task.node),
    ))
}

/// Why the job waits or, if all of it runs, which preemptions are due.
async fn why_waiting(reader: &Reader<'_>, job: &JobDetails) -> Markup {
    if job.row.ended_ms != 0 {
        return html! {};
    }
    let answer = reader
        .why(explain::Kind::Job, &job.row.job, job.elements.len())
        .await;
    if !is_waiting(&job.row) {
        let answer = answer.unwrap_or_default();
        return html! {
            @for reason in answer.reasons.iter().filter(|it| it.code == "RECLAIMING") {
                p.banner.warn { b { "Warning: " } (reason.detail) }
            }
        };
    }
    let title = if job.row.running > 0 {
        "Why the rest waits"
    } else {
        "Why it waits"
    };
    section(
        "why",
        title,
        or_missing(answer.map(|it| explanation::reasons(&it))),
    )
}

fn first_failed(job: &JobDetails) -> Option<&Element> {
    job.elements.iter().find(|it| jobs::has_failed(it))
}

fn why_ended(job: &JobDetails) -> Markup {
    let failed = first_failed(job);
    let cancelled = || {
        job.elements
            .iter()
            .find(|it| it.state() == JobState::Cancelled && !it.reason.is_empty())
    };
    let Some(element) = failed.or_else(|| cancelled().filter(|_| job.row.ended_ms != 0)) else {
        return html! {};
    };
    let exit = display::exit(&element.exit);
    let body = html! {
        p.lead { (outcome(&element.reason, &element.message)) }
        p {
            a href=(attempt_link(job, element.index, None)) { (jobs::label(&job.row, element)) }
            " ended"
            @if !exit.is_empty() {
                " with " @if !exit.starts_with("signal") { "exit status " } (exit)
            }
            @if !element.node.is_empty() { " on " (link_to("node", &element.node)) } "."
            @if job.row.failed > 1 { " It is the first of " (job.row.failed) " that failed." }
            @if !element.reason.is_empty() {
                " For advice, run " code { "mete help " (element.reason) }
            }
        }
    };
    section(
        "failure",
        if failed.is_some() {
            "Why it failed"
        } else {
            "Why it ended"
        },
        body,
    )
}

fn outcome(reason: &str, message: &str) -> Markup {
    html! { @if !reason.is_empty() { code { (reason) } " " } (message) }
}

fn attempt_link(job: &JobDetails, index: u32, attempt: Option<u32>) -> String {
    let attempt = attempt.map(|it| it.to_string()).unwrap_or_default();
    link(
        "job",
        [
            ("name", &*job.row.job),
            ("index", &index.to_string()),
            ("attempt", &attempt),
        ],
    )
}

fn attempts(query: &Query, job: &JobDetails) -> Markup {
    let earlier = job.past.iter().map(|it| Element {
        index: it.index,
        attempt: it.attempt,
        state: it.state,
        node: it.node.clone(),
        reason: it.reason.clone(),
        message: it.message.clone(),
        started_ms: it.started_ms,
        ended_ms: it.ended_ms,
        exit: it.exit,
        ..Element::default()
    });
    let earlier: Vec<_> = earlier.collect();
    let mut all: Vec<_> = earlier.iter().map(|it| (it, Some(it.attempt))).collect();
    all.extend(job.elements.iter().map(|it| (it, None)));
    all.sort_by_key(|it| it.0.index);
    let mut counts = std::collections::BTreeMap::<JobState, usize>::new();
    for (element, _) in &all {
        *counts.entry(element.state()).or_default() += 1;
    }
    let word = |state| state_name(state).to_lowercase();
    let wanted = query.get("state");
    let state = counts.keys().copied().find(|it| word(*it) == wanted);
    all.retain(|it| wanted.is_empty() || Some(it.0.state()) == state);
    let choices = counts
        .iter()
        .map(|(it, count)| (word(*it), format!("{} {count}", word(*it))));
    let (shown, pages) = paged(query, &all, PAGE_SIZE);
    let rows = shown.iter().map(|(it, earlier)| {
        // A pending element still describes its previous attempt.
        let unstarted = Element::default();
        let ran = if it.state() == JobState::Pending {
            &unstarted
        } else {
            *it
        };
        let cells = [
            html! {
                a href=(attempt_link(job, it.index, *earlier)) { (jobs::label(&job.row, it)) }
            },
            html! { @if ran.attempt > 0 { (ran.attempt) } },
            badge(&jobs::element_state(it)),
            html! {
                (link_to("node", &ran.node))
                @for other in ran.nodes.iter().skip(1) { " " (link_to("node", &other.node)) }
            },
            text(display::elapsed(ran.started_ms, ran.ended_ms)),
            text(display::exit(&ran.exit)),
            outcome(&ran.reason, &ran.message),
        ];
        (
            format!("attempt-{}-{}", it.index, earlier.unwrap_or(0)),
            cells,
        )
    });
    let headings = [
        "Element", "Attempt", "State", "Node", "Time", "Exit", "Reason",
    ];
    html! {
        @if job.row.array {
            @let any = std::iter::once((String::new(), "all".to_owned()));
            (tabs(query, "state", wanted, any.chain(choices)))
        }
        (table(headings, rows, "No attempt is in this state."))
        (pages)
    }
}
