//! Reads a CSV file by column name. Errors name the file and the line.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::Path;
use std::str::FromStr;

use csv::{ReaderBuilder, StringRecord, Trim};
use mete_cli::error::Outcome;

use crate::input;

/// The header may follow a title, but must be among this many rows.
pub(crate) const MAX_HEADER_ROW: usize = 10;
const MAX_HEADER_BYTES: usize = 64 << 10;

/// A row below the header.
#[derive(Debug)]
pub struct Row<'a> {
    pub(crate) header: &'a [String],
    cells: &'a StringRecord,
}

impl Row<'_> {
    /// A cell's text; empty if the file has no such column.
    pub fn text(&self, column: &str) -> &str {
        let at = self.header.iter().position(|name| name == column);
        at.and_then(|at| self.cells.get(at)).unwrap_or_default()
    }

    /// A whole number that must be given.
    pub fn number<T: FromStr>(&self, column: &str) -> Result<T, String> {
        self.optional(column)?
            .ok_or_else(|| format!("{column} is empty"))
    }

    /// A whole number, or `None` for an empty cell.
    pub fn optional<T: FromStr>(&self, column: &str) -> Result<Option<T>, String> {
        let text = self.text(column);
        if text.is_empty() {
            return Ok(None);
        }
        // pandas writes `1000.0` and R writes `1e+05`. `12.000` is ambiguous.
        let is_float = text.ends_with(".0") || text.contains(['e', 'E']);
        let float = text
            .parse::<f64>()
            .ok()
            .filter(|_| is_float)
            .map(|it| it.to_string());
        let number = float.as_deref().unwrap_or(text).parse().map(Some);
        number
            .map_err(|_| format!("{column} '{text}' is not a plain whole number, or is too large"))
    }
}

/// The part of a file in which its header is sought. An unclosed quote makes the rest one row.
pub(crate) fn start_of(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_HEADER_BYTES)]
}

/// The rows that are not blank.
fn records(text: &str, delimiter: u8) -> impl Iterator<Item = StringRecord> {
    let mut builder = ReaderBuilder::new();
    builder
        .delimiter(delimiter)
        .has_headers(false)
        .flexible(true)
        .trim(Trim::All);
    // A flexible reader cannot fail on a string.
    let records = builder
        .from_reader(text.as_bytes())
        .into_records()
        .flatten();
    records.filter(|cells| cells.iter().any(|cell| !cell.is_empty()))
}

/// Parses each row below the header. The first of the `required` columns must be unique.
pub fn read<T>(
    path: &Path,
    required: &[&str],
    parse: impl Fn(&Row<'_>) -> Result<T, String>,
) -> Outcome<Vec<T>> {
    let mut keys = BTreeSet::new();
    rows(path, &input::read(path)?, required, |row| {
        let key = row.text(required[0]);
        if key.eq_ignore_ascii_case("total") {
            Err("remove this row of totals".to_owned())
        } else if keys.insert(key.to_owned()) {
            parse(row)
        } else {
            Err(format!("'{key}' is listed twice"))
        }
    })
}

/// Parses each row below the header in the text of a file.
pub(crate) fn rows<T>(
    path: &Path,
    text: &str,
    required: &[&str],
    mut parse: impl FnMut(&Row<'_>) -> Result<T, String>,
) -> Outcome<Vec<T>> {
    let invalid = |what: &dyn Display| input::invalid(path, what);
    let headers = b",;\t".iter().flat_map(|&delimiter| {
        let rows = records(start_of(text), delimiter)
            .take(MAX_HEADER_ROW)
            .enumerate();
        rows.map(move |(row, cells)| {
            let names = cells
                .iter()
                .map(|name| name.to_lowercase().replace([' ', '-'], "_"));
            (delimiter, row, names.collect::<Vec<_>>())
        })
    });
    let missing = |header: &[String]| -> Vec<&str> {
        required
            .iter()
            .copied()
            .filter(|name| !header.iter().any(|it| it == name))
            .collect()
    };
    let best = headers.min_by_key(|(.., header)| missing(header).len());
    let (delimiter, header_row, header) = best.unwrap_or_default();
    if let Some(name) = missing(&header).first() {
        let columns = format!("required columns: {}", required.join(", "));
        return Err(invalid(&format!(" has no column '{name}'")).detail(columns));
    }
    let mut names = BTreeSet::new();
    if let Some(name) = header
        .iter()
        .find(|name| !name.is_empty() && !names.insert(*name))
    {
        return Err(invalid(&format!(" has the column '{name}' twice")));
    }
    let rows = records(text, delimiter).skip(header_row + 1).map(|cells| {
        let row = Row {
            header: &header,
            cells: &cells,
        };
        let has_extra = cells.iter().skip(header.len()).any(|cell| !cell.is_empty());
        let parsed = if has_extra || cells.len() < names.len() {
            Err(format!(
                "expected {} columns, found {}",
                header.len(),
                cells.len()
            ))
        } else {
            parse(&row)
        };
        parsed.map_err(|what| invalid(&format!(", line {}: {what}", line_of(text, &cells))))
    });
    let rows = Some(rows.collect::<Outcome<Vec<T>>>()?).filter(|rows| !rows.is_empty());
    rows.ok_or_else(|| invalid(&" has no rows below its header"))
}

/// A record's position precedes the line breaks that the reader skipped to reach it.
fn line_of(text: &str, cells: &StringRecord) -> usize {
    let start = cells
        .position()
        .and_then(|it| usize::try_from(it.byte()).ok());
    let rest = start
        .and_then(|start| text.get(start..))
        .unwrap_or_default();
    let before = &text[..text.len() - rest.trim_start_matches(['\r', '\n']).len()];
    before.matches('\n').count() + 1
}
