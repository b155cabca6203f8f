//! `mete batch show`: one job, its elements, and why it waits.

use std::collections::BTreeMap;

use clap::Args;
use mete_cli::client::completions;
use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::explain;
use mete_cli::jobs::{JobDetails, details, element_state, reasons, sheet, state_name};
use mete_cli::output::display::{self, band_name};
use mete_cli::output::shared::{ShapeView, StallsView, UsageView, exit_code, exit_signal};
use mete_cli::output::view::{Time, non_empty};
use mete_cli::output::{Listing, Table, View, view};
use mete_jobs::submit::mail;
use mete_model::Bytes;
use mete_proto::batch::v1::{Element, JobRow, JobSpec, JobState, PastAttempt};

use super::list::{self, JobSummary};

/// Maximum number of elements in text output; JSON has all.
const MAX_SHOWN: usize = 20;

/// `show`.
#[derive(Clone, Debug, Args)]
pub struct Show {
    /// The job's id or a unique prefix; JOB/INDEX for one element
    #[arg(value_name = "JOB", add = completions::jobs())]
    pub job: String,
}

view! {
    struct JobInFullView(job: &JobDetails, waits: Option<String>) as "Job" {
        #[serde(flatten)]
        summary: JobSummary = JobSummary::new(&job.row),
        elements_list: Vec<ElementView> = job.elements.iter().map(ElementView::new).collect(),
        spec: SpecView = SpecView::new(&job.spec),
        waits: Option<String> = waits,
        past: Vec<PastAttemptView> = job.past.iter().map(PastAttemptView::new).collect(),
    }
    struct ElementView(element: &Element) as "ElementList"
    where run = element.run.as_ref().and_then(|run| run.run.as_ref());
    {
        index: u32,
        state: String = state_name(element.state()),
        attempt: u32,
        node: Option<String>,
        agent_id: Option<String>,
        node_address: Option<String>,
        partition: Option<String>,
        exit_code: Option<u32> = exit_code(&element.exit),
        exit_signal: Option<u32> = exit_signal(&element.exit),
        reason: Option<String>,
        message: Option<String>,
        started: Time = Time(element.started_ms),
        ended: Time = Time(element.ended_ms),
        task: Option<String> = run.map(|run| run.task.clone()),
        usage: UsageView,
        stalls: Option<StallsView> = element.details.as_ref().and_then(|it| it.stalls.as_ref()).map(StallsView::new),
        details_dropped: bool,
    }
    struct PastAttemptView(past: &PastAttempt) {
        index: u32,
        attempt: u32,
        state: String = state_name(past.state()),
        node: Option<String>,
        reason: Option<String>,
        message: Option<String>,
        exit_code: Option<u32> = exit_code(&past.exit),
        exit_signal: Option<u32> = exit_signal(&past.exit),
        started: Time = Time(past.started_ms),
        ended: Time = Time(past.ended_ms),
        usage: UsageView,
        stalls: Option<StallsView> = past.stalls.as_ref().map(StallsView::new),
    }
    struct DiskIoView(io: &mete_proto::types::v1::DiskIo) {
        weight: Option<u64> = view::non_zero(io.weight.into()),
        read_bps: Option<u64>,
        write_bps: Option<u64>,
        read_iops: Option<u64> = view::non_zero(io.read_iops.into()),
        write_iops: Option<u64> = view::non_zero(io.write_iops.into()),
    }
    struct SpecView(spec: &JobSpec)
    where
        conditions = spec.conditions.clone().unwrap_or_default();
        files = spec.files.clone().unwrap_or_default();
        mail = spec.mail.clone().unwrap_or_default();
    {
        command: Vec<String>,
        environment: BTreeMap<String, String>,
        working_directory: Option<String>,
        shape: ShapeView,
        array: Option<String>,
        throttle: u32,
        retries: u32,
        time_limit_ms: Option<u64>,
        priority: i32,
        band: Option<String> = non_empty(band_name(spec.band())),
        no_reclaim: bool,
        io: Option<DiskIoView> = spec.io.as_ref().map(DiskIoView::new),
        export_all: bool = spec.export_all(),
        dependency: Option<String> = non_empty(&conditions.dependency),
        held: bool = conditions.held,
        begin: Time = Time(conditions.begin_ms),
        deadline: Time = Time(conditions.deadline_ms),
        output: Option<String> = non_empty(&files.output),
        error: Option<String> = non_empty(&files.error),
        mail_on: Vec<String> = mail::words(&mail),
        mail_to: Option<String> = non_empty(&mail.recipients),
    }
}

/// Prints a job.
pub async fn show(client: &Client, name: &str) -> Outcome {
    let job = details(client, name).await?;
    let reason = waiting_reason(client, &job.row).await;
    let text = text(client, &job, reason.as_deref())? + &past_text(&job.past);
    let problem = list::problem(job.row.state(), &job.row.reason);
    JobInFullView::new(&job, reason).print_checked(&client.style, None, &text, &problem)
}

/// The main reason why a job waits; `None` if it does not wait or the leader cannot be asked.
pub async fn waiting_reason(client: &Client, row: &JobRow) -> Option<String> {
    if row.pending == 0 || row.ended_ms != 0 {
        return None;
    }
    let first = match reasons::held_back(row) {
        Some(held) => held,
        None => {
            let answer = Box::pin(explain::job(client, &row.job, false)).await;
            answer.ok()?.reasons.into_iter().next()?
        }
    };
    Some(format!("{}: {}", first.code, first.detail))
}

fn text(client: &Client, job: &JobDetails, reason: Option<&str>) -> Outcome<String> {
    let (row, elements, mut lines) = (&job.row, &job.elements, sheet(job));
    if let Some(mail) = &job.spec.mail {
        let events = mail::words(mail).join(", ");
        lines.push(("mail", format!("to {} on {events}", mail.recipients)));
    }
    if job.spec.components.len() > 1 {
        lines.push(("components", job.spec.components.len().to_string()));
    }
    if !row.held_elements.is_empty() {
        lines.push(("held", format!("elements {}", row.held_elements)));
    }
    if row.losses > 0 {
        let (lost, losses) = (
            display::span(row.lost_ms),
            display::count(row.losses, "preemption"),
        );
        lines.push(("lost", format!("{lost} of run time in {losses}")));
    }
    if row.suspended > 0 {
        let count = format!("{} of {} started", row.suspended, row.running);
        lines.push(("suspended", count));
    }
    lines.extend(reason.map(|it| ("waits", it.to_owned())));
    let sheet = display::sheet(&lines);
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
    if row.failed > 0 && row.array && !job.spec.gang && !row.is_session {
        footers.push(format!(
            "to run only the failed elements again: mete requeue --failed {}",
            row.job
        ));
    }
    table.footer = footers.join("\n");
    Ok(sheet + "\n" + &table.text(&client.style.as_table())?)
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
    Table::new("ElementList", elements, ElementView::new)
        .column("INDEX", |it| it.index)
        .column("STATE", element_state)
        .column("ATTEMPT", |it| it.attempt)
        .column("NODE", |it| &it.node)
        .column("TIME", |it| display::elapsed(it.started_ms, it.ended_ms))
        .column("EXIT", |it| display::exit(&it.exit))
        .column("REASON", |it| &it.reason)
        .column("MESSAGE", |it| {
            let discarded = it.details_dropped.then_some("details discarded");
            discarded.unwrap_or(it.message.as_str())
        })
        .wide()
        .column("MEMORY PEAK", |it| {
            let peak = view::non_zero(it.usage.unwrap_or_default().memory_peak_bytes);
            peak.map_or_else(String::new, |bytes| Bytes(bytes).to_string())
        })
        .column("CPU TIME", |it| {
            let used = view::non_zero(it.usage.unwrap_or_default().cpu_ms);
            used.map_or_else(String::new, display::span)
        })
        .column("STALLED", |it| {
            display::stalls(it.details.as_ref().and_then(|it| it.stalls))
        })
        .finish(None)
}

/// One line for each of the most recent earlier attempts.
pub(super) fn past_text(past: &[PastAttempt]) -> String {
    let last = past.iter().rev().take(MAX_SHOWN).rev();
    let lines = last.map(|past| {
        let used = past.usage.map_or_else(String::new, |usage| {
            let (cpu, memory) = (display::span(usage.cpu_ms), Bytes(usage.memory_peak_bytes));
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
            state_name(past.state()),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_elements_come_first() {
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
    fn discarded_details_are_reported() {
        let mut element = Element {
            state: JobState::Failed.into(),
            attempt: 2,
            ..Element::default()
        };
        assert_eq!(dropped(&[element.clone()]), None);
        element.details_dropped = true;
        let item = view::to_json(&ElementView::new(&element));
        assert_eq!(item["details_dropped"], true);
        let style = mete_cli::output::Style::default();
        let table = element_listing(&[element.clone()]).text(&style);
        let table = table.expect("a table");
        assert!(table.contains("details discarded"), "{table}");
        let summary = dropped(&[element]).expect("a message");
        assert!(
            summary.starts_with("details of 1 elements were"),
            "{summary}"
        );
    }
}
