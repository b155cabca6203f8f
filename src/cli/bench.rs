//! `mete bench`: runs a benchmark of `mete-bench` and prints its report.

use mete_bench::sharing::queue::Comparison;
use mete_bench::{Bench, Figures, Report};
use serde_json::Value;

use crate::daemon::stop_signal;
use crate::error::Outcome;
use crate::output::{Format, Listing, Style, Table, print_checked};

/// Runs the benchmark.
///
/// # Errors
/// An argument is out of range, or a component failed.
pub async fn run(bench: Bench, style: &Style) -> Outcome {
    match mete_bench::run(bench, Box::pin(stop_signal())).await? {
        Report::Figures(kind, figures) => print_figures(figures, kind, style),
        Report::Policies(comparison) => policies(comparison).print(style),
    }
}

/// Prints one figure per line, or one JSON object of this `kind`.
pub(super) fn print_figures(figures: Figures, kind: &'static str, style: &Style) -> Outcome {
    let figures = figures.into_map();
    let widest = figures.keys().map(String::len).max().unwrap_or(0);
    let lines: Vec<String> = figures
        .iter()
        .map(|(name, value)| format!("{name:<widest$}  {}", shown(value)))
        .collect();
    let text = lines.join("\n");
    let style = Style {
        format: if style.format == Format::Wide {
            Format::Table
        } else {
            style.format
        },
        ..style.clone()
    };
    print_checked(&style, kind, None, Value::Object(figures), &text, "")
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

fn shown(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}
