//! Writes CSV that is safe to open in a spreadsheet and to print on a terminal.

use serde_json::Value;

/// Characters that start a formula, and their full-width forms.
const FORMULA_STARTS: &str = "=+-@＝＋－＠";

/// One record. Numbers are bare, null is empty, and everything else is quoted text.
pub(super) fn record(values: impl Iterator<Item = Value>) -> String {
    let cells = values.map(|value| match value {
        Value::Null => quoted(""),
        Value::Number(_) | Value::Bool(_) => value.to_string(),
        Value::String(text) => quoted(&text),
        Value::Array(_) | Value::Object(_) => quoted(&value.to_string()),
    });
    cells.collect::<Vec<_>>().join(",") + "\n"
}

/// Quotes a text, escapes control characters, and puts an apostrophe before a formula.
fn quoted(text: &str) -> String {
    let mut cell = String::new();
    let mut at_start = true;
    for letter in text.chars() {
        if at_start && FORMULA_STARTS.contains(letter) {
            cell.push('\'');
        }
        let reorders = matches!(letter, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if letter.is_control() || reorders {
            cell += &format!("\\u{:04x}", u32::from(letter));
        } else {
            cell.push(letter);
        }
        // Spreadsheets may skip leading blanks and quotes, and in some locales split at semicolons.
        let is_skipped = letter.is_whitespace() || matches!(letter, '"' | '\u{feff}');
        at_start = letter == ';' || (at_start && is_skipped);
    }
    format!("\"{}\"", cell.replace('"', "\"\""))
}
