//! The command lines of the status commands: their options, input variables and help.

use mete_cli::error::Outcome;
use mete_cli::globals::Globals;
use mete_cli::output::{note, out, out_bytes, yaml};

use super::{clusters, usage};
use crate::getopt::{self, Opt, Parsed, Takes, flag, optional, value};
use crate::status::format::{Field, Table, escape};
use crate::status::json::DATA_PARSER;

/// An option and its help. Help of the form `--name` makes it an alias of that option. Help
/// that starts with `No effect: ` becomes a note, and with `Refused: ` an error.
type Described = (Opt, &'static str);

const COMMON: &[Described] = &[
    (value("clusters", 'M'), "Only this cluster's name, or `all`"),
    (
        flag("local", ' '),
        "Only this cluster, which is the only one",
    ),
    (flag("version", 'V'), "Print the version"),
    (flag("help", ' '), "Print this help"),
    (flag("usage", ' '), "--help"),
];

pub(super) const FEDERATION: Described =
    (flag("federation", ' '), "No effect: there is one cluster");
pub(super) const SIBLING: Described = (flag("sibling", ' '), "No effect: there is one cluster");
pub(super) const JSON: Described = (
    optional("json", ' '),
    "Print JSON; `--json=v0.0.44` names the schema",
);
pub(super) const YAML: Described = (optional("yaml", ' '), "Print YAML, likewise");

/// What a command accepts.
pub(super) struct Syntax {
    pub name: &'static str,
    /// The end of the usage line; empty if the command takes no operands.
    pub operands: &'static str,
    pub options: &'static [Described],
    /// Variables, and the options that they are defaults for.
    pub variables: &'static [(&'static str, &'static str)],
}

impl Syntax {
    /// Parses the arguments. Returns `None` after it has answered `--help` or `--version`.
    pub(super) async fn parse(
        &self,
        globals: &Globals,
        words: &[String],
    ) -> Outcome<Option<Parsed>> {
        match self.read(words)? {
            Some(parsed) if parsed.has("version") => print_version().map(|_| None),
            Some(parsed) => {
                clusters::check_all(globals, parsed.get("clusters").unwrap_or_default()).await?;
                Ok(Some(parsed))
            }
            None => Ok(None),
        }
    }

    /// Like [`Self::parse`], but leaves `--version` and `--clusters` to the caller.
    pub(super) fn read(&self, words: &[String]) -> Outcome<Option<Parsed>> {
        let table: Vec<Opt> = self.all().map(|it| it.0).collect();
        let usage_error = |text| {
            usage(text).detail(format!(
                "`{} --help` lists the supported options",
                self.name
            ))
        };
        let mut parsed = getopt::parse(&table, words).map_err(usage_error)?;
        for (name, _) in &mut parsed.options {
            let described = self.all().find(|it| it.0.long == *name);
            *name = described
                .and_then(|it| it.1.strip_prefix("--"))
                .unwrap_or(*name);
        }
        if parsed.has("help") {
            return out(&self.help()).map(|()| None);
        }
        if parsed.has("version") {
            return Ok(Some(parsed));
        }
        for (option, help) in self.all().filter(|it| parsed.has(it.0.long)) {
            let (name, long) = (self.name, option.long);
            if let Some(why) = help.strip_prefix("Refused: ") {
                return Err(usage(format!("--{long} is not supported: {why}")));
            }
            if let Some(why) = help.strip_prefix("No effect: ") {
                note(&format!("{name}: --{long} has no effect: {why}"));
            }
        }
        match schema(&parsed).trim_start_matches("data_parser/") {
            "" | "latest" | "v0.0.44" => {}
            "list" => {
                note("Possible data_parser plugins:");
                return out(&format!("{DATA_PARSER}\n")).map(|()| None);
            }
            other => {
                return Err(usage(format!("unable to find plugin: data_parser/{other}"))
                    .detail(format!("supported here: {DATA_PARSER}")));
            }
        }
        if let Some(word) = parsed.operands.first().filter(|_| self.operands.is_empty()) {
            return Err(usage_error(format!("Unrecognized option: {word}")));
        }
        for &(variable, long) in self.variables {
            let is_flag = table
                .iter()
                .any(|it| it.long == long && it.takes == Takes::Nothing);
            let is_on =
                |it: &String| !(is_flag && ["", "0", "f", "false"].contains(&&*it.to_lowercase()));
            if let Some(value) = std::env::var(variable).ok().filter(is_on)
                && !parsed.has(long)
            {
                parsed.options.insert(0, (long, value));
            }
        }
        Ok(Some(parsed))
    }

    fn all(&self) -> impl Iterator<Item = &'static Described> {
        self.options.iter().chain(COMMON)
    }

    fn help(&self) -> String {
        let mut text = format!("Usage: {} [OPTIONS] {}\n\n", self.name, self.operands);
        for (option, help) in self.all().filter(|it| !it.1.starts_with("--")) {
            let short = match option.short {
                ' ' => String::new(),
                letter => format!("-{letter},"),
            };
            let long = option.long.to_owned()
                + match option.takes {
                    Takes::Nothing => "",
                    // Their lines in the help are released.
                    Takes::OptionalValue if matches!(option.long, "json" | "yaml") => "",
                    Takes::OptionalValue => "[=VALUE]",
                    Takes::Value => "=VALUE",
                };
            text += &format!("  {short:3} --{long:18} {help}\n");
        }
        text
    }
}

/// Prints a report whose values are escaped. The separators in the caller's format stay as they are.
pub(super) fn print(report: &str) -> Outcome<u8> {
    out_bytes(report.as_bytes()).map(|()| 0)
}

/// Whether the options ask for JSON or YAML.
pub(super) fn wants_document(options: &Parsed) -> bool {
    options.has("json") || options.has("yaml")
}

fn schema(options: &Parsed) -> &str {
    options.get("yaml").or(options.get("json")).unwrap_or("")
}

/// Answers `--version`. Tools parse this line to choose their options.
pub(super) fn print_version() -> Outcome<u8> {
    out(&format!("slurm {}\n", crate::status::RELEASE)).map(|()| 0)
}

/// Prints JSON or, with `--yaml`, YAML.
pub(super) fn print_document(options: &Parsed, document: &serde_json::Value) -> Outcome<u8> {
    let text = if options.has("yaml") {
        yaml(document)?
    } else {
        format!("{document:#}\n")
    };
    out(&text).map(|()| 0)
}

/// With `--verbose`, prints the settings between two rules. A key is that of the option with the
/// same name unless it is followed by another, as in `nodes:nodelist`. Flags end with `?`.
pub(super) fn print_settings(options: &Parsed, keys: &str) -> Outcome {
    if !options.has("verbose") {
        return Ok(());
    }
    let lines = keys.split_whitespace().map(|word| {
        let names = word.trim_end_matches('?');
        let (key, long) = names.split_once(':').unwrap_or((names, names));
        let value = if word.ends_with('?') {
            options.has(long).to_string()
        } else {
            escape(options.get(long).unwrap_or("(null)"))
        };
        format!("{key:11} = {value}\n")
    });
    let level = options
        .options
        .iter()
        .filter(|it| it.0 == "verbose")
        .count();
    let (rule, lines) = ("-".repeat(29), lines.collect::<String>());
    out(&format!("{rule}\n{lines}verbose     = {level}\n{rule}\n\n"))
}

/// The table of the last `--format` or `--Format`, or else of the letters in `default`.
pub(super) fn table<T>(
    options: &Parsed,
    fields: &'static [Field<T>],
    default: &str,
) -> Outcome<Table<'static, T>> {
    let table = match options
        .options
        .iter()
        .rfind(|it| it.0.eq_ignore_ascii_case("format"))
    {
        Some(("Format", names)) => Table::from_names(fields, names),
        Some((_, letters)) => Table::from_letters(fields, letters),
        None => Table::from_letters(fields, default),
    };
    table.map_err(|text| usage(text).detail("--helpformat lists the supported fields"))
}

/// A table in `sacct`'s format, with `--parsable`, `--parsable2` and `--delimiter` applied.
pub(super) fn accounting_table<T>(
    options: &Parsed,
    fields: &'static [Field<T>],
    format: &str,
) -> Outcome<Table<'static, T>> {
    let table = Table::from_accounting(fields, format).map_err(usage)?;
    Ok(
        match options
            .options
            .iter()
            .rfind(|it| it.0.starts_with("parsable"))
        {
            Some((kind, _)) => {
                table.delimited(options.get("delimiter").unwrap_or("|"), *kind == "parsable")
            }
            None => table,
        },
    )
}
