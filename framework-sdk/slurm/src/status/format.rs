//! Prints rows in Slurm's four format languages: `%.9P`, `Partition:.9`, `Partition%9` and
//! `Key=value` records. All read the same tables of [`Field`]s.
//!
//! Every value is escaped, so a user's text cannot start a line or act on a terminal. The caller's
//! format is not, since programs separate columns by control characters.

use std::cmp::Reverse;
use std::sync::LazyLock;

use crate::time;

const MAX_WIDTH: usize = 10_000;

/// The content of a cell. Its spelling depends on the command.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Value {
    /// Not set, not known or hidden.
    Missing,
    /// Printed as it is.
    Text(String),
    /// Text that sorts by the numbers before it.
    Ranked(i128, u32, String),
    /// Milliseconds since the epoch; 0 if unknown.
    Time(u64),
    /// A duration in milliseconds.
    Span(u64),
    /// No time limit.
    Unlimited,
    /// Whole lines of a record.
    Lines(Vec<String>),
}

/// Text, or a missing value if it is empty.
pub(super) fn optional(value: impl Into<String>) -> Value {
    Some(value.into())
        .filter(|it| !it.is_empty())
        .map_or(Value::Missing, Value::Text)
}

/// Text, even if it is empty.
pub fn text(value: impl Into<String>) -> Value {
    Value::Text(value.into())
}

/// A number, which sorts as one.
pub fn number(value: impl Into<i128>) -> Value {
    let value = value.into();
    Value::Ranked(value, 0, value.to_string())
}

/// Whose spelling of times and missing values to use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Style {
    Squeue,
    Sacct,
    Scontrol,
}

impl Value {
    fn spell(self, style: Style) -> String {
        match (self, style) {
            (Self::Missing, Style::Sacct) => String::new(),
            (Self::Missing, _) => "(null)".to_owned(),
            (Self::Text(text) | Self::Ranked(_, _, text), _) if is_plain(&text) => text,
            (Self::Text(text) | Self::Ranked(_, _, text), _) => escape(&text),
            (Self::Time(0), Style::Squeue) => "N/A".to_owned(),
            (Self::Time(0), _) => "Unknown".to_owned(),
            (Self::Time(ms), _) => time::timestamp(ms),
            (Self::Span(ms), Style::Squeue) => time::compact(ms),
            (Self::Span(ms), _) => time::clock(ms),
            (Self::Lines(lines), _) => escape(&lines.join(" ")),
            (Self::Unlimited, _) => "UNLIMITED".to_owned(),
        }
    }
}

/// Times become seconds since the epoch, and durations minutes.
impl From<Value> for serde_json::Value {
    fn from(value: Value) -> Self {
        match value {
            Value::Missing => "".into(),
            Value::Text(text) | Value::Ranked(_, _, text) => text.into(),
            Value::Time(ms) => (ms / 1_000).into(),
            Value::Span(ms) => ms.div_ceil(60_000).into(),
            Value::Lines(lines) => lines.into(),
            Value::Unlimited => Self::Null,
        }
    }
}

/// Whether text is printable ASCII, which is most of a long report.
fn is_plain(text: &str) -> bool {
    text.bytes().all(|it| (b' '..=b'~').contains(&it))
}

/// Escapes control characters, Unicode line separators and changes of writing direction.
pub fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for letter in text.chars() {
        if letter.is_control()
            || matches!(letter, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
        {
            escaped += &format!("\\u{:04x}", u32::from(letter));
        } else {
            escaped.push(letter);
        }
    }
    escaped
}

/// Formats bytes in `unit`, or else in the largest unit that gives a multiple of a half.
pub(super) fn size(bytes: u64, unit: Option<char>) -> String {
    let bytes = u128::from(bytes).next_multiple_of(1 << 10);
    let mut units = [('P', 50), ('T', 40), ('G', 30), ('M', 20), ('K', 10)].into_iter();
    let fits = |shift: u32| bytes >> shift > 0 && bytes.trailing_zeros() + 1 >= shift;
    match units.find(|(name, shift)| unit.map_or(fits(*shift), |unit| unit == *name)) {
        None => "0".to_owned(),
        Some((name, shift)) if bytes.trailing_zeros() >= shift => {
            format!("{}{name}", bytes >> shift)
        }
        Some((name, shift)) => {
            let hundredths = (bytes * 100 + (1 << (shift - 1))) >> shift;
            format!("{}.{:02}{name}", hundredths / 100, hundredths % 100)
        }
    }
}

/// A property of a row, with its names in each format language.
#[derive(Clone, Debug)]
pub struct Field<T> {
    /// The letter for `--format` and the names for `--Format`: `%P Partition`.
    pub(super) names: &'static str,
    /// Without `names`, it replaces the accounting names in a header.
    header: &'static str,
    /// The names and default widths in `sacct`: `NCPUS%10 AllocCPUS%10`.
    accounting: &'static str,
    source: Source<T>,
}

#[derive(Clone, Debug)]
enum Source<T> {
    Computed(fn(&T) -> Value),
    Placeholder(&'static str),
}

impl<T> Field<T> {
    fn value(&self, row: &T) -> Value {
        match self.source {
            Source::Computed(value) => value(row),
            Source::Placeholder(fixed) => text(fixed),
        }
    }

    fn is_placeholder(&self) -> bool {
        matches!(self.source, Source::Placeholder(_))
    }
}

/// Defines a field. The names for a language that lacks it are empty.
pub const fn field<T>(
    names: &'static str,
    header: &'static str,
    accounting: &'static str,
    value: fn(&T) -> Value,
) -> Field<T> {
    Field {
        names,
        header,
        accounting,
        source: Source::Computed(value),
    }
}

/// Defines a field for which mete has no value, with what Slurm prints if it has none either.
pub const fn absent<T>(
    names: &'static str,
    header: &'static str,
    accounting: &'static str,
    placeholder: &'static str,
) -> Field<T> {
    Field {
        names,
        header,
        accounting,
        source: Source::Placeholder(placeholder),
    }
}

fn find<'a, T>(fields: &'a [Field<T>], name: &str) -> Result<&'a Field<T>, String> {
    let is_it = |it: &str| it == name || (!it.starts_with('%') && it.eq_ignore_ascii_case(name));
    let found = fields
        .iter()
        .find(|it| it.names.split_whitespace().any(is_it));
    found.ok_or_else(|| format!("Invalid job format specification: {name}"))
}

/// The names, default widths and fields that `sacct` accepts.
fn accounting_columns<T>(
    fields: &[Field<T>],
) -> impl Iterator<Item = (&'static str, &'static str, &Field<T>)> {
    fields.iter().flat_map(|field| {
        let columns = field
            .accounting
            .split(' ')
            .filter_map(|it| it.split_once('%'));
        columns.map(move |(name, width)| (name, width, field))
    })
}

/// Lists the fields for `--format` and `--Format`, one per line.
pub fn help<T>(fields: &[Field<T>]) -> String {
    let named = fields
        .iter()
        .filter(|it| !it.header.is_empty() || it.names.starts_with('%'));
    named.map(|it| it.names.to_owned() + "\n").collect()
}

/// Lists the fields for `sacct`, one per line.
pub fn accounting_help<T>(fields: &[Field<T>]) -> String {
    let mut names: Vec<&str> = accounting_columns(fields).map(|it| it.0).collect();
    names.sort_unstable();
    names.join("\n") + "\n"
}

/// One field of a row's sort key.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    /// The lowest value comes first.
    Ascending(Value),
    /// The highest value comes first.
    Descending(Reverse<Value>),
}

/// Parses field letters such as `P,-t`, where `-` means descending. Returns the function that gives
/// a row's sort key.
///
/// # Errors
/// A letter names no field.
pub fn sort_key<'a, T>(
    fields: &'a [Field<T>],
    letters: &str,
) -> Result<impl Fn(&T) -> Vec<Key> + use<'a, T>, String> {
    let mut parts = Vec::new();
    for (at, letter) in letters.char_indices().filter(|it| !",+-#".contains(it.1)) {
        let field = find(fields, &format!("%{letter}"));
        let field = field.map_err(|_| format!("Invalid sort specification: {letter}"))?;
        parts.push((field, letters[..at].ends_with('-')));
    }
    Ok(move |row: &T| {
        let keys = parts
            .iter()
            .map(|(field, is_descending)| match is_descending {
                true => Key::Descending(Reverse(field.value(row))),
                false => Key::Ascending(field.value(row)),
            });
        keys.collect()
    })
}

/// Sorts by [`sort_key`].
///
/// # Errors
/// A letter names no field.
pub fn sort<T>(fields: &[Field<T>], letters: &str, rows: &mut [T]) -> Result<(), String> {
    rows.sort_by_cached_key(sort_key(fields, letters)?);
    Ok(())
}

/// Selects the words of a template. One that starts with `*` is only for `--details`.
pub fn template(all: &str, details: bool) -> String {
    let words = |line: &str| {
        let words = line
            .split_whitespace()
            .filter_map(|word| match word.split_at(1) {
                ("*", rest) => details.then_some(rest),
                _ => Some(word),
            });
        Vec::from_iter(words).join(" ") + "\n"
    };
    all.lines().map(words).collect()
}

/// Fills a template of `Key=$Field` words. `Key=?Field` is left out if the value is missing.
///
/// # Errors
/// The template names an unknown field.
pub fn records<T>(
    fields: &[Field<T>],
    template: &str,
    rows: &[T],
    one_line: bool,
) -> Result<String, String> {
    let (between, end) = if one_line {
        (" ", "\n")
    } else {
        ("\n   ", "\n\n")
    };
    let mut words = Vec::new();
    for (line, text) in template.lines().enumerate() {
        for word in text.split_whitespace() {
            let (key, field) = match word.split_once(['$', '?']) {
                Some((key, name)) => (key, Some(find(fields, name)?)),
                None => (word, None),
            };
            words.push((line, key, field, word.contains('?')));
        }
    }
    let mut output = String::new();
    for row in rows {
        let mut previous = None;
        for (line, key, field, is_optional) in &words {
            let value = field.map_or_else(|| text(""), |it| it.value(row));
            if !(*is_optional && value == Value::Missing) {
                output += previous
                    .replace(line)
                    .map_or("", |it| if it == line { " " } else { between });
                output += key;
                output += &if let Value::Lines(lines) = value {
                    Vec::from_iter(lines.iter().map(|it| escape(it))).join(between)
                } else {
                    value.spell(Style::Scontrol)
                };
            }
        }
        output += end;
    }
    Ok(output)
}

#[derive(Debug)]
struct Column<'a, T> {
    field: &'a Field<T>,
    header: &'static str,
    /// 0 = that of each value.
    width: usize,
    right_aligned: bool,
    suffix: String,
}

/// A parsed format.
#[derive(Debug)]
pub struct Table<'a, T> {
    prefix: String,
    columns: Vec<Column<'a, T>>,
    style: Style,
    underlined: bool,
}

/// Splits `.10rest` into right alignment, width and the rest.
fn read_width(text: &str) -> Result<(bool, usize, &str), String> {
    let bare = text.strip_prefix('.').unwrap_or(text);
    let rest = bare.trim_start_matches(|it: char| it.is_ascii_digit());
    match format!("0{}", &bare[..bare.len() - rest.len()]).parse() {
        Ok(width) if width <= MAX_WIDTH => Ok((text.starts_with('.'), width, rest)),
        _ => Err(format!("the width in '{text}' exceeds {MAX_WIDTH}")),
    }
}

impl<'a, T> Table<'a, T> {
    fn new(prefix: &str, style: Style) -> Self {
        Self {
            prefix: prefix.to_owned(),
            columns: Vec::new(),
            style,
            underlined: style == Style::Sacct,
        }
    }

    fn push(&mut self, field: &'a Field<T>, (right_aligned, width, suffix): (bool, usize, &str)) {
        self.columns.push(Column {
            field,
            header: field.header,
            width,
            right_aligned,
            suffix: suffix.to_owned(),
        });
    }

    /// Parses `%.18i %j`.
    ///
    /// # Errors
    /// A field or width is invalid.
    pub fn from_letters(fields: &'a [Field<T>], format: &str) -> Result<Self, String> {
        let mut parts = format.split('%');
        let mut table = Self::new(parts.next().unwrap_or_default(), Style::Squeue);
        if format == "%all" {
            for letter in ('a'..='z').chain('A'..='Z') {
                if let Ok(field) = find(fields, &format!("%{letter}")) {
                    table.push(field, (false, 0, ""));
                }
            }
            return Ok(table.delimited("|", false));
        }
        for part in parts.filter(|it| !it.is_empty()) {
            let (right_aligned, width, rest) = read_width(part)?;
            let mut rest = rest.chars();
            let letter: String = rest.next().into_iter().collect();
            table.push(
                find(fields, &format!("%{letter}"))?,
                (right_aligned, width, rest.as_str()),
            );
        }
        Ok(table)
    }

    /// Parses `JobID:.18,Name:|`.
    ///
    /// # Errors
    /// A field or width is invalid.
    pub fn from_names(fields: &'a [Field<T>], format: &str) -> Result<Self, String> {
        if format.eq_ignore_ascii_case("all") {
            return Self::from_letters(fields, "%all");
        }
        let mut table = Self::new("", Style::Squeue);
        for part in format.split(',').filter(|it| !it.trim().is_empty()) {
            let (name, width) = part.split_once(':').unwrap_or((part, "20"));
            table.push(find(fields, name)?, read_width(width)?);
        }
        Ok(table)
    }

    /// Parses `JobID%-18,State`. Names may be abbreviated; a field with values then wins.
    ///
    /// # Errors
    /// A field or width is invalid.
    pub fn from_accounting(fields: &'a [Field<T>], format: &str) -> Result<Self, String> {
        let mut table = Self::new("", Style::Sacct);
        let mut known: Vec<_> = accounting_columns(fields).collect();
        known.sort_by_cached_key(|it| it.0.to_lowercase());
        for part in format.split([',', ' ']).filter(|it| !it.is_empty()) {
            let invalid = || format!("Invalid field requested: \"{part}\"");
            let (name, given) = part.split_once('%').unwrap_or((part, ""));
            let name = name.to_lowercase();
            let first = known
                .iter()
                .filter(|it| !name.is_empty() && it.0.to_lowercase().starts_with(&name))
                .min_by_key(|it| (it.0.len() != name.len(), it.2.is_placeholder()));
            let chosen = match first {
                _ if name == "all" => known.as_slice(),
                Some(first) => std::slice::from_ref(first),
                None => return Err(invalid()),
            };
            for &(name, default, field) in chosen {
                let is_renamed = field.names.is_empty() && !field.header.is_empty();
                let header = if is_renamed { field.header } else { name };
                let width = if given.is_empty() { default } else { given };
                let right_aligned = !width.starts_with('-');
                let (_, width, "") = read_width(width.trim_start_matches('-'))? else {
                    return Err(invalid());
                };
                table.columns.push(Column {
                    field,
                    header,
                    width,
                    right_aligned,
                    suffix: " ".to_owned(),
                });
            }
        }
        Ok(table)
    }

    /// Replaces padding by a delimiter, which also ends each line if `trailing`.
    #[must_use]
    pub fn delimited(mut self, delimiter: &str, trailing: bool) -> Self {
        self.underlined = false;
        for column in &mut self.columns {
            (column.width, column.suffix) = (0, delimiter.to_owned());
        }
        if let Some(last) = self.columns.last_mut().filter(|_| !trailing) {
            last.suffix.clear();
        }
        self
    }

    /// Whether a column shows a field with one of these letters.
    pub fn shows(&self, letters: &str) -> bool {
        self.columns.iter().any(|it| has_letter(it.field, letters))
    }

    /// Whether all columns do.
    pub fn shows_only(&self, letters: &str) -> bool {
        self.columns.iter().all(|it| has_letter(it.field, letters))
    }

    /// A row's values, except those of fields with these letters.
    pub(super) fn values_except(&self, letters: &str, row: &T) -> Vec<Value> {
        let columns = self
            .columns
            .iter()
            .filter(|it| !has_letter(it.field, letters));
        columns.map(|it| it.field.value(row)).collect()
    }

    /// Formats the rows, after the header if it is wanted.
    pub fn render(&self, rows: &[T], with_header: bool) -> String {
        let mut output = String::new();
        if with_header {
            self.line(&mut output, "", |it| it.header.to_owned());
        }
        if with_header && self.underlined {
            self.line(&mut output, "", |it| "-".repeat(it.width));
        }
        for row in rows {
            self.append(&mut output, row);
        }
        output
    }

    /// Adds the line of one row to `output`.
    pub fn append(&self, output: &mut String, row: &T) {
        let cut_mark = if self.style == Style::Sacct { "+" } else { "" };
        self.line(output, cut_mark, |it| it.field.value(row).spell(self.style));
    }

    fn line(&self, output: &mut String, cut_mark: &str, cell: impl Fn(&Column<'a, T>) -> String) {
        static SPACES: LazyLock<String> = LazyLock::new(|| " ".repeat(MAX_WIDTH));
        *output += &self.prefix;
        for column in &self.columns {
            let (cell, width) = (cell(column), column.width);
            let padding = |length| &SPACES[..width.saturating_sub(length)];
            match cell.chars().count() {
                length if width > 0 && length > width => {
                    output.extend(cell.chars().take(width - cut_mark.len()));
                    *output += cut_mark;
                }
                length if column.right_aligned => {
                    *output += padding(length);
                    *output += &cell;
                }
                length => {
                    *output += &cell;
                    *output += padding(length);
                }
            }
            *output += &column.suffix;
        }
        output.push('\n');
    }
}

fn has_letter<T>(field: &Field<T>, letters: &str) -> bool {
    let rest = field.names.strip_prefix('%');
    rest.is_some_and(|rest| rest.starts_with(|it| letters.contains(it)))
}
