//! Sorts the list of jobs by the column in `sort`, which a `-` reverses.

use std::cmp::Reverse;

use maud::{Markup, html};
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::display::{self, natural};
use mete_proto::batch::v1::JobRow;

use crate::query::Query;

/// A number and a text to sort by.
type Key = fn(&JobRow) -> (u64, &str);

const COLUMNS: [(&str, Key); 9] = [
    ("job", |it| {
        (
            0,
            if it.full_name.is_empty() {
                &it.job
            } else {
                &it.full_name
            },
        )
    }),
    ("state", |it| (it.state.unsigned_abs().into(), "")),
    ("user", |it| (0, &it.user)),
    ("role", |it| (0, &it.role)),
    ("partition", |it| (0, &it.partition)),
    ("cpus", |it| (it.cpu_milli, "")),
    ("gpus", |it| (it.gpu_milli, "")),
    ("nodes", |it| {
        (
            it.nodes.len() as u64,
            it.nodes.first().map_or("", String::as_str),
        )
    }),
    ("time", |it| (elapsed(it), "")),
];

fn elapsed(job: &JobRow) -> u64 {
    match (job.started_ms, job.ended_ms) {
        (0, _) => 0,
        (start, 0) => display::now().0.saturating_sub(start),
        (start, end) => end.saturating_sub(start),
    }
}

pub(super) fn sort(query: &Query, jobs: &mut [&JobRow]) -> Outcome {
    let wanted = query.get("sort");
    let column = COLUMNS
        .iter()
        .find(|it| it.0 == wanted.trim_start_matches('-'));
    let key = |job: &&JobRow| {
        column
            .map(|it| it.1(job))
            .map(|(number, text)| (number, natural(&text.to_lowercase())))
    };
    match column {
        Some(_) if wanted.starts_with('-') => jobs.sort_by_cached_key(|it| Reverse(key(it))),
        Some(_) => jobs.sort_by_cached_key(key),
        None if wanted.is_empty() => {}
        None => {
            return Err(CliError::flag(
                "sort",
                format!("expected one of {}", COLUMNS.map(|it| it.0).join(", ")),
            ));
        }
    }
    Ok(())
}

/// A heading whose link goes from ascending to descending to the default order.
pub(super) fn header(query: &Query, heading: &str) -> Markup {
    let name = heading.to_lowercase();
    let (order, next) = match query.get("sort").strip_suffix(&name) {
        Some("") => (Some("ascending"), format!("-{name}")),
        Some(_) => (Some("descending"), String::new()),
        None => (None, name.clone()),
    };
    html! { th scope="col" aria-sort=[order] {
        @if COLUMNS.iter().any(|it| it.0 == name) { a href=(query.with("sort", &next)) { (heading) } } @else { (heading) }
    } }
}
