//! `mete bench`: runs a benchmark of `mete-bench` and prints its report.

use mete_bench::sharing::queue::Comparison;
use mete_bench::{Bench, Report};
use mete_cli::error::Outcome;
use mete_cli::output::figures::{print_figures, shown};
use mete_cli::output::{Listing, Style, Table};
use mete_cli::signals::stop_signal;
use serde_json::Value;

/// Runs the benchmark.
///
/// # Errors
/// An argument is out of range, or a component failed.
pub async fn run(bench: Bench, style: &Style) -> Outcome {
    match mete_bench::run(bench, Box::pin(stop_signal())).await? {
        Report::Figures(kind, figures) => print_figures(figures, kind, style),
        Report::Policies(comparison) => policies(comparison).print(style),
        Report::Builds((rows, outcome)) => builds(&rows).print(style).and(outcome),
    }
}

fn builds(rows: &[Value]) -> Listing {
    let keys = [
        "benchmark",
        "figure",
        "this",
        "other",
        "ratio",
        "min",
        "max",
        "verdict",
    ];
    let table = Table::untyped("BenchCompare", rows, Value::clone);
    keys.into_iter().fold(table, |table, key| table.column(key, move |row: &Value| shown(&row[key])))
        .footer("Medians. The ratio is this build over the other, pair by pair; within 15% they are level.".to_owned())
        .finish(None)
}

fn policies(comparison: Comparison) -> Listing {
    let cell = |key: &'static str| move |row: &Value| shown(&row[key]);
    Table::untyped("BenchSwf", &comparison.rows, Value::clone)
        .column("policy", cell("policy"))
        .column("wait_mean_s", cell("wait_mean_s"))
        .column("wait_p95_s", cell("wait_p95_s"))
        .column("bounded_slowdown", cell("bounded_slowdown"))
        .column("utilisation", cell("utilisation"))
        .wide()
        .column("never_ran", cell("never_ran"))
        .footer(comparison.footer)
        .finish(None)
}
