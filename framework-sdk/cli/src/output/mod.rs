//! Renders command output as a table, JSON, YAML or names. Data goes to stdout and everything else
//! to stderr.

pub mod checks;
mod csv;
pub mod display;
pub mod figures;
pub mod progress;
pub mod shared;
pub mod stderr;
mod table;
pub mod view;

use std::io::{IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use anstream::{AutoStream, ColorChoice};
use clap::ValueEnum;
use comfy_table::{ContentArrangement, Table as Grid, presets};
pub use mete_common::suggest::nearest;
use parking_lot::Mutex;
use serde_json::{Map, Value, json};

pub use self::table::Table;
pub use self::view::View;
use crate::error::{CliError, Outcome};
pub use crate::view;

/// Formats of a listing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Aligned columns
    #[default]
    Table,
    /// A table with more columns
    Wide,
    /// One JSON object that holds all items
    Json,
    /// One JSON object per line
    Jsonl,
    /// Like json, as YAML
    Yaml,
    /// The fields of json as comma-separated values; for lists only
    Csv,
    /// Names only
    Name,
}

impl Format {
    /// Returns whether the format is machine-readable: never coloured, truncated or affected by the
    /// environment.
    #[must_use]
    pub fn is_machine(self) -> bool {
        matches!(
            self,
            Self::Json | Self::Jsonl | Self::Yaml | Self::Csv | Self::Name
        )
    }
}

/// When to colour.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Color {
    /// On a terminal, unless `NO_COLOR` is set
    #[default]
    Auto,
    /// Always
    Always,
    /// Never
    Never,
}

/// How a listing is to be shown.
#[derive(Clone, Debug, Default)]
pub struct Style {
    /// The format.
    pub format: Format,
    /// Only these fields, in this order.
    pub fields: Vec<String>,
    /// `field=value`, all of which must hold.
    pub filter: Vec<(String, String)>,
    /// Sorted by this field.
    pub sort: Option<String>,
    /// `--check`: an unhealthy row is an error.
    pub check: bool,
    /// The output reports a change that has been made.
    pub is_change: bool,
}

impl Style {
    /// Whether a list can be printed in parts: each row is a line that depends on no other row.
    #[must_use]
    pub fn can_stream(&self) -> bool {
        matches!(self.format, Format::Jsonl | Format::Csv | Format::Name)
            && self.sort.is_none()
            && !self.check
    }

    /// Whether printing a list reads its JSON items, which cost more than the rest of a row.
    #[must_use]
    pub fn needs_items(&self) -> bool {
        !(matches!(self.format, Format::Table | Format::Wide | Format::Name)
            && self.fields.is_empty()
            && self.filter.is_empty()
            && self.sort.is_none())
    }

    /// The plain table, for a list inside of a text.
    #[must_use]
    pub fn as_table(&self) -> Self {
        let wide = self.format == Format::Wide;
        Self {
            format: if wide { Format::Wide } else { Format::Table },
            ..Self::default()
        }
    }
}

/// Rows of one kind, ready to be printed in any format. [`Table`] builds it.
#[derive(Clone, Debug, Default)]
pub struct Listing {
    /// For the envelope: "NodeList".
    pub kind: &'static str,
    /// The revision it was read at; `None` where there is none.
    pub revision: Option<u64>,
    /// Column headers; those after the first `narrow` appear only with `-o wide`.
    pub columns: Vec<&'static str>,
    /// How many of the columns belong to the plain table.
    pub narrow: usize,
    /// The rows.
    pub rows: Vec<Row>,
    /// A line below the table, for people.
    pub footer: String,
    /// Printed on stderr, and included in the envelope.
    pub warnings: Vec<String>,
    /// Earlier rows of the list have been printed, with its header; see [`Style::can_stream`].
    pub is_continued: bool,
    /// Returns the items' field names, for checking `--fields` when there are no rows.
    pub fields: Option<fn() -> Vec<String>>,
}

/// One row: what a table shows and what a program reads.
#[derive(Clone, Debug, Default)]
pub struct Row {
    /// Its name, for `-o name`.
    pub name: String,
    /// In the order of the columns.
    pub cells: Vec<String>,
    /// The JSON fields, which always include `name`.
    pub facts: Map<String, Value>,
    /// Why the row fails `--check`; empty if it passes.
    pub problem: String,
}

impl Row {
    fn field(&self, field: &str) -> String {
        match find(&self.facts, field) {
            Some(Value::String(text)) => text.clone(),
            Some(Value::Null) | None => String::new(),
            Some(other) => other.to_string(),
        }
    }
}

/// Looks up a dotted path such as `total.cpu_milli`. Label names may contain dots themselves.
fn find<'a>(facts: &'a Map<String, Value>, field: &str) -> Option<&'a Value> {
    if let Some(fact) = facts.get(field) {
        return Some(fact);
    }
    let dots = field.match_indices('.').map(|(at, _)| at);
    dots.filter_map(|at| field.split_at_checked(at))
        .find_map(|(head, tail)| {
            let inner = facts.get(head)?.as_object()?;
            find(inner, tail.strip_prefix('.')?)
        })
}

impl Listing {
    /// Filters, sorts and writes the listing to stdout.
    ///
    /// # Errors
    /// `USAGE` for a field that the rows do not have.
    pub fn print(mut self, style: &Style) -> Outcome {
        self.choose(style)?;
        let text = self.text(style)?;
        for warning in &self.warnings {
            note(&format!("warning: {warning}"));
        }
        out(&text)?;
        self.check(style)
    }

    /// Returns the rows' JSON objects, for embedding in another item.
    #[must_use]
    pub fn into_items(self) -> Vec<Value> {
        let rows = self.rows.into_iter();
        rows.map(|row| Value::Object(row.facts)).collect()
    }

    /// With `--check`, fails if any row is unhealthy.
    fn check(&self, style: &Style) -> Outcome {
        let problem = || self.rows.iter().filter(|row| !row.problem.is_empty());
        let Some(first) = problem().next().filter(|_| style.check) else {
            return Ok(());
        };
        let describe = |row: &Row| format!("{} {}", row.name, row.problem);
        let message = if let [_] = self.rows.as_slice() {
            describe(first)
        } else {
            let (bad, all) = (problem().count(), self.rows.len());
            format!("{bad} of {all} failed the check: {}", describe(first))
        };
        let mut error = CliError::new(mete_model::Code::CheckFailed, message);
        error.facts = problem().skip(1).map(describe).collect();
        Err(error)
    }

    /// Applies `--filter` and `--sort`.
    ///
    /// # Errors
    /// `USAGE` for a field that the rows do not have.
    pub fn choose(&mut self, style: &Style) -> Outcome {
        self.check_fields(style)?;
        self.rows.retain(|row| {
            style
                .filter
                .iter()
                // States are upper case in JSON and lower case in tables.
                .all(|(field, wanted)| row.field(field).eq_ignore_ascii_case(wanted))
        });
        if let Some(field) = &style.sort {
            self.rows.sort_by_key(|row| {
                let number = find(&row.facts, field).and_then(Value::as_f64);
                // Non-negative floats are ordered like their bits.
                let number = number.filter(|it| it.is_sign_positive()).map(f64::to_bits);
                // Break ties by name to keep the order stable between runs.
                (number, row.field(field), row.name.clone())
            });
        }
        Ok(())
    }

    /// The listing in the wanted format.
    ///
    /// # Errors
    /// It cannot be written as YAML.
    pub fn text(&self, style: &Style) -> Outcome<String> {
        Ok(match style.format {
            Format::Table | Format::Wide => self.table(style),
            Format::Json => pretty(&self.envelope(style)),
            Format::Jsonl => {
                let lines = self
                    .rows
                    .iter()
                    .map(|row| pick(row, style).to_string() + "\n");
                lines.collect()
            }
            Format::Yaml => yaml(&self.envelope(style))?,
            Format::Csv => self.csv(style),
            Format::Name => self
                .rows
                .iter()
                .map(|row| row.name.clone() + "\n")
                .collect(),
        })
    }

    fn field_names(&self) -> Vec<String> {
        match self.rows.first() {
            Some(first) => first.facts.keys().cloned().collect(),
            None => self.fields.map(|fields| fields()).unwrap_or_default(),
        }
    }

    fn csv(&self, style: &Style) -> String {
        let all = self.field_names();
        let fields = if style.fields.is_empty() {
            &all
        } else {
            &style.fields
        };
        let mut text = String::new();
        if !self.is_continued {
            text = csv::record(fields.iter().map(|field| field.as_str().into()));
        }
        for row in &self.rows {
            let values = fields.iter().map(|field| find(&row.facts, field).cloned());
            text += &csv::record(values.map(Option::unwrap_or_default));
        }
        text
    }

    /// Rejects unknown fields. An empty listing is checked against the schema.
    fn check_fields(&self, style: &Style) -> Outcome {
        let known = self.field_names();
        let known: Vec<&str> = known.iter().map(String::as_str).collect();
        let requested = style
            .fields
            .iter()
            .chain(style.filter.iter().map(|(field, _)| field));
        for field in requested.chain(style.sort.as_ref()) {
            let whole = known.contains(&field.as_str());
            let head = field.split('.').next().unwrap_or_default();
            if whole || (head != field && known.contains(&head)) {
                continue;
            }
            let message = format!("{} has no field '{field}'", self.kind);
            let mut error = CliError::new(mete_model::Code::Usage, message)
                .detail(format!("fields are {}", known.join(", ")));
            if let Some(near) = nearest(field, &known) {
                error.message = format!("{}; did you mean '{near}'?", error.message);
            }
            if style.is_change {
                error = error.detail("the change has been made; only its output is missing");
            }
            return Err(error);
        }
        Ok(())
    }

    fn envelope(&self, style: &Style) -> Value {
        let items: Vec<Value> = self.rows.iter().map(|row| pick(row, style)).collect();
        json!({
            "schema": view::SCHEMA,
            "kind": self.kind,
            "revision": self.revision,
            "items": items,
            "warnings": self.warnings,
        })
    }

    fn table(&self, style: &Style) -> String {
        let mut grid = Grid::new();
        grid.load_style(presets::NOTHING);
        if let Some(width) = terminal_width() {
            grid.set_content_arrangement(ContentArrangement::Dynamic)
                .set_width(width);
        }
        let (heads, cells): (Vec<String>, Vec<Vec<String>>) = if style.fields.is_empty() {
            let width = match style.format {
                Format::Wide => self.columns.len(),
                Format::Table
                | Format::Json
                | Format::Jsonl
                | Format::Yaml
                | Format::Csv
                | Format::Name => self.narrow,
            };
            let heads = self
                .columns
                .iter()
                .take(width)
                .map(|head| (*head).to_owned())
                .collect();
            let cut = |row: &Row| row.cells.iter().take(width).cloned().collect();
            (heads, self.rows.iter().map(cut).collect())
        } else {
            let heads = style
                .fields
                .iter()
                .map(|field| field.to_uppercase())
                .collect();
            let picked = |row: &Row| style.fields.iter().map(|field| row.field(field)).collect();
            (heads, self.rows.iter().map(picked).collect())
        };
        grid.set_header(heads);
        for row in cells {
            let blank = |cell: String| {
                if cell.is_empty() {
                    "-".to_owned()
                } else {
                    // Escaped here already, so that the column gets the right width.
                    printable(&cell)
                }
            };
            grid.add_row(row.into_iter().map(blank));
        }
        for column in grid.column_iter_mut() {
            column.set_padding((0, 2));
        }
        let lines: Vec<String> = grid
            .to_string()
            .lines()
            .map(|line| line.trim_end().to_owned())
            .collect();
        let mut text = lines.join("\n") + "\n";
        if !self.footer.is_empty() {
            text = text + &self.footer + "\n";
        }
        text
    }
}

fn pick(row: &Row, style: &Style) -> Value {
    if style.fields.is_empty() {
        return Value::Object(row.facts.clone());
    }
    let picked = style.fields.iter().map(|field| {
        (
            field.clone(),
            find(&row.facts, field).cloned().unwrap_or(Value::Null),
        )
    });
    Value::Object(picked.collect())
}

fn pretty(value: &Value) -> String {
    serde_json::to_string_pretty(value).unwrap_or_default() + "\n"
}

/// Formats a value as YAML.
///
/// # Errors
/// It cannot be written as YAML.
pub fn yaml(value: &Value) -> Outcome<String> {
    serde_saphyr::to_string(value).map_err(|error| {
        CliError::new(mete_model::Code::Internal, format!("writing YAML: {error}"))
    })
}

/// Prints a single object: `text` in table formats, otherwise `item` in an envelope. `-q` prints
/// the item's `name`. `problem` is why the item fails `--check`; empty if it passes.
///
/// # Errors
/// `USAGE` for a field that it does not have; stdout is closed; `CHECK_FAILED`.
pub fn print_checked(
    style: &Style,
    kind: &'static str,
    revision: Option<u64>,
    item: Value,
    text: &str,
    problem: &str,
) -> Outcome {
    let mut facts = if let Value::Object(facts) = item {
        facts
    } else {
        Map::new()
    };
    // Benchmark figures may have no name.
    let name = facts.entry("name").or_insert_with(|| kind.into());
    let row = Row {
        name: name.as_str().unwrap_or(kind).to_owned(),
        cells: Vec::new(),
        facts,
        problem: problem.to_owned(),
    };
    let mut listing = Listing {
        kind,
        revision,
        rows: vec![row],
        ..Listing::default()
    };
    listing.choose(style)?;
    let block = matches!(style.format, Format::Table | Format::Wide) && style.fields.is_empty();
    if !block {
        out(&listing.text(style)?)?;
    } else if !listing.rows.is_empty() {
        out(&format!("{}\n", text.trim_end()))?;
    }
    listing.check(style)
}

/// The terminal's width; `None` if stdout is not a terminal or is very narrow.
fn terminal_width() -> Option<u16> {
    let stdout = std::io::stdout();
    let width = rustix::termios::tcgetwinsize(&stdout).ok()?.ws_col;
    (stdout.is_terminal() && width >= 40).then_some(width)
}

/// Set when a write to stdout fails with a broken pipe.
static READER_GONE: AtomicBool = AtomicBool::new(false);

/// Returns whether the reader of stdout has closed it, so that a stream can stop.
#[must_use]
pub fn reader_is_gone() -> bool {
    READER_GONE.load(Ordering::Relaxed)
}

/// Escapes control characters other than newlines and tabs, so that text from other users or from
/// files cannot send commands to the terminal. The form `\u001b` also keeps the value of a JSON or
/// TOML string.
#[must_use]
pub fn printable(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for letter in text.chars() {
        if letter.is_control() && !matches!(letter, '\n' | '\t') {
            escaped += &format!("\\u{:04x}", u32::from(letter));
        } else {
            escaped.push(letter);
        }
    }
    escaped
}

/// Prints an error on stderr, as text or JSON.
pub fn show_error(error: &CliError, format: Format, color: Color, verbose: u8) {
    if format.is_machine() && !matches!(format, Format::Name | Format::Csv) {
        return note(&error.to_json().to_string());
    }
    let colored = match color {
        Color::Always => true,
        Color::Never => false,
        Color::Auto => AutoStream::choice(&std::io::stderr()) != ColorChoice::Never,
    };
    let mut text = printable(&error.to_string());
    if colored && let Some((label, rest)) = text.split_once(": ") {
        let red = anstyle::AnsiColor::Red.on_default().bold();
        text = format!("{red}{label}{red:#}: {rest}");
    }
    if verbose > 0 && !error.trace.is_empty() {
        text = format!("{text}\n  cause:    {}", printable(&error.trace));
    }
    stderr::write(format!("{text}\n").into_bytes());
}

/// Writes [`printable`] text to stdout. A broken pipe is not an error.
///
/// # Errors
/// stdout cannot be written.
pub fn out(text: &str) -> Outcome {
    out_bytes(printable(text).as_bytes())
}

/// Buffers the output of one `--watch` refresh.
static FRAME: Mutex<Option<Vec<u8>>> = Mutex::new(None);

/// Buffers all output until [`close_frame`].
pub fn open_frame() {
    *FRAME.lock() = Some(Vec::new());
}

/// Writes the buffered output, first clearing the screen if stdout is a terminal.
///
/// # Errors
/// stdout cannot be written.
pub fn close_frame() -> Outcome {
    let buffered = FRAME.lock().take();
    let mut bytes = Vec::new();
    if std::io::stdout().is_terminal() {
        bytes.extend_from_slice(CLEAR.as_bytes());
    }
    bytes.extend(buffered.unwrap_or_default());
    out_bytes(&bytes)
}

/// Clears the terminal and moves the cursor to the top left.
pub const CLEAR: &str = "\u{1b}[2J\u{1b}[H";

/// Writes bytes to stdout as they are.
///
/// # Errors
/// stdout cannot be written.
pub fn out_bytes(bytes: &[u8]) -> Outcome {
    if let Some(frame) = FRAME.lock().as_mut() {
        frame.extend_from_slice(bytes);
        return Ok(());
    }
    // Keeps the order of notes and data on a terminal.
    stderr::flush();
    let mut stdout = std::io::stdout().lock();
    match stdout.write_all(bytes).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => {
            READER_GONE.store(true, Ordering::Relaxed);
            Ok(())
        }
        Err(error) => Err(CliError::file(
            "write",
            std::path::Path::new("stdout"),
            &error,
        )),
        Ok(()) => Ok(()),
    }
}

/// Prints a [`printable`] line on stderr.
pub fn note(text: &str) {
    let text = printable(text);
    if !LOG_NOTES.is_completed() {
        stderr::write((text + "\n").into_bytes());
    } else if let Some(warning) = text.strip_prefix("warning: ") {
        tracing::warn!(target: "mete::event", "{warning}");
    } else {
        tracing::info!(target: "mete::event", "{text}");
    }
}

static LOG_NOTES: std::sync::Once = std::sync::Once::new();

/// Sends all later notes to the log.
pub fn log_notes() {
    LOG_NOTES.call_once(|| {});
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing() -> Listing {
        let node = json!({ "name": "n1", "state": "ready", "memory_bytes": u64::MAX });
        Table::untyped("NodeList", &[node], Value::clone)
            .column("NAME", |_| "n1")
            .column("STATE", |_| "ready")
            .finish(7_u64)
    }

    #[test]
    fn envelope_keeps_integers_and_revision() {
        let envelope = listing().envelope(&Style::default());
        assert_eq!(envelope["schema"], "mete.cli/v1");
        assert_eq!(envelope["revision"], 7);
        assert_eq!(envelope["items"][0]["memory_bytes"], u64::MAX);
    }

    #[test]
    fn unknown_field_suggests_nearest() {
        let style = Style {
            fields: vec!["stat".to_owned()],
            ..Style::default()
        };
        let error = listing().check_fields(&style).expect_err("no such field");
        assert!(
            error.message.contains("did you mean 'state'"),
            "{}",
            error.message
        );
    }

    #[test]
    fn finds_nested_dotted_field() {
        let mut listing = listing();
        let labels = json!({ "example.org/rack": "r3" });
        listing.rows[0].facts.insert("labels".to_owned(), labels);
        let style = Style {
            fields: vec!["labels.example.org/rack".to_owned()],
            filter: vec![("labels.example.org/rack".to_owned(), "r3".to_owned())],
            ..Style::default()
        };
        listing.choose(&style).expect("a known field");
        assert_eq!(
            listing.envelope(&style)["items"][0]["labels.example.org/rack"],
            "r3"
        );
    }

    #[test]
    fn filter_ignores_case() {
        for wanted in ["killed", "KILLED"] {
            let mut listing = listing();
            listing.rows[0]
                .facts
                .insert("state".to_owned(), json!("KILLED"));
            let style = Style {
                filter: vec![("state".to_owned(), wanted.to_owned())],
                ..Style::default()
            };
            listing.choose(&style).expect("a known field");
            assert_eq!(listing.rows.len(), 1, "{wanted}");
        }
    }

    #[test]
    fn check_reports_first_problem() {
        let mut listing = listing();
        let mut style = Style::default();
        assert!(listing.check(&style).is_ok());
        listing.rows[0].problem = "is unreachable".to_owned();
        assert!(listing.check(&style).is_ok(), "nobody asked");
        style.check = true;
        let error = listing.check(&style).expect_err("amiss");
        assert_eq!(error.message, "n1 is unreachable");
        assert_eq!(error.exit, super::super::error::exit::CHECK);
    }

    #[test]
    fn table_trims_and_marks_empty_cells() {
        let mut listing = listing();
        listing.rows[0].cells[1] = String::new();
        let table = listing.table(&Style::default());
        assert_eq!(table, "NAME  STATE\nn1    -\n");
    }
}
