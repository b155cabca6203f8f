//! `mete batch show`: one job, its elements, and why it waits.

use clap::Args;
use mete_model::Code;
use mete_proto::batch::v1::{Element, GetRequest, GetResponse, JobRow, JobSpec, PastAttempt};
use mete_proto::explain::v1::Subject;
use serde_json::{Value, json};

use super::{list, unreachable};
use crate::cli::support::client::Client;
use crate::cli::why;
use crate::client::completions;
use crate::error::{CliError, Outcome};
use crate::output::display::{self, band_name};
use crate::output::{Listing, Row, print_checked};

/// Maximum number of elements in text output; JSON has all.
const MAX_SHOWN: usize = 20;

/// `show`.
#[derive(Clone, Debug, Args)]
pub struct Show {
    /// The job's id or a unique prefix; JOB/INDEX for one element
    #[arg(value_name = "JOB", add = completions::jobs())]
    pub job: String,
}

/// Prints a job.
///
/// # Errors
/// The request failed or was rejected.
pub async fn show(client: &Client, name: &str) -> Outcome {
    let details = details(client, name).await?;
    let (row, spec, elements) = (details.row, details.spec, details.elements);
    let reason = waiting_reason(client, &row).await;
    let mut item = list::facts(&row);
    item["elements_list"] = elements.iter().map(element_facts).collect();
    item["spec"] = spec_facts(&spec);
    item["waits"] = json!(reason);
    item["past"] = details.past.iter().map(past_facts).collect();
    let mut text = text(client, &row, &spec, &elements, reason.as_deref())?;
    text += &past_text(&details.past);
    print_checked(
        &client.style,
        "Job",
        None,
        item,
        &text,
        &list::amiss(row.state(), &row.reason),
    )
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
}

/// A job and all its elements.
///
/// # Errors
/// The request failed or was rejected.
pub async fn get(client: &Client, name: &str) -> Outcome<(JobRow, JobSpec, Vec<Element>)> {
    let details = details(client, name).await?;
    Ok((details.row, details.spec, details.elements))
}

/// Like [`get`], but includes earlier attempts.
///
/// # Errors
/// The request failed or was rejected.
pub async fn details(client: &Client, name: &str) -> Outcome<JobDetails> {
    let (mut elements, mut past) = (Vec::new(), Vec::new());
    let mut page_token = String::new();
    loop {
        let request = GetRequest {
            job: name.to_owned(),
            page_token,
            page_size: 0,
        };
        let page = client
            .cluster
            .ask_batch(|mut batch| async move { batch.get(request).await });
        let GetResponse {
            row,
            spec,
            elements: more,
            next_page_token,
            past: earlier,
        } = page.await?;
        elements.extend(more);
        past.extend(earlier);
        page_token = next_page_token;
        if page_token.is_empty() {
            let missing = || CliError::new(Code::NotFound, format!("no job '{name}'"));
            return Ok(JobDetails {
                row: row.ok_or_else(missing)?,
                spec: spec.unwrap_or_default(),
                elements,
                past,
            });
        }
    }
}

/// The main reason why a job waits; `None` if it does not wait or the leader cannot be asked.
pub async fn waiting_reason(client: &Client, row: &JobRow) -> Option<String> {
    if row.pending == 0 || row.ended_ms != 0 {
        return None;
    }
    let first = match why::held_back(row) {
        Some(held) => held,
        None => {
            let answer = why::ask(client, Subject::Job, why::claimant(row), false).await;
            answer.ok()?.reasons.into_iter().next()?
        }
    };
    Some(format!("{}: {}", first.code, first.detail))
}

fn ceilings(spec: &JobSpec) -> String {
    let (cpu, pids) = (spec.cpu_limit_milli, spec.pids_limit);
    let cpu = (cpu > 0).then(|| format!("{} cpu", mete_model::MilliCpu(cpu)));
    let pids = (pids > 0).then(|| format!("{pids} processes, or the node's limit"));
    cpu.into_iter().chain(pids).collect::<Vec<_>>().join(", ")
}

/// The size line of a job: its array spec, or a session's range of executors.
fn breadth(spec: &JobSpec) -> (&'static str, String) {
    let Some(session) = spec.session else {
        return ("array", spec.array.clone());
    };
    let end = if session.closing {
        ", until its tasks are done"
    } else {
        ""
    };
    (
        "executors",
        format!("{} to {}{end}", session.min, session.max),
    )
}

fn text(
    client: &Client,
    row: &JobRow,
    spec: &JobSpec,
    elements: &[Element],
    reason: Option<&str>,
) -> Outcome<String> {
    let waited = match (row.started_ms, row.submitted_ms) {
        (0, submitted) => display::ago(submitted),
        (started, submitted) => display::span(started.saturating_sub(submitted)),
    };
    let counts = format!(
        "{} pending, {} running, {} completed, {} failed, {} cancelled",
        row.pending, row.running, row.completed, row.failed, row.cancelled
    );
    let limit = if spec.time_limit_ms == 0 {
        String::new()
    } else if spec.time_min_ms > 0 {
        let [limit, least] = [spec.time_limit_ms, spec.time_min_ms].map(display::span);
        format!("{limit}, at least {least}")
    } else {
        display::span(spec.time_limit_ms)
    };
    let sheet = display::sheet(&[
        ("job", row.job.clone()),
        ("state", list::state_name(row.state())),
        ("reason", row.reason.clone()),
        (
            "warning",
            unreachable::summary_with_limit(elements, spec.time_limit_ms).unwrap_or_default(),
        ),
        ("exit", list::exit(row)),
        ("user", row.user.clone()),
        ("role", row.role.clone()),
        ("band", band_name(spec.band()).to_owned()),
        ("command", row.command.join(" ")),
        ("directory", spec.working_directory.clone()),
        if row.in_session.is_empty() {
            ("requests", display::shape_text(&spec.shape))
        } else {
            ("runs in", row.in_session.clone())
        },
        ("at most", ceilings(spec)),
        breadth(spec),
        ("elements", if row.array { counts } else { String::new() }),
        ("waited", waited),
        ("ran", list::ran(row)),
        ("limit", limit),
        (
            "output",
            spec.files
                .as_ref()
                .map_or_else(String::new, |files| files.output.clone()),
        ),
        ("waits", reason.map(str::to_owned).unwrap_or_default()),
    ]);
    let shown: Vec<Element> = interesting(elements);
    let more = elements.len().saturating_sub(shown.len());
    let mut table = element_listing(&shown);
    let mut footers = Vec::new();
    if more > 0 {
        footers.push(format!(
            "{more} more elements; to see all: mete batch show {} -o json",
            row.job
        ));
    }
    footers.extend(dropped(elements));
    table.footer = footers.join("\n");
    Ok(format!(
        "{sheet}\n{}",
        table.text(&client.style.as_table())?
    ))
}

/// A note on elements whose details have been discarded, if there are any.
#[must_use]
pub fn dropped(elements: &[Element]) -> Option<String> {
    let dropped = elements.iter().filter(|it| it.details_dropped).count();
    (dropped > 0).then(|| {
        format!(
            "details of {dropped} elements were discarded, leaving only state, attempt and exit \
             code; a job keeps details for its last 16384 failed elements and its last 16384 \
             others"
        )
    })
}

/// Selects the elements to show: failed first, then running, pending and finished.
fn interesting(elements: &[Element]) -> Vec<Element> {
    use mete_proto::batch::v1::JobState;
    let rank = |element: &Element| match element.state() {
        JobState::Failed
        | JobState::Timeout
        | JobState::NodeFail
        | JobState::OutOfMemory
        | JobState::Evicted
        | JobState::Deadline => 0,
        JobState::Running => 1,
        JobState::Pending | JobState::Unspecified => 2,
        JobState::Cancelled | JobState::Completed => 3,
    };
    let mut sorted = elements.to_vec();
    sorted.sort_by_key(|element| (rank(element), element.index));
    sorted.truncate(MAX_SHOWN);
    sorted
}

fn element_listing(elements: &[Element]) -> Listing {
    Listing {
        kind: "ElementList",
        revision: None,
        columns: vec![
            "INDEX",
            "STATE",
            "ATTEMPT",
            "NODE",
            "TIME",
            "EXIT",
            "REASON",
            "MESSAGE",
            "MEMORY PEAK",
            "CPU TIME",
        ],
        narrow: 8,
        rows: elements.iter().map(element_row).collect(),
        footer: String::new(),
        warnings: Vec::new(),
        fields: None,
    }
}

fn element_row(element: &Element) -> Row {
    let time = match (element.started_ms, element.ended_ms) {
        (0, _) => String::new(),
        (started, 0) => display::ago(started),
        (started, ended) => display::span(ended.saturating_sub(started)),
    };
    let usage = element.usage.unwrap_or_default();
    let known = |amount: u64, text: String| if amount == 0 { String::new() } else { text };
    Row::new(
        element.index.to_string(),
        vec![
            element.index.to_string(),
            list::state_name(element.state()),
            element.attempt.to_string(),
            element.node.clone(),
            time,
            display::exit(&element.exit),
            element.reason.clone(),
            if element.details_dropped {
                "details discarded".to_owned()
            } else {
                element.message.clone()
            },
            known(
                usage.memory_peak_bytes,
                mete_model::Bytes(usage.memory_peak_bytes).to_string(),
            ),
            known(usage.cpu_ms, display::span(usage.cpu_ms)),
        ],
        element_facts(element),
    )
}

fn element_facts(element: &Element) -> Value {
    let (exit_code, exit_signal) = display::exit_facts(&element.exit);
    json!({
        "index": element.index,
        "state": list::state_name(element.state()),
        "attempt": element.attempt,
        "node": display::known(&element.node),
        "agent_id": display::known(&element.agent_id),
        "node_address": display::known(&element.node_address),
        "exit_code": exit_code,
        "exit_signal": exit_signal,
        "reason": display::known(&element.reason),
        "message": display::known(&element.message),
        "started": display::time(element.started_ms),
        "ended": display::time(element.ended_ms),
        "task": element.run.as_ref().and_then(|run| run.run.as_ref()).map(|run| run.task.clone()),
        "usage": display::usage(&element.usage),
        "details_dropped": element.details_dropped,
    })
}

pub(super) fn past_facts(past: &PastAttempt) -> Value {
    let (exit_code, exit_signal) = display::exit_facts(&past.exit);
    json!({
        "index": past.index,
        "attempt": past.attempt,
        "state": list::state_name(past.state()),
        "node": display::known(&past.node),
        "reason": display::known(&past.reason),
        "message": display::known(&past.message),
        "exit_code": exit_code,
        "exit_signal": exit_signal,
        "started": display::time(past.started_ms),
        "ended": display::time(past.ended_ms),
        "usage": display::usage(&past.usage),
    })
}

/// One line for each of the most recent earlier attempts.
pub(super) fn past_text(past: &[PastAttempt]) -> String {
    let last = past.iter().rev().take(MAX_SHOWN).rev();
    let lines = last.map(|past| {
        let used = past.usage.map_or_else(String::new, |usage| {
            let (cpu, memory) = (
                display::span(usage.cpu_ms),
                mete_model::Bytes(usage.memory_peak_bytes),
            );
            format!("  used {cpu} of cpu, peak memory {memory}")
        });
        let message = match past.message.as_str() {
            "" => String::new(),
            message => format!("\n    {message}"),
        };
        format!(
            "\n  element {} attempt {}  {}  {} on {}, {} ago  {}{used}{message}",
            past.index,
            past.attempt,
            list::state_name(past.state()),
            display::span(past.ended_ms.saturating_sub(past.started_ms)),
            past.node,
            display::ago(past.ended_ms),
            past.reason
        )
    });
    let lines: String = lines.collect();
    if lines.is_empty() {
        return lines;
    }
    format!("\nearlier attempts{lines}")
}

fn spec_facts(spec: &JobSpec) -> Value {
    let conditions = spec.conditions.clone().unwrap_or_default();
    let files = spec.files.clone().unwrap_or_default();
    let shape = spec.shape.clone().unwrap_or_default();
    json!({
        "command": spec.command,
        "environment": spec.environment,
        "working_directory": display::known(&spec.working_directory),
        "shape": display::shape(&shape),
        "array": display::known(&spec.array),
        "throttle": spec.throttle,
        "retries": spec.retries,
        "time_limit_ms": display::known_number(spec.time_limit_ms),
        "priority": spec.priority,
        "band": display::known(band_name(spec.band())),
        "dependency": display::known(&conditions.dependency),
        "held": conditions.held,
        "begin": display::time(conditions.begin_ms),
        "deadline": display::time(conditions.deadline_ms),
        "output": display::known(&files.output),
        "error": display::known(&files.error),
    })
}

#[cfg(test)]
mod tests {
    use mete_proto::batch::v1::JobState;

    use super::*;

    #[test]
    fn failed_elements_are_shown_before_those_that_are_done() {
        let element = |index, state: JobState| Element {
            index,
            state: state.into(),
            ..Element::default()
        };
        let elements = vec![
            element(0, JobState::Completed),
            element(1, JobState::Pending),
            element(2, JobState::Failed),
            element(3, JobState::Running),
        ];
        let shown = interesting(&elements);
        let order: Vec<u32> = shown.iter().map(|element| element.index).collect();
        assert_eq!(order, [2, 3, 1, 0]);
    }

    #[test]
    fn an_element_whose_details_are_gone_says_so_to_people_and_programs() {
        let mut element = Element {
            state: JobState::Failed.into(),
            attempt: 2,
            ..Element::default()
        };
        assert_eq!(dropped(&[element.clone()]), None);
        element.details_dropped = true;
        assert_eq!(element_facts(&element)["details_dropped"], true);
        let style = crate::output::Style::default();
        let table = element_listing(&[element.clone()]).text(&style);
        let table = table.expect("a table");
        assert!(table.contains("details discarded"), "{table}");
        let said = dropped(&[element]).expect("said");
        assert!(said.starts_with("details of 1 elements were"), "{said}");
    }
}
