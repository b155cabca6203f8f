//! The command lines of the status commands: their options, input variables and help.

use mete_cli::error::Outcome;
use mete_cli::output::out;

use super::{usage, version};
use crate::getopt::{self, Opt, Parsed, Takes, flag, value};
use crate::status::CLUSTER;
use crate::status::format::{Field, Table};

/// An option and its help. Help of the form `--name` makes it an alias of that option.
type Described = (Opt, &'static str);

const COMMON: &[Described] = &[
    (value("clusters", 'M'), "Only `mete` or `all`"),
    (flag("local", ' '), "No effect: there is one cluster"),
    (flag("version", 'V'), "Print the version"),
    (flag("help", ' '), "Print this help"),
    (flag("usage", ' '), "--help"),
];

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
    pub(super) fn parse(&self, words: &[String]) -> Outcome<Option<Parsed>> {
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
            return version().map(|_| None);
        }
        if let Some(word) = parsed.operands.first().filter(|_| self.operands.is_empty()) {
            return Err(usage_error(format!("Unrecognized option: {word}")));
        }
        let mut clusters = parsed.get("clusters").unwrap_or(CLUSTER).split(',');
        if let Some(name) = clusters.find(|it| ![CLUSTER, "all"].contains(it)) {
            return Err(usage(format!(
                "--clusters: unknown cluster '{name}'; the only one is '{CLUSTER}'"
            )));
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
                    Takes::OptionalValue => "[=VALUE]",
                    Takes::Value => "=VALUE",
                };
            text += &format!("  {short:3} --{long:18} {help}\n");
        }
        text
    }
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
