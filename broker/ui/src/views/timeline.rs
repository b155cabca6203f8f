//! Bookings, maintenance, running work and expected starts along one time axis.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use maud::{Markup, html};
use mete_cli::command::Client;
use mete_cli::error::CliError;
use mete_cli::jobs::list::{self, ACTIVE_STATES, Selection};
use mete_cli::jobs::starts::{self, SHORT_WAIT, Starts};
use mete_cli::output::display;
use mete_cli::tasks;
use mete_client::calendar::{Calendar, summary};
use mete_model::{Span, Timestamp};
use mete_proto::admin::v1::{Filter, Kind, Task};
use mete_proto::batch::v1::JobRow;

use crate::query::Query;
use crate::reader::{Loaded, Reader};
use crate::widgets::{
    empty, link_job, link_task, link_to, node_list, percent, search, seconds, section, tabs,
};

const RANGES: [(&str, &str); 5] = [
    ("1h", "Hour"),
    ("6h", "6 hours"),
    ("1d", "Day"),
    ("7d", "Week"),
    ("30d", "Month"),
];
const DEFAULT_RANGE: &str = "1d";

/// The columns of the axis. The first is the past.
const COLUMNS: u64 = 7;
const MAX_ROWS: usize = 40;
const MAX_JOBS: usize = 20_000;

/// The unfinished jobs by id.
type Jobs = BTreeMap<String, JobRow>;

/// One line.
struct Lane {
    name: Markup,
    /// What a search matches, besides `what`.
    words: String,
    what: String,
    when: String,
    /// The CSS class of its bars.
    class: &'static str,
    periods: Vec<Range<u64>>,
}

pub(super) async fn render(reader: &Reader<'_>, query: &Query) -> Loaded<Markup> {
    let range = Some(query.get("range"))
        .filter(|it| !it.is_empty())
        .unwrap_or(DEFAULT_RANGE);
    let ahead = RANGES
        .iter()
        .find(|it| it.0 == range)
        .and_then(|it| it.0.parse::<Span>().ok());
    let ahead = ahead
        .ok_or_else(|| CliError::flag("range", "expected 1h, 6h, 1d, 7d or 30d"))?
        .0;
    let (now, has_batch) = (display::now().0, reader.has_batch().await?);
    let axis = now - ahead / (COLUMNS - 1)..now + ahead;
    let live = Filter {
        states: tasks::LIVE.map(str::to_owned).into(),
        ..Filter::default()
    };
    let queue = |client: Client| async move {
        let selection = Selection {
            states: ACTIVE_STATES.into(),
            limit: Some(MAX_JOBS),
            ..Selection::default()
        };
        let jobs = if has_batch {
            list::list(&client, &selection).await?.jobs
        } else {
            Vec::new()
        };
        let (starts, rows) = (
            Starts::fetch(&client, &Vec::from_iter(&jobs), SHORT_WAIT).await,
            jobs.len(),
        );
        Ok((
            (
                jobs.into_iter()
                    .map(|it| (it.job.clone(), it))
                    .collect::<Jobs>(),
                starts,
            ),
            rows,
        ))
    };
    let (calendar, tasks, queue) = tokio::join!(
        reader.read("", |client| async move {
            Ok((Calendar::fetch(&client.cluster).await?, 0))
        }),
        reader.list(Kind::Task, live, tasks::of, tasks::run_name),
        reader.read("", queue)
    );
    let chart = |lanes, if_empty| chart(query, &axis, lanes, if_empty);
    let running = running(
        &tasks?,
        queue.as_ref().map_or(&Jobs::new(), |it| &it.0),
        now,
    );
    let expected = queue.map(|queue| {
        let (jobs, starts) = &*queue;
        let unknown = jobs.values().filter(|it| it.pending > 0 && starts.of(&it.job) == 0).count();
        html! {
            (chart(expected(jobs, starts), "No start is expected."))
            p.muted {
                "Estimates assume that all jobs use their time limits, and that no others arrive."
                @if unknown > 0 { " " a href="jobs?state=waiting" { "Without an estimate: " (display::count(unknown, "job")) } "." }
            }
        }
    });
    Ok(html! {
        div.toolbar {
            (tabs(query, "range", range, RANGES.map(|it| (it.0.to_owned(), it.1.to_owned()))))
            (search(query, "name, user, role, node", "range", html! {}))
        }
        (section("calendar", "Bookings and maintenance", chart(entries(&*calendar?, &axis), "The calendar is empty. To add to it, see: mete calendar --help")))
        (section("running", "Running", chart(running, "Nothing runs.")))
        (section("expected", "Expected starts", crate::widgets::or_missing(expected)))
    })
}

fn entries(calendar: &Calendar, axis: &Range<u64>) -> Vec<Lane> {
    let mut entries: Vec<_> = calendar.entries.iter().collect();
    entries.sort_by_key(|it| it.schedule.next(display::now()).map(|it| it.start));
    let lanes = entries.into_iter().map(|it| Lane {
        name: html! { b { (it.name) } " " (it.comment) },
        words: format!("{} {} {:?}", it.name, it.comment, it.nodes),
        what: format!("{} of {}", it.kind(), summary(it)),
        when: it.schedule.to_string(),
        class: if it.is_booking() { "lent" } else { "failed" },
        periods: it
            .schedule
            .within(Timestamp(axis.start)..Timestamp(axis.end))
            .map(|it| it.start.0..it.end.0)
            .collect(),
    });
    lanes.collect()
}

fn job_lane(id: &str, jobs: &Jobs, nodes: &[impl AsRef<str>], period: Range<u64>) -> Lane {
    let (job, names) = (
        jobs.get(id),
        nodes
            .iter()
            .map(AsRef::as_ref)
            .collect::<Vec<_>>()
            .join(" "),
    );
    Lane {
        name: job.map_or_else(|| link_to("job", id), link_job),
        words: format!("{id} {} {names}", job.map_or("", |it| &it.full_name)),
        what: format!(
            "{} on {}",
            job.map(|it| format!("{} in {}", it.user, it.role))
                .unwrap_or_default(),
            node_list(nodes)
        ),
        when: String::new(),
        class: "running",
        periods: vec![period],
    }
}

/// A lane for each job and each other task; those that end first come first.
fn running(tasks: &[Task], jobs: &Jobs, now: u64) -> Vec<Lane> {
    let mut groups: BTreeMap<Result<&String, usize>, Vec<&Task>> = BTreeMap::new();
    for (index, task) in tasks.iter().enumerate() {
        groups
            .entry(
                task.labels
                    .get("job")
                    .filter(|it| jobs.contains_key(*it))
                    .ok_or(index),
            )
            .or_default()
            .push(task);
    }
    let lanes = groups.into_iter().map(|(job, tasks)| {
        let is_suspended = tasks.iter().all(|it| tasks::suspended_since(it) > 0);
        let ends = tasks.iter().map(|it| {
            if it.time_limit_ms == 0 || is_suspended {
                u64::MAX
            } else {
                it.launched_ms
                    .max(it.running_ms)
                    .saturating_add(it.time_limit_ms)
                    .saturating_add(it.suspension.map_or(0, |it| it.earlier_ms))
            }
        });
        let (start, end) = (
            tasks.iter().map(|it| it.launched_ms).min().unwrap_or(now),
            ends.fold(now, u64::max),
        );
        let nodes = Vec::from_iter(tasks.iter().map(|it| &it.node).collect::<BTreeSet<_>>());
        let mut lane = job_lane(
            &job.cloned().unwrap_or_else(|_| tasks::label(tasks[0])),
            jobs,
            &nodes,
            start..end,
        );
        if job.is_err() {
            lane.name = link_task(tasks[0]);
            lane.what = format!("{} in {}{}", tasks[0].framework, tasks[0].role, lane.what);
        }
        (lane.class, lane.when) = match end {
            _ if is_suspended => ("endless", "suspended".to_owned()),
            u64::MAX => ("endless", "no time limit".to_owned()),
            _ => ("running", format!("ends within {}", seconds(end - now))),
        };
        lane
    });
    let mut lanes: Vec<Lane> = lanes.collect();
    lanes.sort_by_key(|it| it.periods[0].end);
    lanes
}

fn expected(jobs: &Jobs, starts: &Starts) -> Vec<Lane> {
    let mut starts: Vec<_> = starts.by_job.values().collect();
    starts.sort_by_key(|it| it.start_ms);
    // An end of 0 is unknown.
    let lanes = starts.into_iter().map(|it| Lane {
        class: "wanted",
        when: starts::describe(it.start_ms),
        ..job_lane(
            &it.job,
            jobs,
            &it.nodes,
            it.start_ms..it.end_ms.wrapping_sub(1),
        )
    });
    lanes.collect()
}

fn chart(query: &Query, axis: &Range<u64>, mut lanes: Vec<Lane>, if_empty: &str) -> Markup {
    let if_empty = if lanes.is_empty() {
        if_empty
    } else {
        "Nothing matches the search."
    };
    lanes.retain(|it| query.matches(|| format!("{} {}", it.words, it.what)));
    if lanes.is_empty() {
        return empty(if_empty);
    }
    let length = axis.end - axis.start;
    let at = |ms: u64| percent(ms.saturating_sub(axis.start), length);
    html! {
        div.lane aria-hidden="true" { span {} div.ticks {
            span {} b { "now" }
            @for column in 1..COLUMNS - 1 { span { "+" (display::span(length / COLUMNS * column)) } }
        } }
        @for lane in lanes.iter().take(MAX_ROWS) {
            div.lane {
                div { (lane.name) small { (lane.what) } }
                div {
                    div.track { @for it in lane.periods.iter().filter(|it| it.start < axis.end) {
                        i.(lane.class) style=(format!("left:{:.2}%;right:{:.2}%", at(it.start), 100.0 - at(it.end))) {}
                    } }
                    small { (lane.when) }
                }
            }
        }
        @if lanes.len() > MAX_ROWS { p.muted { "These are the first " (MAX_ROWS) " of " (lanes.len()) ". Search to see others." } }
    }
}
