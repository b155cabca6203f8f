//! `mete simulate`: runs the deterministic cluster simulator over a range of seeds.

use std::io::IsTerminal;
use std::time::Instant;

use clap::Args;
use mete_cli::error::{CliError, Outcome};
use mete_cli::globals::Globals;
use mete_cli::output::figures::{Figures, decimal, print_figures};
use mete_cli::output::progress::{Mode, Progress};
use mete_cli::output::{Format, note, out};
use mete_model::Code;
use mete_simulator::{Options, Report, run};

/// How many further failed seeds the error lists.
const MAX_LISTED_FAILURES: usize = 5;

/// `simulate`.
#[derive(Clone, Debug, Args)]
#[command(
    after_help = "A seed gives the same history on every machine. To replay a failure, use --seed \
                  N --trace."
)]
pub(super) struct Simulate {
    /// Number of consecutive seeds to run
    #[arg(long, value_name = "N", default_value_t = 100, conflicts_with = "seed",
          value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// First seed
    #[arg(
        long,
        value_name = "SEED",
        default_value_t = 1,
        conflicts_with = "seed"
    )]
    from: u64,
    /// Run only this seed
    #[arg(long, value_name = "SEED")]
    seed: Option<u64>,
    /// Print the seed's events with their virtual times in milliseconds
    #[arg(long, requires = "seed")]
    trace: bool,
}

/// `mete simulate`.
///
/// # Errors
/// `INTERNAL` with the first violation if a seed failed.
pub(super) fn simulate(flags: &Simulate, globals: &Globals) -> Outcome {
    let style = &globals.style();
    let (from, count) = match flags.seed {
        Some(seed) => (seed, 1),
        None => (flags.from, flags.seeds),
    };
    let options = Options {
        trace: flags.trace,
        ..Options::default()
    };
    let started = Instant::now();
    let mut sums = Sums::default();
    // In structured output the trace is a field of the result.
    let mut trace = Vec::new();
    // A line for every seed would flood a log, so only a terminal gets progress by default.
    let is_quiet = globals.progress == Mode::Auto && !std::io::stderr().is_terminal();
    let mode = if is_quiet {
        Mode::None
    } else {
        globals.progress
    };
    let mut progress = Progress::new(mode, "simulating", "Ctrl-C stops");
    for (done, seed) in (0..).zip(from..from.saturating_add(count)) {
        progress.set_fraction(done, count);
        progress.report(&format!("seed {seed}, {} failed", sums.failed.len()));
        let mut report = run(seed, &options);
        if flags.trace || !report.violations.is_empty() {
            progress.clear();
        }
        let lines = std::mem::take(&mut report.trace);
        if matches!(style.format, Format::Table | Format::Wide) {
            for line in lines {
                out(&format!("{line}\n"))?;
            }
        } else {
            trace = lines;
        }
        // Report it immediately, since the remaining seeds may take hours.
        if let Some(first) = report.violations.first() {
            note(&format!("seed {seed} failed: {first}; {}", report.replay()));
        }
        sums.add(report);
    }
    progress.clear();
    let seconds = started.elapsed().as_secs_f64();
    let failed = std::mem::take(&mut sums.failed);
    let mut figures = Figures::default();
    figures.put("seeds", count);
    figures.put("from", from);
    figures.put("failed", failed.len());
    figures.put("seconds", decimal(seconds));
    figures.put("seeds_per_s", decimal(per_second(count, seconds)));
    figures.put("virtual_s", sums.milliseconds / 1000);
    figures.put("happenings", sums.events);
    figures.put("commands", sums.commands);
    figures.put("terms", sums.terms);
    figures.put("runs", sums.runs);
    figures.put("operations", sums.operations);
    if let (Some(_), Some(digest)) = (flags.seed, sums.last_digest) {
        figures.put("digest", format!("{digest:016x}"));
    }
    if !trace.is_empty() {
        figures.put("trace", trace);
    }
    print_figures(figures, "Simulation", style)?;
    match failed.first() {
        None => Ok(()),
        Some(first) => Err(error(first, &failed)),
    }
}

#[expect(clippy::cast_precision_loss, reason = "a figure for people")]
fn per_second(count: u64, seconds: f64) -> f64 {
    count as f64 / seconds.max(0.001)
}

fn error(first: &Report, failed: &[Report]) -> CliError {
    let what = first.violations.first().map(ToString::to_string);
    let what = what.unwrap_or_default();
    let mut error = CliError::new(
        Code::Internal,
        format!("seed {} failed: {what}", first.seed),
    );
    for report in failed.iter().skip(1).take(MAX_LISTED_FAILURES) {
        let what = report.violations.first().map(ToString::to_string);
        error = error.detail(format!(
            "seed {}: {}",
            report.seed,
            what.unwrap_or_default()
        ));
    }
    error.next(first.replay(), "replay the seed with a trace")
}

#[derive(Debug, Default)]
struct Sums {
    milliseconds: u64,
    events: u64,
    commands: usize,
    terms: usize,
    runs: usize,
    operations: usize,
    last_digest: Option<u64>,
    failed: Vec<Report>,
}

impl Sums {
    fn add(&mut self, report: Report) {
        let stats = report.facts;
        self.milliseconds += stats.milliseconds;
        self.events += stats.events;
        self.commands += stats.commands;
        self.terms += stats.terms;
        self.runs += stats.runs;
        self.operations += stats.operations;
        self.last_digest = Some(report.digest);
        if !report.violations.is_empty() {
            self.failed.push(report);
        }
    }
}
