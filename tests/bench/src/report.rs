//! Prints a benchmark's result.

use mete_cli::error::Outcome;
use mete_cli::output::figures::{print_figures, shown};
use mete_cli::output::{Listing, Style, Table};
use serde_json::Value;

use crate::commands::Report;
use crate::sharing::queue::Comparison;

pub(super) fn print(report: Report, style: &Style) -> Outcome {
    match report {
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
