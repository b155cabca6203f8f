//! Merges a daemon's settings from flags, the environment, the file and the defaults, in that order
//! of precedence, and records where each value came from.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use mete_cli::client::context;
use mete_cli::error::{CliError, Outcome};
use mete_cli::globals::Globals;
use mete_cli::output::nearest;
use mete_cli::text_file::{self, refusal};
use mete_client::security::Credentials;
use mete_client::security::wire::MemberKind;
use mete_model::Code;
use toml::de::DeValue;

use super::flags::Flags;
use super::{CliForm, Daemon, Form, Setting, Shown, file, listener_towards};

/// Where the files of all daemons are.
const DIRECTORY: &str = "/etc/mete";

/// Where a setting's value came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A flag, by name. The name is empty for the arguments after `--`.
    Flag(&'static str),
    /// A variable of the environment.
    Variable(String),
    /// Whatever selected the cluster: a flag, a variable or the user's client configuration.
    Cluster(String),
    /// A line of a file.
    File(PathBuf, usize),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flag("") => write!(f, "command line"),
            Self::Flag(name) => write!(f, "flag, --{name}"),
            Self::Variable(name) => write!(f, "environment, {name}"),
            Self::Cluster(by) => write!(f, "{by}"),
            Self::File(path, line) => write!(f, "file, {}, line {line}", path.display()),
        }
    }
}

/// Merged settings with their origins. A key without an origin has its default.
#[derive(Clone, Debug)]
pub struct Resolved<S> {
    /// The settings.
    pub settings: S,
    /// By key.
    pub origins: BTreeMap<&'static str, Origin>,
}

impl<S: Daemon> Resolved<S> {
    /// Merges a file, environment variables and flags.
    ///
    /// # Errors
    /// All errors, each with its origin.
    pub fn gather(
        file: Option<(&Path, &str)>,
        variables: &BTreeMap<String, String>,
        flags: &Flags<S>,
    ) -> Result<Self, Vec<String>> {
        let mut resolved = Self {
            settings: S::default(),
            origins: BTreeMap::new(),
        };
        let mut errors = Vec::new();
        if let Some((path, text)) = file {
            let (lines, mistakes) = file::read(text, &mut resolved.settings);
            let shown = path.display();
            errors.extend(mistakes.iter().map(|mistake| format!("{shown}, {mistake}")));
            let lines = lines.into_iter();
            let origin = |(key, line)| (key, Origin::File(path.to_owned(), line));
            resolved.origins.extend(lines.map(origin));
        }
        for setting in S::settings() {
            let variable = setting.variable();
            if let Some(text) = variables.get(&variable) {
                let result = split_variable(&setting, text)
                    .and_then(|given| setting.take(&mut resolved.settings, &given));
                match result {
                    Ok(()) => drop(
                        resolved
                            .origins
                            .insert(setting.key, Origin::Variable(variable)),
                    ),
                    Err(fault) => errors.push(format!("{variable}: {fault}")),
                }
            }
            let cli_form = flags.given.iter().find(|(key, _)| *key == setting.key);
            if let Some((_, given)) = cli_form {
                let name = match setting.cli_form {
                    CliForm::Flag(name, _) => name,
                    CliForm::Not | CliForm::Words(_) => "",
                };
                match setting.take(&mut resolved.settings, given) {
                    Ok(()) => drop(resolved.origins.insert(setting.key, Origin::Flag(name))),
                    Err(fault) => errors.push(format!("--{name}: {fault}")),
                }
            }
        }
        if errors.is_empty() {
            let location = |key: &str| match resolved.origins.get(key) {
                Some(origin) => format!(" ({origin})"),
                None => String::new(),
            };
            let faults = resolved.settings.faults().into_iter();
            errors.extend(faults.map(|(key, fault)| format!("{key}: {fault}{}", location(key))));
        }
        if errors.is_empty() {
            Ok(resolved)
        } else {
            Err(errors)
        }
    }
}

/// Splits a variable's value for its setting. Lists are comma-separated or in TOML syntax.
fn split_variable<S>(setting: &Setting<S>, text: &str) -> Result<Vec<String>, String> {
    match setting.form {
        Form::One | Form::Switch => Ok(vec![text.to_owned()]),
        Form::Many | Form::Pairs if text.starts_with(['[', '{']) => {
            let value = DeValue::parse(text).map_err(|error| error.message().to_owned())?;
            file::given(setting.form, value.get_ref())
        }
        Form::Many if matches!(setting.cli_form, CliForm::Words(_)) => {
            Err("expected a list in brackets, such as [\"sleep\", \"60\"]".to_owned())
        }
        Form::Many | Form::Pairs => Ok(text.split(',').map(|one| one.trim().to_owned()).collect()),
    }
}

/// This process's environment variables that start with `METE_`.
fn variables() -> BTreeMap<String, String> {
    let all = std::env::vars_os().filter_map(|(name, value)| {
        let name = name.into_string().ok()?;
        let ours = name.starts_with("METE_");
        ours.then(|| (name, value.to_string_lossy().into_owned()))
    });
    all.collect()
}

/// Reports variables that look like settings but belong to no daemon, which are probably typos.
fn unknown_variables(variables: &BTreeMap<String, String>, known: &[String]) -> Vec<String> {
    let known: Vec<&str> = known.iter().map(String::as_str).collect();
    let unknown = variables
        .keys()
        .filter(|name| name.contains("__") && !known.contains(&name.as_str()));
    let messages = unknown.map(|name| {
        let near = nearest(name, &known)
            .map_or_else(String::new, |near| format!("; did you mean '{near}'?"));
        format!("{name} is not a setting of any daemon{near}")
    });
    messages.collect()
}

/// The file to read: the one that is named, else the usual one if it is there.
fn file_of<S: Daemon>(named: Option<&PathBuf>) -> Outcome<Option<(PathBuf, String)>> {
    let default_path = Path::new(DIRECTORY).join(format!("{}.toml", S::NAME));
    let path = match named {
        Some(path) => path.clone(),
        None if default_path.exists() => default_path,
        None => return Ok(None),
    };
    let text = text_file::read(&path, "settings file").map_err(|error| {
        let example = format!("mete config default {}", S::NAME);
        error.next(example, "print an example file")
    })?;
    Ok(Some((path, text)))
}

/// A daemon's defaults, changed only by the environment variables that start with `prefix`.
///
/// # Errors
/// `USAGE` with all errors.
pub fn load_variables<S: Daemon>(prefix: &str) -> Outcome<S> {
    let mut variables = variables();
    variables.retain(|name, _| name.starts_with(prefix));
    let mut errors = unknown_variables(&variables, &super::variables());
    match Resolved::<S>::gather(None, &variables, &Flags::default()) {
        Ok(resolved) if errors.is_empty() => return Ok(resolved.settings),
        other => errors.extend(other.err().unwrap_or_default()),
    }
    Err(CliError::new(Code::Usage, errors.join("; ")))
}

/// Loads a daemon's settings without applying `--master`, `--context` or the current context.
///
/// # Errors
/// `USAGE` with all errors, or `FILE`.
pub fn load_local<S: Daemon>(flags: &Flags<S>) -> Outcome<Resolved<S>> {
    let file = file_of::<S>(flags.file.as_ref())?;
    let file = file
        .as_ref()
        .map(|(path, text)| (path.as_path(), text.as_str()));
    let variables = variables();
    let unknown = unknown_variables(&variables, &super::variables());
    let (resolved, mut errors) = match Resolved::gather(file, &variables, flags) {
        Ok(resolved) => (Some(resolved), Vec::new()),
        Err(errors) => (None, errors),
    };
    errors.extend(unknown);
    match resolved {
        Some(mut resolved) if errors.is_empty() => {
            if !resolved.origins.contains_key("state_dir")
                && let Some(directory) = resolved.settings.state_directory()
            {
                *directory = super::home::of(S::NAME);
            }
            Ok(resolved)
        }
        Some(_) | None => {
            let subject = format!("the {} configuration", S::NAME);
            Err(refusal(&subject, "", errors))
        }
    }
}

/// Loads a daemon's settings, including its masters. An explicitly selected cluster overrides the
/// file; the user's current context does not. The daemon's credentials become the process's.
///
/// # Errors
/// As [`load_local`], and `NO_CONTEXT` when a daemon that needs masters knows none.
pub fn load<S: Daemon>(flags: &Flags<S>, globals: &Globals) -> Outcome<Resolved<S>> {
    let mut resolved = load_local(flags)?;
    // The cluster that the daemon has joined comes before the current context.
    let joined = resolved
        .settings
        .credentials(&[])
        .filter(|it| it.subject().is_ok_and(|it| it.kind() != MemberKind::User));
    if let (Some(masters), Some(joined)) = (resolved.settings.masters(), joined)
        && masters.is_empty()
    {
        *masters = joined.masters();
        resolved
            .origins
            .insert("masters", Origin::Cluster("mete join".to_owned()));
    }
    if let Some(masters) = resolved.settings.masters()
        && (!globals.masters.is_empty() || globals.context.is_some() || masters.is_empty())
    {
        let chosen = context::choose(&globals.masters, globals.context.as_deref());
        let chosen = chosen.map_err(|error| with_key(error, S::NAME))?;
        *masters = chosen.masters;
        resolved
            .origins
            .insert("masters", Origin::Cluster(chosen.by));
    }
    let masters = resolved.settings.masters().cloned().unwrap_or_default();
    let credentials = resolved.settings.credentials(&masters);
    if let Some(credentials) = &credentials {
        credentials.add_masters(&masters);
        if !resolved.origins.contains_key("listen")
            && let Some(listen) = resolved.settings.public_listener()
        {
            *listen = listener_towards(&masters, super::listener_at(listen, true)?.port());
        }
    }
    Credentials::set_for_process(credentials);
    Ok(resolved)
}

fn with_key(error: CliError, name: &str) -> CliError {
    if error.is(Code::NoContext) {
        return error.detail(format!("{DIRECTORY}/{name}.toml names no masters either"));
    }
    error
}

/// Key, value and origin of every setting. Without a cluster the masters are simply not set.
///
/// # Errors
/// As [`load`].
pub fn show<S: Daemon>(file: Option<PathBuf>, globals: &Globals) -> Outcome<Shown> {
    let flags = Flags::with_file(file);
    let mut resolved = match load::<S>(&flags, globals) {
        Err(error) if error.is(Code::NoContext) => load_local(&flags)?,
        resolved => resolved?,
    };
    let settings = S::settings().into_iter();
    let rows = settings.map(|setting| {
        let value = setting.shown(&mut resolved.settings);
        let origin = match (resolved.origins.get(setting.key), &value) {
            (Some(origin), _) => origin.to_string(),
            (None, Some(_)) => "default".to_owned(),
            (None, None) => "not set".to_owned(),
        };
        let value = value.map(|value| value.join(",")).unwrap_or_default();
        [setting.key.to_owned(), value, origin]
    });
    Ok(rows.collect())
}
