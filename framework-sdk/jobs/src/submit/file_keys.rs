//! Derives job-file keys from the fields of [`JobFlags`], so that an option is declared once.
//!
//! A key has its flag's parser and help. Its TOML type follows from the flag: see [`Form`].

use std::collections::BTreeMap;
use std::error::Error as _;
use std::path::Path;

use clap::builder::Resettable;
use clap::{Arg, ArgAction, Args, Command, FromArgMatches, Id};
use mete_common::suggest::did_you_mean;
use mete_common::text_file::{self, DeTable, DeValue};
use mete_sdk::model::Code;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};
use toml::de::ValueDeserializer;

use super::flags::{FILE_KEYS, JobFlags, WITHOUT_FILE_KEY};
use super::{Outcome, SubmitError};

/// The tables that have derived keys; the first is the top level.
const TABLES: [&str; 4] = ["", "run", "task", "limits"];

/// Keys that the schema omits, and that `job_file` reports as unsupported.
const RESERVED: [&str; 2] = ["logs", "stop_time"];

/// Keys for which an empty string means the default.
const MAY_BE_EMPTY: [&str; 5] = ["name", "role", "chdir", "image", "array"];

/// A whole number, a decimal one, or a text with a unit.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(untagged)]
pub(super) enum Amount {
    Whole(u64),
    Decimal(f64),
    Text(String),
}

impl Amount {
    /// The value as text, for the parsers that also read flags.
    pub(super) fn text(&self) -> String {
        match self {
            Self::Whole(number) => number.to_string(),
            Self::Decimal(number) => number.to_string(),
            Self::Text(text) => text.clone(),
        }
    }
}

/// The TOML type of a key, chosen by its flag's action and value name.
#[derive(Clone, Copy)]
enum Form {
    /// A flag without a value, or `BOOL`.
    Boolean,
    /// `N`.
    Integer,
    /// `CPUS` or `SIZE`.
    Amount,
    Text,
    /// A repeated flag.
    List,
    /// A repeated `NAME=VALUE`.
    TextTable,
    /// A repeated `…=N`.
    AmountTable,
}

struct Key<'a> {
    /// Such as `limits.time`.
    path: String,
    flag: &'a Arg,
}

impl Key<'_> {
    fn table_and_name(&self) -> (&str, &str) {
        self.path
            .split_once('.')
            .unwrap_or(("", self.path.as_str()))
    }

    fn form(&self) -> Form {
        let names = self.flag.get_value_names().unwrap_or_default();
        match (
            self.flag.get_action(),
            names.first().map_or("", |it| it.as_str()),
        ) {
            (ArgAction::SetTrue, _) | (_, "BOOL") => Form::Boolean,
            (ArgAction::Append, "NAME=VALUE") => Form::TextTable,
            (ArgAction::Append, name) if name.ends_with("=N") => Form::AmountTable,
            (ArgAction::Append, _) => Form::List,
            (_, "N") => Form::Integer,
            (_, "CPUS" | "SIZE") => Form::Amount,
            _ => Form::Text,
        }
    }

    fn choices(&self) -> Vec<String> {
        let values = self.flag.get_value_parser().possible_values();
        values
            .into_iter()
            .flatten()
            .map(|it| it.get_name().to_owned())
            .collect()
    }

    fn schema(&self) -> Value {
        let mut schema = match self.form() {
            Form::Boolean => json!({"type": "boolean"}),
            Form::Integer => json!({"type": "integer"}),
            Form::Amount => {
                json!({"anyOf": [{"type": "integer"}, {"type": "number"}, {"type": "string"}]})
            }
            Form::Text if self.choices().is_empty() => json!({"type": "string"}),
            Form::Text => json!({"enum": self.choices()}),
            Form::List => json!({"type": "array", "items": {"type": "string"}}),
            Form::TextTable | Form::AmountTable => json!({"type": "object"}),
        };
        let help = self
            .flag
            .get_help()
            .map(ToString::to_string)
            .unwrap_or_default();
        schema["description"] = help
            .split("; may be repeated")
            .next()
            .unwrap_or_default()
            .into();
        schema
    }

    /// The command-line arguments that are equivalent to `value`, each with its offset in the file.
    fn arguments(
        &self,
        value: text_file::Value<'_>,
    ) -> Result<Vec<(usize, String)>, toml::de::Error> {
        type Table<T> = BTreeMap<String, toml::Spanned<T>>;
        let flag = format!("--{}", self.flag.get_long().unwrap_or_default());
        let at = value.span().start;
        let value = ValueDeserializer::from(value);
        let texts: Vec<(usize, String)> = match self.form() {
            Form::Boolean if self.flag.get_action().takes_values() => {
                vec![(at, bool::deserialize(value)?.to_string())]
            }
            Form::Boolean => {
                return Ok(Vec::from_iter(
                    bool::deserialize(value)?.then_some((at, flag)),
                ));
            }
            Form::Integer => vec![(at, i64::deserialize(value)?.to_string())],
            Form::Amount => vec![(at, Amount::deserialize(value)?.text())],
            Form::Text => vec![(at, String::deserialize(value)?)],
            Form::List => Vec::<toml::Spanned<String>>::deserialize(value)?
                .into_iter()
                .map(|it| (it.span().start, it.into_inner()))
                .collect(),
            Form::TextTable => Table::<String>::deserialize(value)?
                .iter()
                .map(|(name, it)| (it.span().start, pair(name, it.get_ref())))
                .collect(),
            Form::AmountTable => Table::<Amount>::deserialize(value)?
                .iter()
                .map(|(name, it)| (it.span().start, pair(name, &it.get_ref().text())))
                .collect(),
        };
        let may_be_empty = MAY_BE_EMPTY.contains(&self.table_and_name().1);
        let texts = texts
            .into_iter()
            .filter(|it| !(may_be_empty && it.1.is_empty()));
        Ok(texts
            .map(|(at, text)| (at, format!("{flag}={text}")))
            .collect())
    }

    /// Describes why the flag's parser rejected `argument`.
    fn fault(&self, argument: &str, error: &clap::Error) -> String {
        let path = &self.path;
        if matches!(self.form(), Form::Integer) && argument.ends_with("=0") {
            return format!("{path} must be at least 1; omit it for the default");
        }
        match error.source() {
            Some(cause) => format!("{path}: {cause}"),
            None => format!("{path}: expected one of {}", self.choices().join(", ")),
        }
    }
}

/// `NAME=VALUE`. A name with `=` would be split wrongly, so it is left out, which parsers reject.
fn pair(name: &str, value: &str) -> String {
    let name = if name.contains('=') { "" } else { name };
    format!("{name}={value}")
}

/// The job's flags, each of which parses without the flags that it otherwise requires.
fn command() -> Command {
    JobFlags::augment_args(Command::new("job").no_binary_name(true))
        .mut_args(|flag| flag.requires(Resettable::<Id>::Reset))
}

/// The groups in `rules` have help headings of their own, and are deserialized as whole tables.
fn keys(command: &Command) -> impl Iterator<Item = Key<'_>> {
    let heading = command
        .get_arguments()
        .next()
        .and_then(Arg::get_help_heading);
    command.get_arguments().filter_map(move |flag| {
        let field = flag.get_id().as_str();
        let listed = FILE_KEYS.iter().find(|it| it.0 == field);
        let path = listed.map_or_else(|| format!("task.{field}"), |it| it.1.to_owned());
        let has_key = flag.get_help_heading() == heading && !WITHOUT_FILE_KEY.contains(&field);
        has_key.then_some(Key { path, flag })
    })
}

/// Adds the derived keys to the top-level properties of a job file's schema.
pub(super) fn describe(properties: &mut Value) {
    for key in keys(&command()) {
        match key.table_and_name() {
            ("", name) => properties[name] = key.schema(),
            (table, name) => properties[table]["properties"][name] = key.schema(),
        }
    }
}

fn table_mut<'a, 'b>(document: &'a mut DeTable<'b>, name: &str) -> Option<&'a mut DeTable<'b>> {
    if name.is_empty() {
        return Some(document);
    }
    let DeValue::Table(table) = document.get_mut(name)?.get_mut() else {
        return None;
    };
    Some(table)
}

/// The offset and description of a key that the table's schema lacks.
fn unknown_key(table: &DeTable<'_>, schema: &Value) -> Option<(usize, String)> {
    let known: Vec<&str> = schema["properties"]
        .as_object()?
        .keys()
        .map(String::as_str)
        .collect();
    table.iter().find_map(|(key, _)| {
        let name: &str = key.get_ref();
        (!known.contains(&name) && !RESERVED.contains(&name)).then(|| {
            let (list, hint) = (known.join("`, `"), did_you_mean(name, &known));
            let fault = format!("unknown field `{name}`, expected one of `{list}`{hint}");
            (key.span().start, fault)
        })
    })
}

/// Removes the derived keys from a parsed job file, and returns them as flags.
pub(super) fn take(
    path: &Path,
    text: &str,
    document: &mut DeTable<'_>,
    schema: &Value,
) -> Outcome<JobFlags> {
    let invalid = |at: usize, fault: String| {
        let (path, line) = (path.display(), text_file::line_of(text, at));
        SubmitError::new(Code::Usage, format!("{path}, line {line}: {fault}"))
    };
    for name in TABLES {
        let schema = schema["properties"].get(name).unwrap_or(schema);
        if let Some((at, fault)) = table_mut(document, name).and_then(|it| unknown_key(it, schema))
        {
            return Err(invalid(at, fault));
        }
    }
    let (declared, mut parser, mut all) = (command(), command(), Vec::new());
    for key in keys(&declared) {
        let (table, name) = key.table_and_name();
        let Some(value) = table_mut(document, table).and_then(|it| it.remove(name)) else {
            continue;
        };
        let arguments = key.arguments(value);
        for (at, argument) in arguments.map_err(|it| SubmitError::toml(path, text, &it))? {
            // Parsed alone first, so that an error has a line.
            let parsed = parser.try_get_matches_from_mut([argument.as_str()]);
            parsed.map_err(|error| invalid(at, key.fault(&argument, &error)))?;
            all.push(argument);
        }
    }
    parser
        .try_get_matches_from(all)
        .and_then(|matches| JobFlags::from_arg_matches(&matches))
        .map_err(|error| SubmitError::new(Code::Usage, format!("{}: {error}", path.display())))
}
