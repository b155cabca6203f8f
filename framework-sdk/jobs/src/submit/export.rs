//! Selects the variables that `--export` and `--export-file` pass on.

use std::collections::BTreeMap;

/// Whether jobs get the whole environment by default.
pub const EXPORT_ALL: &str = "METE_EXPORT_ALL";

/// OpenMP's number of threads, which BLAS libraries and PyTorch follow too.
pub const THREADS: &str = "OMP_NUM_THREADS";

/// Repeats [`THREADS`] in a job if mete chose it, so that the jobs which it submits get their own.
pub const DEFAULT_THREADS: &str = "METE_THREADS";

/// Prefixes of variables that describe a login session or mete's client, and that no job misses.
const OF_SESSION: &[&str] = &[
    "_",
    "COLORTERM",
    "DBUS_",
    "DISPLAY",
    "HOSTNAME",
    "LESS",
    "LOGNAME",
    "LS_COLORS",
    "MAIL",
    "MOTD_",
    "NO_COLOR",
    "OLDPWD",
    "PS1",
    "PWD",
    "SHLVL",
    "SSH_",
    "SUDO_",
    "TERM",
    "TMUX",
    "XDG_",
];

/// The submitter's variables that a job with this environment lacks, and might need.
#[must_use]
pub fn dropped(passed: &Environment) -> Vec<String> {
    let all = listed(None, &environment()).unwrap_or_default().into_keys();
    let is_needed = |name: &String| !OF_SESSION.iter().any(|it| name.starts_with(it));
    all.filter(|it| !passed.contains_key(it) && is_needed(it))
        .collect()
}

/// The variables that `--export` selects; by default all. Slurm's own are always included.
///
/// # Errors
/// An assignment has no name.
pub fn select(export: Option<&str>, all: &Environment) -> Result<Environment, String> {
    let mut selected = listed(export, all)?;
    for (name, value) in all.iter().filter(|it| it.0.starts_with("SLURM_")) {
        selected
            .entry(name.clone())
            .or_insert_with(|| value.clone());
    }
    Ok(selected)
}

/// Only the variables that `--export` names. Later items override earlier ones.
pub fn listed(export: Option<&str>, all: &Environment) -> Result<Environment, String> {
    let mut selected = Environment::new();
    for item in items(export) {
        if item.eq_ignore_ascii_case("ALL") {
            let (mut inherited, is_inherited) = (all.clone(), is_inherited(all));
            inherited.retain(|name, value| is_inherited(name, value));
            selected.append(&mut inherited);
        } else if item.starts_with('=') {
            return Err("--export has an empty variable name".to_owned());
        } else if let Some((name, value)) = item.split_once('=') {
            selected.insert(name.to_owned(), value.to_owned());
        } else if let Some(value) = all.get(item) {
            selected.insert(item.to_owned(), value.clone());
        }
    }
    Ok(selected)
}

/// Splits at commas outside quotes. The quotes stay, as they do in Slurm.
pub fn items(export: Option<&str>) -> impl Iterator<Item = &str> {
    let mut quote = None;
    export.unwrap_or("ALL").split(move |letter| {
        match (quote, letter) {
            (None, '"' | '\'') => quote = Some(letter),
            (Some(open), _) if open == letter => quote = None,
            _ => {}
        }
        quote.is_none() && letter == ','
    })
}

/// Reads NUL-separated assignments from a path or a file descriptor's number.
pub fn from_file(name: &str) -> Result<Environment, String> {
    let path = name
        .parse()
        .map_or_else(|_| name.to_owned(), |fd: u32| format!("/dev/fd/{fd}"));
    let text = mete_common::text_file::read(path.as_ref(), "file of variables")
        .map_err(|error| format!("--export-file: {}", error.message))?;
    let pairs = text.split('\0').filter_map(|it| it.split_once('='));
    Ok(pairs.map(|it| (it.0.to_owned(), it.1.to_owned())).collect())
}

/// False for the variables that describe the submitter's own task.
fn is_inherited(all: &Environment) -> impl Fn(&str, &str) -> bool {
    let has_other_devices = all.contains_key("METE_TASK");
    let launcher_files =
        ["METE_HOSTFILE", "METE_REMOTE"].map(|name| all.get(name).filter(|path| !path.is_empty()));
    move |name, value| {
        let mut launcher_files = launcher_files.iter().flatten();
        !(name.is_empty()
            || name.starts_with("METE_")
            || (name == THREADS && all.get(DEFAULT_THREADS).is_some_and(|it| it == value))
            || (has_other_devices && name.ends_with("_VISIBLE_DEVICES"))
            || launcher_files.any(|path| value.starts_with(path.as_str())))
    }
}

/// Environment variables by name.
pub type Environment = BTreeMap<String, String>;

/// This process's variables, except those that are not UTF-8.
#[must_use]
pub fn environment() -> Environment {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}
