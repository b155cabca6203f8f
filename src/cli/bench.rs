//! `mete bench`: runs a benchmark of `mete-bench` and prints its report.

use mete_bench::sharing::queue::Comparison;
use mete_bench::{Bench, Figures, Report};
use serde_json::Value;

use crate::daemon::stop_signal;
use crate::error::Outcome;
use crate::output::{Format, Listing, Row, Style, print_one};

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
    print_one(&style, kind, None, Value::Object(figures), &text)
}

fn policies(comparison: Comparison) -> Listing {
    let columns = [
        "policy",
        "wait_mean_s",
        "wait_p95_s",
        "bounded_slowdown",
        "utilisation",
        "never_ran",
    ];
    let rows = comparison.rows.into_iter().map(|facts| {
        let cells = columns.map(|column| shown(&facts[column]));
        Row::new(shown(&facts["name"]), cells.to_vec(), facts)
    });
    Listing {
        kind: "BenchSwf",
        revision: None,
        columns: columns.to_vec(),
        narrow: 5,
        rows: rows.collect(),
        footer: comparison.footer,
        warnings: Vec::new(),
        fields: None,
    }
}

fn shown(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}
