//! A job's request beside its usage: current for a running element, and peak for those that ended.

use maud::{Markup, html};
use mete_proto::batch::v1::{Element, JobState};

use crate::cli::batch::show::JobDetails;
use crate::cli::batch::{logs, stats};
use crate::cli::ui::reader::Reader;
use crate::cli::ui::widgets::{bar, table, text};
use crate::output::display;

pub(super) async fn render(
    reader: &Reader<'_>,
    job: &JobDetails,
    selected: Option<&Element>,
) -> Markup {
    let running = selected
        .into_iter()
        .chain(&job.elements)
        .find(|it| it.state() == JobState::Running);
    let load = match running {
        Some(_) if !job.row.in_session.is_empty() => {
            Some(Err("the elements share executors".to_owned()))
        }
        Some(element) => Some(reader.load(&element.node_address).await.and_then(|load| {
            let run = load.runs.into_iter().find(|it| it.run == element.run);
            run.ok_or_else(|| "the agent has no cgroup for the task".to_owned())
        })),
        None => None,
    };
    let used = load.as_ref().and_then(|it| it.as_ref().ok());
    let rows = stats::measure(&job.spec, &job.elements).into_iter().map(|stat| {
        let (name, now) = match stat.what {
            "cpu" => ("CPU", used.map(|it| it.cpu_milli)),
            "memory" => ("Memory", used.map(|it| it.memory_bytes)),
            "time" => {
                let started = running.map(|it| it.started_ms).filter(|it| *it > 0);
                ("Time", started.map(|it| display::now().0.saturating_sub(it)))
            }
            "gpu" => ("GPU", None),
            "gpu_mem" => ("GPU memory", None),
            other => (other, None),
        };
        let meter = |amount| html! {
            ((stat.show)(amount)) @if stat.asked > 0 { (bar(&[("used", amount)], stat.asked)) }
        };
        let cells = [
            text(name),
            html! { @if stat.asked > 0 { ((stat.show)(stat.asked)) } @else { span.muted { "no limit" } } },
            now.map(meter).unwrap_or_default(),
            html! { @if stat.peak > 0 || !stat.advice.is_empty() { (meter(stat.peak)) small { (stat.advice) } } },
        ];
        (format!("usage-{}", stat.what), cells)
    });
    html! {
        (table(["Resource", "Requested", "Now", "Peak"], rows, ""))
        p.muted {
            @if let Some(Err(why)) = &load { "Current usage is not measured: " (why) ". " }
            @else if let Some(element) = running { "Now: " (logs::label(&job.row, element)) " on " (element.node) ". " }
            "The peak is recorded when an element ends; for CPU, it is the mean of the busiest one."
        }
    }
}
