//! Settings files in TOML: a parser that reports all errors at once, and a generator for the
//! commented default file.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use mete_cli::text_file::{Mistakes, line_of, plain};
use toml::de::{DeTable, DeValue};

use super::{Daemon, Form, Setting, listener_at};

/// Keys that a file has set, each with its line.
pub type Lines = BTreeMap<&'static str, usize>;

/// Applies a file to `settings`, continuing after errors. Returns the keys set and the errors.
pub fn read<S: Daemon>(text: &str, settings: &mut S) -> (Lines, Vec<String>) {
    let mut mistakes = Mistakes::new(text);
    let document = mistakes.document();
    let mut reader = Reader {
        text,
        known: S::settings(),
        fixed: S::fixed(),
        settings,
        lines: Lines::new(),
        mistakes,
    };
    reader.table("", &document);
    (reader.lines, reader.mistakes.all())
}

/// Returns all errors in a file, including conflicts between individually valid settings.
pub fn mistakes<S: Daemon>(text: &str) -> Vec<String> {
    let mut settings = S::default();
    let (lines, errors) = read(text, &mut settings);
    if !errors.is_empty() {
        return errors;
    }
    let refused = settings.listens().and_then(|(listen, insecure)| {
        let refused = listener_at(listen, insecure || settings.credentials(&[]).is_some()).err()?;
        Some((
            "listen",
            format!("{}; insecure = true permits it", refused.message),
        ))
    });
    let faults = settings.faults().into_iter().chain(refused);
    let messages = faults.map(|(key, fault)| match lines.get(key) {
        Some(line) => format!("line {line}: {key}: {fault}"),
        None => format!("{key}: {fault}"),
    });
    messages.collect()
}

/// Returns what in a valid file would not work on this machine.
pub fn warnings<S: Daemon>(text: &str) -> Vec<String> {
    let mut settings = S::default();
    read(text, &mut settings);
    settings.warnings()
}

struct Reader<'a, S> {
    text: &'a str,
    known: Vec<Setting<S>>,
    fixed: Vec<(&'static str, String)>,
    settings: &'a mut S,
    lines: Lines,
    mistakes: Mistakes<'a>,
}

impl<S: Daemon> Reader<'_, S> {
    fn table(&mut self, above: &str, table: &DeTable<'_>) {
        for (name, value) in table {
            let at = name.span().start;
            let key = format!("{above}{}", name.get_ref());
            let below = format!("{key}.");
            let known = self.known.iter().position(|setting| setting.key == key);
            if let Some(setting) = known.and_then(|index| self.known.get(index)) {
                let result = given(setting.form, value.get_ref())
                    .and_then(|given| setting.take(self.settings, &given));
                match result {
                    Ok(()) => drop(self.lines.insert(setting.key, line_of(self.text, at))),
                    Err(fault) => self.mistakes.record(at, format!("{key}: {fault}")),
                }
            } else if self.names().any(|name| name.starts_with(&below)) {
                match value.get_ref().as_table() {
                    Some(inner) => self.table(&below, inner),
                    None => self
                        .mistakes
                        .record(at, format!("{key} must be a table: [{key}]")),
                }
            } else {
                self.report_unknown(at, above, &key);
            }
        }
    }

    /// All known keys, including the fixed ones.
    fn names(&self) -> impl Iterator<Item = &'static str> {
        let known = self.known.iter().map(|setting| setting.key);
        known.chain(self.fixed.iter().map(|(key, _)| *key))
    }

    /// Reports a key that is fixed or unknown.
    fn report_unknown(&mut self, at: usize, above: &str, key: &str) {
        if let Some((_, why)) = self.fixed.iter().find(|(fixed, _)| *fixed == key) {
            return self
                .mistakes
                .record(at, format!("{key} is not configurable: it is {why}"));
        }
        let settings = self.known.iter().map(|setting| setting.key);
        let here = settings.filter_map(|name| name.strip_prefix(above));
        let mut here: Vec<&str> = here.filter_map(|rest| rest.split('.').next()).collect();
        here.dedup();
        let name = key.strip_prefix(above).unwrap_or(key);
        self.mistakes.unknown(at, name, &here);
    }
}

/// Converts a TOML value to the strings that a setting parses.
pub(super) fn given(form: Form, value: &DeValue<'_>) -> Result<Vec<String>, String> {
    match (form, value) {
        (Form::Many, DeValue::Array(list)) => list.iter().map(|one| plain(one.get_ref())).collect(),
        (Form::Many, _) => Err("expected a list, such as [\"a\", \"b\"]".to_owned()),
        (Form::Pairs, DeValue::Table(pairs)) => pairs
            .iter()
            .map(|(name, value)| Ok(format!("{}={}", name.get_ref(), plain(value.get_ref())?)))
            .collect(),
        (Form::Pairs, _) => Err("expected a table, such as { rack = \"r3\" }".to_owned()),
        (Form::One | Form::Switch, one) => plain(one).map(|text| vec![text]),
    }
}

/// A file with every setting explained and commented out, each with its default.
#[must_use]
pub fn default<S: Daemon>() -> String {
    let name = S::NAME;
    let mut text = commented(&format!(
        "Settings of `mete {name} start`, read from /etc/mete/{name}.toml or the file given with \
         --config. Flags override the environment, which overrides this file, which overrides the \
         defaults shown here. Every key has an environment variable: [a] b is METE_A__B. `mete \
         config validate FILE` lists all errors in a file."
    ));
    let mut defaults = S::default();
    let mut table = "";
    for setting in S::settings() {
        let (above, key) = setting.key.rsplit_once('.').unwrap_or(("", setting.key));
        if above != table {
            let _written = write!(text, "\n[{above}]");
            table = above;
        }
        let value = setting.shown(&mut defaults);
        let about = explained(&setting, value.is_some());
        let value = written(setting.form, &value.unwrap_or(setting.example));
        let _written = write!(text, "\n{}# {key} = {value}\n", commented(&about));
    }
    let fixed = S::fixed();
    if !fixed.is_empty() {
        text.push_str("\n# Not configurable:\n");
    }
    for (key, why) in fixed {
        let _written = writeln!(text, "# - {key} is {why}");
    }
    text
}

/// Wraps text as a TOML comment.
fn commented(text: &str) -> String {
    let mut lines = String::new();
    let mut line = String::from("#");
    for word in text.split_whitespace() {
        if line.len().saturating_add(word.len()) >= 100 {
            lines = lines + &line + "\n";
            line = String::from("#");
        }
        line = line + " " + word;
    }
    lines + &line + "\n"
}

/// A setting's description, with its range and flag.
fn explained<S>(setting: &Setting<S>, has_default: bool) -> String {
    let mut about = setting.about.to_owned();
    if let Some((min, max)) = &setting.range {
        about = format!("{about} ({min} to {max})");
    }
    if !has_default {
        about = format!("{about}. Not set by default");
    }
    match setting.cli_form {
        super::CliForm::Flag(name, _) => format!("{about}. Flag: --{name}"),
        super::CliForm::Not | super::CliForm::Words(_) => about,
    }
}

/// Formats a value as TOML.
pub(super) fn written(form: Form, value: &[String]) -> String {
    let quoted = |text: &str| toml::Value::from(text).to_string();
    match (form, value) {
        (Form::Many, list) => {
            let list: Vec<String> = list.iter().map(|one| quoted(one)).collect();
            format!("[{}]", list.join(", "))
        }
        (Form::Pairs, pairs) => {
            let pairs = pairs.iter().filter_map(|pair| pair.split_once('='));
            let pairs: Vec<String> = pairs
                .map(|(name, value)| {
                    let bare = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
                    let name = if name.chars().all(bare) {
                        name.to_owned()
                    } else {
                        quoted(name)
                    };
                    format!("{name} = {}", quoted(value))
                })
                .collect();
            format!("{{ {} }}", pairs.join(", "))
        }
        (Form::Switch, value) => value.concat(),
        (Form::One, value) => {
            let text = value.concat();
            if text.parse::<i64>().is_ok() {
                text
            } else {
                quoted(&text)
            }
        }
    }
}
