//! Markup that several views use.

use maud::{Markup, html};
use mete_cli::output::display;
use mete_cli::tasks;
use mete_common::hostlist;
use mete_model::Code;
use mete_proto::admin::v1::Task;
use mete_proto::batch::v1::JobRow;

use super::cache::is_disconnect;
use super::query::{Query, link};
use super::reader::{Loaded, Missing};

/// The markup, or why there is none.
pub(super) fn or_missing(markup: Loaded<Markup>) -> Markup {
    let error = match markup {
        Ok(markup) => return markup,
        Err(Missing::Loading) => return empty("Loading: waiting for the cluster to answer…"),
        Err(Missing::Failed(error)) => error,
    };
    html! {
        div.banner.bad {
            p {
                b {
                    @if error.is(Code::Denied) { "Refused: " }
                    @else if is_disconnect(&error) { "Disconnected: " }
                    @else { "Not available: " }
                }
                (error.message)
            }
            @for fact in &error.facts { p { (fact) } }
            @for (command, what) in &error.next { p { (what) ": " code { (command) } } }
            @if is_disconnect(&error) { p { "The page keeps trying." } }
        }
    }
}

pub(super) fn empty(text: &str) -> Markup {
    html! { p.empty { (text) } }
}

pub(super) fn section(id: &str, title: &str, body: Markup) -> Markup {
    html! { section.card id=(id) { h2 { (title) } (body) } }
}

/// A table, or `if_empty`. Each row has an id, which keeps its selection and focus across updates.
/// On a narrow screen the rows become blocks, and the cells show their headings.
pub(super) fn table<const N: usize>(
    headings: [&str; N],
    rows: impl IntoIterator<Item = (String, [Markup; N])>,
    if_empty: &str,
) -> Markup {
    table_with(
        &headings,
        |it| html! { th scope="col" { (it) } },
        rows,
        if_empty,
    )
}

/// Like [`table`], with a function that makes each heading's cell.
pub(super) fn table_with(
    headings: &[&str],
    header: impl Fn(&str) -> Markup,
    rows: impl IntoIterator<Item = (String, impl IntoIterator<Item = Markup>)>,
    if_empty: &str,
) -> Markup {
    let mut rows = rows.into_iter().peekable();
    if rows.peek().is_none() {
        return empty(if_empty);
    }
    html! {
        table {
            thead { tr { @for heading in headings { (header(heading)) } } }
            tbody {
                @for (id, cells) in rows {
                    tr id=(id) {
                        @for (heading, cell) in headings.iter().zip(cells) {
                            td data-label=(heading) { (cell) }
                        }
                    }
                }
            }
        }
    }
}

/// Names and values; empty values are left out.
pub(super) fn facts<'a>(facts: impl IntoIterator<Item = (&'a str, String)>) -> Markup {
    html! {
        dl {
            @for (name, value) in facts.into_iter().filter(|it| !it.1.is_empty()) {
                dt { (name) } dd { (value) }
            }
        }
    }
}

pub(super) fn text(value: impl std::fmt::Display) -> Markup {
    html! { (value) }
}

pub(super) fn badge(state: &str) -> Markup {
    let state = state.to_lowercase().replace('_', " ");
    let tone = match state.as_str() {
        "ready" | "connected" | "completed" | "finished" | "leader" | "free" => "good",
        "running" | "starting" | "staging" | "finishing" | "held" | "busy" => "active",
        "pending" | "recovering" | "draining" | "drained" | "deactivated" | "candidate"
        | "idle" | "suspended" => "warn",
        "cancelled" | "follower" | "learner" | "joining" | "leaving" | "gone" | "unavailable" => "",
        _ => "bad",
    };
    html! { span class={"badge " (tone)} { (state) } }
}

/// A link to the view of a job or a node; nothing if the name is empty.
pub(super) fn link_to(view: &str, name: &str) -> Markup {
    html! { @if !name.is_empty() { a href=(link(view, [("name", name)])) { (name) } } }
}

/// A link to a job, and the name that its user gave it if the id lacks that.
pub(super) fn link_job(job: &JobRow) -> Markup {
    html! { (link_to("job", &job.job)) @if !job.job.starts_with(&job.full_name) { " " bdi { (job.full_name) } } }
}

/// The address of the view of a task or a pod.
pub(super) fn task_url(task: &Task) -> String {
    match task.pod.as_str() {
        pod if pod.is_empty() || task.ended_ms != 0 => link(
            "task",
            [(
                "name",
                &*format!("{}/{}", task.framework, tasks::run_name(task)),
            )],
        ),
        pod => link("pod", [("name", pod)]),
    }
}

pub(super) fn link_task(task: &Task) -> Markup {
    html! { a href=(task_url(task)) { (tasks::label(task)) } }
}

/// `n[1-3],gpu7`, or their number if that is long.
pub(super) fn node_list(nodes: &[impl AsRef<str>]) -> String {
    let mut names: Vec<&str> = nodes.iter().map(AsRef::as_ref).collect();
    names.sort_by_key(|it| hostlist::sort_key(it));
    Some(hostlist::compress(&names))
        .filter(|it| it.len() <= 40 || names.len() == 1)
        .unwrap_or_else(|| display::count(names.len(), "node"))
}

/// Empty for the time 0.
pub(super) fn date(ms: u64) -> String {
    if ms == 0 {
        String::new()
    } else {
        display::local_time(ms)
    }
}

/// A link to the explanation of a role or claim.
pub(super) fn link_why(kind: &str, name: &str) -> Markup {
    html! { a href=(link("why", [("kind", kind), ("name", name)])) { (name) } }
}

/// At most 100.
pub(super) fn percent(part: u64, whole: u64) -> f64 {
    (part as f64 * 100.0 / whole.max(1) as f64).min(100.0)
}

/// A bar of parts, each a CSS class and an amount. The caller shows the numbers as text.
pub(super) fn bar(parts: &[(&str, u64)], whole: u64) -> Markup {
    html! {
        span.bar aria-hidden="true" {
            @for (class, amount) in parts {
                i class=(class) style=(format!("width:{:.2}%", percent(*amount, whole))) {}
            }
        }
    }
}

/// CSS classes and their meanings.
pub(super) fn legend(keys: &[(&str, &str)]) -> Markup {
    html! { p.legend { @for (class, name) in keys { span { i class=(class) {} (name) } } } }
}

/// A duration, rounded up to seconds.
pub(super) fn seconds(ms: u64) -> String {
    display::span(ms.div_ceil(1000).saturating_mul(1000))
}

/// Links that set `key`; `choices` are values and their names.
pub(super) fn tabs(
    query: &Query,
    key: &str,
    current: &str,
    choices: impl IntoIterator<Item = (String, String)>,
) -> Markup {
    html! {
        nav.tabs aria-label=(key) {
            @for (value, name) in choices {
                a href=(query.with(key, &value))
                    aria-current=[(value == current).then_some("true")] { (name) }
            }
        }
    }
}

/// A search form with `more` fields. It passes on the value of `keep`.
pub(super) fn search(query: &Query, hint: &str, keep: &'static str, more: Markup) -> Markup {
    html! {
        form #search role="search" {
            input type="hidden" name=(keep) value=(query.get(keep));
            label {
                "Search"
                input type="search" name="search" value=(query.get("search")) placeholder=(hint);
            }
            (more)
            button { "Filter" }
        }
    }
}

/// The rows of the page that the query selects, and links to its neighbours.
pub(super) fn paged<'a, T>(query: &Query, rows: &'a [T], size: usize) -> (&'a [T], Markup) {
    let last = rows.len().div_ceil(size).max(1);
    let page = query.get("page").parse().unwrap_or(1).clamp(1, last);
    let (start, end) = ((page - 1) * size, rows.len().min(page * size));
    let to = |page: usize| query.with("page", &page.to_string());
    let links = html! {
        @if last > 1 {
            nav.pages aria-label="Pages" {
                span { (start + 1) "–" (end) " of " (rows.len()) }
                @if page > 1 { a href=(to(page - 1)) { "Previous" } }
                @if page < last { a href=(to(page + 1)) { "Next" } }
            }
        }
    };
    (&rows[start..end], links)
}
