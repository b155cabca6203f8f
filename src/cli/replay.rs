//! `mete replay`: runs jobs on one or two simulated clusters and prints the report.

mod live;
mod setup;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use clap::ValueHint::FilePath;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::globals::Globals;
use mete_cli::output::progress::Progress;
use mete_cli::output::{View, note};
use mete_model::Span;
use mete_replay::cluster::Cluster;
use mete_replay::comparison::{ReplayComparisonView, ReplayRunsView, SIDES};
use mete_replay::page::{self, Side};
use mete_replay::report::ReplayView;
use mete_replay::schedule::Schedule;
use mete_replay::trace::{Options, Trace};
use mete_replay::{Pace, engine};

use self::live::Live;
use self::setup::{Setup, Versus};
use crate::cli::accounting::parse_exact_time;
use crate::values;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// `replay`.
#[derive(Clone, Debug, Args)]
pub struct Replay {
    /// Jobs as `sacct` prints them, in the Standard Workload Format, or as CSV with the columns
    /// submit, runtime and optionally user, group, role, cpus, memory, gpus, gpu_model, tasks,
    /// one_rack, time_limit, priority, no_requeue, array, partition and qos
    #[arg(value_name = "TRACE", value_hint = FilePath, required_unless_present = "history")]
    trace: Option<PathBuf>,
    /// Replay the cluster's own jobs since then, such as 30d or 2026-11; by default on its nodes,
    /// roles and policy
    #[arg(long, value_name = "TIME", value_parser = parse_exact_time, conflicts_with = "trace")]
    history: Option<u64>,
    #[command(flatten)]
    setup: Setup,
    #[command(flatten)]
    versus: Versus,
    /// Stop this long after the first submission [default: when all jobs have ended]
    #[arg(long, value_name = "DURATION", value_parser = values::some_time)]
    until: Option<Span>,
    /// Replay this many times, with each submission delayed at random by up to a minute, and print
    /// the median and range of each figure
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: Option<u32>,
    /// Also write a page with plots to this file
    #[arg(long, value_name = "FILE.html", value_hint = FilePath, value_parser = page_path)]
    html: Option<PathBuf>,
    #[command(flatten)]
    options: Options,
}

/// Checked first, since a replay takes long and the file must not be one of its inputs.
fn page_path(text: &str) -> Result<PathBuf, String> {
    let path = PathBuf::from(text);
    if !path
        .extension()
        .is_some_and(|it| it.eq_ignore_ascii_case("html") || it.eq_ignore_ascii_case("htm"))
    {
        return Err("its name must end in .html".to_owned());
    }
    path.with_file_name(".")
        .is_dir()
        .then_some(path)
        .ok_or_else(|| "its directory does not exist".to_owned())
}

/// `mete replay`.
///
/// # Errors
/// `FILE` or `USAGE` for a bad file; the cluster's history cannot be read.
pub async fn run(flags: &Replay, globals: &Globals) -> Outcome {
    let live = match flags.history {
        Some(since) => Some(Live::fetch(&Client::new(globals)?, since).await?),
        None => None,
    };
    let name = flags
        .trace
        .as_ref()
        .map_or("the cluster's history".into(), |it| it.to_string_lossy());
    let (inputs, mut sides) = (inputs(flags, live.as_ref())?, Vec::<Side>::new());
    let labels = if inputs.len() > 1 {
        &SIDES[..]
    } else {
        &["replay"]
    };
    for (input, label) in inputs.into_iter().zip(labels) {
        let side = run_side(flags, globals, (&name, label), input)?;
        for warning in &side.reports[0].warnings {
            if sides
                .iter()
                .all(|it| !it.reports[0].warnings.contains(warning))
            {
                note(&format!("warning: {warning}"));
            }
        }
        sides.push(side);
    }
    let written = flags
        .html
        .iter()
        .filter(|_| !globals.dry_run)
        .try_for_each(|path| {
            std::fs::write(path, page::render(&name, &sides))
                .map_err(|error| CliError::file("write", path, &error))
        });
    let (mut reports, style) = (sides.into_iter().map(|it| it.reports), globals.style());
    let mut baseline = reports.next().unwrap_or_default();
    let mut alternative = reports.next().unwrap_or_default();
    if flags.runs.is_some() {
        let view = ReplayRunsView::new(&name, baseline, alternative);
        view.print(&style, None, &view.text()?)?;
    } else if let Some(alternative) = alternative.pop() {
        let view = ReplayComparisonView::new(name, baseline.remove(0), alternative);
        view.print(&style, None, &view.text()?)?;
    } else {
        baseline[0].print(&style, None, &baseline[0].text()?)?;
    }
    written
}

/// Runs one configuration once, or with the seeds from 1 to `--runs`.
fn run_side(
    flags: &Replay,
    globals: &Globals,
    (name, label): (&str, &str),
    (description, cluster, trace): (String, Cluster, Trace),
) -> Outcome<Side> {
    let run = |seed: u32| -> Outcome<_> {
        let (mut trace, label) = match flags.runs {
            Some(runs) => (
                trace.jittered(seed.into()),
                format!("{label} {seed} of {runs}"),
            ),
            None => (trace.clone(), label.to_owned()),
        };
        if let Some(end) = flags.until {
            trace.truncate(end);
        }
        let progress = Progress::new(globals.progress, &label, "Ctrl-C to stop");
        let schedule = replay(&trace, &cluster, flags.until, progress)?;
        Ok((ReplayView::new(name, &trace, &schedule), trace, schedule))
    };
    let (report, trace, schedule) = run(1)?;
    let mut reports = vec![report];
    for seed in 2..=flags.runs.unwrap_or(1) {
        reports.push(run(seed)?.0);
    }
    Ok(Side {
        description,
        trace,
        schedule,
        reports,
    })
}

const NO_GPUS: &str = "the nodes have GPUs but no job has any, so the waits ignore them; Slurm records \
                       GPUs only if AccountingStorageTRES has gres/gpu";

/// The description, cluster and jobs of each replay. A job's role can depend on the policy.
fn inputs(flags: &Replay, live: Option<&Live>) -> Outcome<Vec<(String, Cluster, Trace)>> {
    let alternative = flags.setup.changed(flags.versus.clone())?;
    let text = flags.trace.as_deref().map(Trace::load).transpose()?;
    let inputs = std::iter::once(&flags.setup)
        .chain(&alternative)
        .map(|setup| {
            let mut cluster = setup.build(live)?;
            let options = Options {
                policy: Arc::clone(cluster.policy()),
                ..flags.options.clone()
            };
            let mut trace = match flags.trace.as_ref().zip(text.as_ref()) {
                Some((path, text)) => Trace::parse(path, text, &options)?,
                None => Trace::of_history(live.map_or(&[], |it| &it.jobs), &options)?,
            };
            trace
                .warnings
                .extend(live.iter().flat_map(|it| it.warnings.clone()));
            if cluster.has_gpus() && trace.jobs.iter().all(|it| it.size.gpus.is_none()) {
                trace.warnings.push(NO_GPUS.to_owned());
            }
            if let Some(checkpoints) = &setup.checkpoints {
                trace.assume(checkpoints);
            }
            if let Some(share) = setup.suspend {
                trace.limit_suspension(share);
            }
            cluster.start = trace.start.or(cluster.start);
            Ok((setup.describe(), cluster, trace))
        });
    inputs.collect()
}

fn replay(
    trace: &Trace,
    cluster: &Cluster,
    end: Option<Span>,
    mut progress: Progress,
) -> Outcome<Schedule> {
    let (total, mut reported) = (trace.jobs.len(), Instant::now());
    engine::replay_with_progress(&trace.jobs, cluster, Pace::Skip, end, &mut |ended| {
        if reported.elapsed() >= PROGRESS_INTERVAL {
            reported = Instant::now();
            progress.set_fraction(ended as u64, total as u64);
            progress.report(&format!("{}% of {total} jobs", ended * 100 / total));
        }
    })
}
