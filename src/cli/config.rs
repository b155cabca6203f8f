//! `mete config`: prints, shows and validates the configuration of the command line and the
//! daemons.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use clap::ValueHint::FilePath;
use mete_cli::client::context::{self, ClientConfig, config_path, flag_or_variable};
use mete_cli::error::{CliError, Outcome, exit};
use mete_cli::globals::Globals;
use mete_cli::output::{Style, Table, View, display, note, out, view};
use mete_cli::text_file::{self, Mistakes, refusal};
use mete_model::Code;
use toml::de::{DeTable, DeValue};

use crate::config::{DAEMONS, Known, Shown};

/// `config …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Print a default configuration file with every key documented
    Default {
        /// Print this daemon's file instead of the command line's
        #[arg(value_name = "DAEMON", value_parser = daemons())]
        daemon: Option<String>,
    },
    /// Show the effective configuration
    Show {
        /// Show this daemon's settings instead of the command line's
        #[arg(value_name = "DAEMON", value_parser = daemons())]
        daemon: Option<String>,
        /// Read the daemon's settings from this file instead of the default one
        #[arg(long, value_name = "FILE", requires = "daemon", value_hint = FilePath)]
        config: Option<PathBuf>,
        /// Show where each value comes from
        #[arg(long)]
        origin: bool,
    },
    /// Check a configuration file and report every error
    Validate {
        /// File to check; defaults to the command line's configuration
        #[arg(value_name = "FILE", value_hint = FilePath)]
        file: Option<PathBuf>,
        /// The daemon that the file is for; inferred from a file name such as agent.toml
        #[arg(long, value_name = "DAEMON", value_parser = daemons(), requires = "file")]
        daemon: Option<String>,
    },
}

/// The names of the daemons that have a settings file.
fn daemons() -> clap::builder::PossibleValuesParser {
    DAEMONS.iter().map(|daemon| daemon.name).into()
}

/// Runs the subcommand.
///
/// # Errors
/// `USAGE` with file and line for a file with a mistake, `FILE` for one that cannot be read.
pub fn run(globals: &Globals, command: Command) -> Outcome {
    match command {
        Command::Default { daemon } => match daemon.as_deref().and_then(known) {
            Some(daemon) => out(&(daemon.default)()),
            None => out(DEFAULT),
        },
        Command::Show {
            daemon,
            config,
            origin,
        } => {
            let values = match daemon.as_deref().and_then(known) {
                Some(daemon) => (daemon.show)(config, globals)?,
                None => own(globals)?,
            };
            show(&values, origin, &globals.style())
        }
        Command::Validate { file, daemon } => {
            let path = file.unwrap_or_else(config_path);
            let named = daemon.as_deref().or_else(|| path.file_stem()?.to_str());
            match named.and_then(known) {
                Some(daemon) => validate_settings(&path, daemon, &globals.style()),
                None => validate(&path, &globals.style()),
            }
        }
    }
}

fn known(name: &str) -> Option<&'static Known> {
    DAEMONS.iter().find(|daemon| daemon.name == name)
}

/// The documented default configuration file.
const DEFAULT: &str = "\
# Configuration of the mete command line: the known clusters and the current one.
# Flags override environment variables, which override this file.
# Edit it with `mete context set|use|rm`, and check it with `mete config validate`.

# The context to use without --context, --master, METE_CONTEXT or METE_MASTER. No default.
# current = \"prod\"

# One table per cluster, named as for --context.
# [contexts.prod]
# The masters, as HOST:PORT. Any of them redirects to the leader.
# masters = [\"m1:7443\", \"m2:7443\", \"m3:7443\"]
# Require the context's name to confirm irreversible commands.
# protected = false
";

/// The command line's effective settings and their origins.
fn own(globals: &Globals) -> Outcome<Shown> {
    let path = config_path();
    let config = ClientConfig::load(&path)?;
    let file = path.display().to_string();
    let named = globals.context.clone().or_else(|| config.current.clone());
    let masters = context::masters(&globals.masters, globals.context.as_deref());
    let given = globals.masters.join(",");
    let masters_from = match &masters {
        Err(_) => "not set".to_owned(),
        Ok(masters) if *masters == globals.masters => {
            flag_or_variable("--master", "METE_MASTER", &given)
        }
        Ok(_) => {
            let name = named.as_deref().unwrap_or_default();
            format!("file, contexts.{name}.masters in {file}")
        }
    };
    let context_from = match (&globals.context, &named) {
        (Some(name), _) => flag_or_variable("--context", "METE_CONTEXT", name),
        (None, Some(_)) => format!("file, current in {file}"),
        (None, None) => "not set".to_owned(),
    };
    let timeout = globals
        .timeout
        .map_or("30s".to_owned(), |timeout| timeout.to_string());
    let timeout_from = if globals.timeout.is_some() {
        "flag, --timeout"
    } else {
        "default"
    };
    let chosen_by = ["METE_CONFIG", "XDG_CONFIG_HOME", "HOME"]
        .into_iter()
        .find(|variable| std::env::var_os(variable).is_some());
    let presence = if path.exists() { "there" } else { "missing" };
    let file_from = format!("environment, {} ({presence})", chosen_by.unwrap_or("none"));
    let values = [
        ("context", named.unwrap_or_default(), context_from),
        (
            "masters",
            masters.map(|masters| masters.join(",")).unwrap_or_default(),
            masters_from,
        ),
        ("timeout", timeout, timeout_from.to_owned()),
        ("file", file, file_from),
    ];
    let values = values.into_iter();
    Ok(values
        .map(|(name, value, origin)| [name.to_owned(), value, origin])
        .collect())
}

view! {
    struct ValueView as "ConfigList" { name: String, value: String, origin: String }
    struct ValidView as "ConfigValid" {
        name: String,
        daemon: Option<&'static str>,
        contexts: Option<usize>,
    }
}

fn show(values: &[[String; 3]], with_origin: bool, style: &Style) -> Outcome {
    let view = |[name, value, origin]: &[String; 3]| ValueView::new(name, value, origin);
    let table = Table::new("ConfigList", values, view)
        .column("NAME", |[name, _, _]| name)
        .column("VALUE", |[_, value, _]| value);
    let table = if with_origin { table } else { table.wide() };
    let table = table.column("ORIGIN", |[_, _, origin]| origin);
    table.finish(None).print(style)
}

/// Reads the file. If it is missing, the error suggests `mete config default`.
fn text_of(path: &Path) -> Outcome<String> {
    if !path.exists() {
        let message = format!("{} does not exist", path.display());
        let error = CliError::new(Code::File, message).exit(exit::USAGE);
        return Err(error.next("mete config default", "print a sample file"));
    }
    text_file::read(path, "configuration file")
}

/// Returns the path for display if there are no errors, and otherwise all errors as one.
fn require_valid(path: &Path, errors: Vec<String>) -> Outcome<String> {
    let shown = path.display().to_string();
    if errors.is_empty() {
        return Ok(shown);
    }
    Err(refusal(&shown, &format!("{shown}, "), errors))
}

fn validate_settings(path: &Path, daemon: &Known, style: &Style) -> Outcome {
    let file = text_of(path)?;
    let shown = require_valid(path, (daemon.mistakes)(&file))?;
    for warning in (daemon.warnings)(&file) {
        note(&format!("warning: {warning}"));
    }
    let text = format!("{shown} is a valid file for mete {} start", daemon.name);
    ValidView::new(shown, daemon.name, None).print(style, None, &text)
}

fn validate(path: &Path, style: &Style) -> Outcome {
    let text = text_of(path)?;
    let mut reader = Reader {
        mistakes: Mistakes::new(&text),
        contexts: Vec::new(),
    };
    let document = reader.mistakes.document();
    reader.file(&document);
    let shown = require_valid(path, reader.mistakes.all())?;
    let count = reader.contexts.len();
    let text = format!("{shown} is valid, {}", display::count(count, "context"));
    ValidView::new(shown, None, count).print(style, None, &text)
}

/// Validates a client configuration, collecting every error.
struct Reader<'a> {
    mistakes: Mistakes<'a>,
    contexts: Vec<String>,
}

impl Reader<'_> {
    fn file(&mut self, table: &DeTable<'_>) {
        let mut current = None;
        for (key, value) in table {
            let at = key.span().start;
            match (key.get_ref().as_ref(), value.get_ref()) {
                ("current", DeValue::String(name)) => {
                    current = Some((value.span().start, name.to_string()));
                }
                ("current", _) => self
                    .mistakes
                    .record(at, "current must be a string that names a context"),
                ("contexts", DeValue::Table(contexts)) => self.contexts(contexts),
                ("contexts", _) => self
                    .mistakes
                    .record(at, "contexts must be a table: [contexts.NAME]"),
                (other, _) => {
                    let known = ["current", "contexts"];
                    self.mistakes.unknown(at, other, &known);
                }
            }
        }
        if let Some((at, name)) = current
            && !self.contexts.contains(&name)
        {
            self.mistakes
                .record(at, format!("current = '{name}': there is no such context"));
        }
    }

    fn contexts(&mut self, table: &DeTable<'_>) {
        for (name, value) in table {
            let at = name.span().start;
            self.contexts.push(name.get_ref().to_string());
            let DeValue::Table(context) = value.get_ref() else {
                self.mistakes
                    .record(at, "a context must be a table: [contexts.NAME]");
                continue;
            };
            let mut masters = false;
            for (key, value) in context {
                let at = key.span().start;
                match (key.get_ref().as_ref(), value.get_ref()) {
                    ("masters", value) => {
                        masters = true;
                        self.masters(at, value);
                    }
                    ("protected" | "export_all", DeValue::Boolean(_)) => {}
                    (key @ ("protected" | "export_all"), _) => self
                        .mistakes
                        .record(at, format!("{key} must be true or false")),
                    (other, _) => {
                        self.mistakes
                            .unknown(at, other, &["masters", "protected", "export_all"]);
                    }
                }
            }
            if !masters {
                self.mistakes
                    .record(at, format!("contexts.{} has no masters", name.get_ref()));
            }
        }
    }

    fn masters(&mut self, at: usize, value: &DeValue<'_>) {
        let DeValue::Array(masters) = value else {
            return self
                .mistakes
                .record(at, "masters must be a list of HOST:PORT strings");
        };
        if masters.is_empty() {
            self.mistakes
                .record(at, "masters is empty: list at least one");
        }
        for master in masters {
            let fault = match master.get_ref().as_str() {
                Some(text) => crate::values::host_port(text)
                    .err()
                    .map(|fault| format!("master '{text}': {fault}")),
                None => Some("a master must be a HOST:PORT string".to_owned()),
            };
            if let Some(fault) = fault {
                self.mistakes.record(master.span().start, fault);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_all_errors_with_lines() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("config.toml");
        let text = "current = \"x\"\nspeed = 3\n[contexts.a]\nmasters = []\n\
                    [contexts.b]\nmasters = [\n  \"nope\",\n  7,\n]\nmaster = 1\n[contexts.c]\n";
        std::fs::write(&path, text).expect("written");
        let error = validate(&path, &Style::default()).expect_err("wrong");
        let mut lines: Vec<&str> = error
            .facts
            .iter()
            .filter_map(|fact| fact.split_once(':').map(|(line, _)| line))
            .collect();
        lines.sort_unstable();
        assert_eq!(
            lines,
            [
                "line 1", "line 10", "line 11", "line 2", "line 4", "line 7", "line 8"
            ],
            "{:?}",
            error.facts
        );
        assert_eq!(error.exit, 2);
    }

    #[test]
    fn default_file_is_valid() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("config.toml");
        std::fs::write(&path, DEFAULT).expect("written");
        validate(&path, &Style::default()).expect("valid");
        // Uncomment the keys and tables.
        let uncommented: Vec<&str> = DEFAULT
            .lines()
            .map(|line| match line.strip_prefix("# ") {
                Some(key) if key.starts_with('[') || key.contains(" = ") => key,
                Some(_) | None => line,
            })
            .collect();
        std::fs::write(&path, uncommented.join("\n")).expect("written");
        validate(&path, &Style::default()).expect("valid");
        let config = ClientConfig::load(&path).expect("read");
        assert_eq!(config.current.as_deref(), Some("prod"));
    }
}
