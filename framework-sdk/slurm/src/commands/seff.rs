//! `seff`: how much of its CPUs and memory a job used.

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::globals::Globals;
use mete_cli::output::{note, out};

use super::syntax::Syntax;
use super::{live_steps, query, sacct, usage};
use crate::getopt::flag;
use crate::status::cluster;
use crate::status::format::escape;
use crate::status::job::Row;
use crate::status::job_fields::owner;
use crate::status::select::{Filter, JobId};
use crate::time;

const SYNTAX: Syntax = Syntax {
    name: "seff",
    operands: "JOB_ID",
    options: &[
        (flag("debug", 'd'), "No effect: `sacct -l` has the figures"),
        (flag("version", 'v'), "--version"),
        (flag("help", 'h'), "--help"),
    ],
    variables: &[],
};

/// The exit code for an unknown job.
const NOT_FOUND: u8 = 2;

pub(super) async fn run(globals: &Globals, words: &[String]) -> Outcome<u8> {
    let Some(options) = SYNTAX.parse(globals, words).await? else {
        return Ok(0);
    };
    let [id] = &options.operands[..] else {
        return Err(usage("expected one job id"));
    };
    let mut filter = Filter::default().with_ids(&JobId::list(id).map_err(usage)?);
    let client = Client::new(globals)?;
    let mut jobs = query::recorded_jobs(&client, &filter).await?;
    sacct::add_components(&client, &mut filter, &mut jobs).await?;
    live_steps::add(&mut jobs).await;
    let mut reports = Vec::new();
    // The first component of a heterogeneous job has the usage of all.
    for rows in jobs.chunk_by(|_, next| next.component().is_some_and(|it| it > 0)) {
        let job = &rows[0];
        let present = if job.is_running() {
            live_steps::present_memory(job).await
        } else {
            None
        };
        reports.push(report(job, &Size::of(rows), present.unwrap_or(0)));
    }
    if reports.is_empty() {
        note("Job not found.");
        return Ok(NOT_FOUND);
    }
    out(&reports.join("\n")).map(|()| 0)
}

/// What a job's components have together.
struct Size {
    nodes: u64,
    cpus: u64,
    memory_bytes: u64,
}

impl Size {
    fn of(rows: &[Row]) -> Self {
        let sum = |of: fn(&Row) -> u64| rows.iter().map(of).sum::<u64>();
        Self {
            nodes: sum(|it| it.allocation.node_count.into()).max(1),
            cpus: sum(Row::cpus),
            memory_bytes: sum(|it| it.allocation.memory_bytes),
        }
    }
}

fn size(bytes: u64) -> String {
    let units = [("TB", 40), ("GB", 30), ("MB", 20), ("KB", 10)].into_iter();
    let mut units = units.filter(|(_, shift)| bytes >> shift > 0);
    let (name, shift) = units.next().unwrap_or(("MB", 20));
    format!("{:.2} {name}", bytes as f64 / f64::from(shift).exp2())
}

fn percent(part: u64, whole: u64) -> String {
    let ratio = if whole == 0 {
        0.0
    } else {
        part as f64 / whole as f64
    };
    format!("{:.2}%", ratio * 100.0)
}

fn report(row: &Row, all: &Size, present_bytes: u64) -> String {
    let (state, nodes) = (row.accounting_state().0, all.nodes);
    let group = owner(row).map(|it| it.group).unwrap_or_default();
    let mut lines = vec![format!("Job ID: {}", row.numeric_id())];
    if row.job.summary.array {
        lines.push(format!("Array Job ID: {}", row.id()));
    }
    lines.push(format!("Cluster: {}", cluster::name()));
    lines.push(format!(
        "User/Group: {}/{group}",
        escape(&row.job.spec.user)
    ));
    lines.push(if row.is_pending() || row.is_running() {
        format!("State: {state}")
    } else {
        format!("State: {state} (exit code {})", row.exit().0)
    });
    lines.push(match all.cpus {
        1 => "Cores: 1".to_owned(),
        cpus => format!("Nodes: {nodes}\nCores per node: {}", cpus / nodes),
    });
    if row.is_pending() {
        lines.push("Efficiency not available for jobs in the PENDING state.".to_owned());
    } else {
        lines.extend(efficiency(row, all, present_bytes));
    }
    if row.is_running() {
        lines.push("WARNING: Efficiency statistics may be misleading for RUNNING jobs.".to_owned());
    }
    lines.join("\n") + "\n"
}

/// The memory is that of the largest step, or of the fullest node if that is more.
fn efficiency(row: &Row, all: &Size, present_bytes: u64) -> [String; 5] {
    let usage = row.usage();
    let cpu_ms = usage.cpu_ms.unwrap_or(0);
    let wall_ms = row.elapsed_seconds().unwrap_or(0) * 1_000;
    let core_ms = wall_ms.saturating_mul(all.cpus);
    let steps = row.numbered_steps();
    let of_steps = steps.iter().map(|it| it.usage().memory_bytes);
    let memory = of_steps.fold(usage.memory_bytes.max(present_bytes), u64::max);
    let per_node = all.memory_bytes / all.nodes;
    let estimate = if row.allocation.tasks > 1 {
        " (estimated maximum)"
    } else {
        ""
    };
    [
        format!("CPU Utilized: {}", time::clock(cpu_ms)),
        format!(
            "CPU Efficiency: {} of {} core-walltime",
            percent(cpu_ms, core_ms),
            time::clock(core_ms)
        ),
        format!("Job Wall-clock time: {}", time::clock(wall_ms)),
        format!("Memory Utilized: {}{estimate}", size(memory)),
        format!(
            "Memory Efficiency: {} of {} ({}/node)",
            percent(memory, all.memory_bytes),
            size(all.memory_bytes),
            size(per_node)
        ),
    ]
}
