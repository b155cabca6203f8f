//! Named measurements, as benchmarks and simulations report them.

use serde_json::{Map, Value};

use crate::error::Outcome;
use crate::output::{Format, Style, print_checked};

/// Prints one figure per line, or one JSON object of this `kind`.
pub fn print_figures(figures: Figures, kind: &'static str, style: &Style) -> Outcome {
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

/// A value as text, without quotes around a string.
pub fn shown(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}

/// The named results of one benchmark.
#[derive(Clone, Debug, Default)]
pub struct Figures(Map<String, Value>);

impl Figures {
    /// Adds a figure.
    pub fn put(&mut self, name: &str, value: impl Into<Value>) {
        self.0.insert(name.to_owned(), value.into());
    }

    /// A figure, for checks.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Value> {
        self.0.get(name)
    }

    /// All figures, in the order in which they were added.
    #[must_use]
    pub fn into_map(self) -> Map<String, Value> {
        self.0
    }
}

/// Rounds a measurement to two decimals.
#[must_use]
pub fn decimal(value: f64) -> Value {
    Value::from((value * 100.0).round() / 100.0)
}
