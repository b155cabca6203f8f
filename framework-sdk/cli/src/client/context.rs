//! The client configuration file, and selection of a cluster from flags, environment variables and
//! named contexts (as in kubectl).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use mete_client::security::Credentials;
use mete_common::fs;
use mete_jobs::submit::export::EXPORT_ALL;
use mete_model::Code;
use serde::{Deserialize, Serialize};

use crate::error::{CliError, Outcome};
use crate::output::nearest;
use crate::text_file::bad_toml;

/// `~/.config/mete/config.toml`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClientConfig {
    /// The context that is used when none is named.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current: Option<String>,
    /// Clusters by name.
    #[serde(default)]
    pub contexts: BTreeMap<String, Context>,
}

/// One cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Context {
    /// `host:port` of each master.
    pub masters: Vec<String>,
    /// Irreversible commands require the context's name as confirmation.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub protected: bool,
    /// Jobs get the whole environment, unless they say otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub export_all: Option<bool>,
}

impl Context {
    /// A context as it is first written. Those of earlier releases keep their defaults.
    #[must_use]
    pub fn new(masters: Vec<String>) -> Self {
        Self {
            masters,
            protected: false,
            export_all: Some(true),
        }
    }
}

/// Whether jobs get the whole environment by default, if `METE_EXPORT_ALL` or the context says.
///
/// # Errors
/// `USAGE` for a value that is not a boolean.
pub fn export_all(chosen: &SelectedCluster) -> Outcome<Option<bool>> {
    let given = std::env::var(EXPORT_ALL).unwrap_or_default();
    match given.trim().to_lowercase().as_str() {
        "true" | "yes" | "1" => Ok(Some(true)),
        "false" | "no" | "0" => Ok(Some(false)),
        "" => match &chosen.context {
            Some(name) => Ok(ClientConfig::load(&config_path())?
                .contexts
                .get(name)
                .and_then(|it| it.export_all)),
            None => Ok(None),
        },
        _ => Err(CliError::flag(
            EXPORT_ALL,
            format!("expected true or false, not '{given}'"),
        )),
    }
}

/// The path of the user's configuration file.
#[must_use]
pub fn config_path() -> PathBuf {
    let base = std::env::var_os("METE_CONFIG").map(PathBuf::from);
    base.unwrap_or_else(|| {
        let home = std::env::var_os("XDG_CONFIG_HOME")
            .map(PathBuf::from)
            .unwrap_or_else(|| {
                let home = std::env::var_os("HOME").unwrap_or_default();
                Path::new(&home).join(".config")
            });
        home.join("mete/config.toml")
    })
}

impl ClientConfig {
    /// Reads the file; a missing one is an empty configuration.
    ///
    /// # Errors
    /// `USAGE` with file, line and the nearest known key.
    pub fn load(path: &Path) -> Outcome<Self> {
        let text = match std::fs::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Ok(Self::default());
            }
            Err(error) => return Err(CliError::file("read", path, &error)),
        };
        toml::from_str(&text).map_err(|error| bad_toml(path, &text, &error))
    }

    /// Replaces the file atomically by writing a temporary file and renaming it.
    ///
    /// # Errors
    /// `FILE`.
    pub fn save(&self, path: &Path) -> Outcome {
        let text = toml::to_string(self)
            .map_err(|error| CliError::new(Code::Internal, format!("writing TOML: {error}")))?;
        let folder = path.parent().unwrap_or(Path::new("."));
        std::fs::create_dir_all(folder)
            .and_then(|()| fs::replace(path, text.as_bytes(), 0o666, fs::Sync::No))
            .map_err(|error| CliError::file("write", path, &error))
    }
}

/// Describes whether a value came from the flag or its environment variable. clap does not
/// distinguish them here.
#[must_use]
pub fn flag_or_variable(flag: &str, variable: &str, value: &str) -> String {
    match std::env::var(variable) {
        Ok(set) if set == value => format!("environment, {variable}"),
        Ok(_) | Err(_) => format!("flag, {flag}"),
    }
}

/// The selected cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SelectedCluster {
    /// `host:port` of its masters.
    pub masters: Vec<String>,
    /// The context's name; `None` if the masters were given directly.
    pub context: Option<String>,
    /// The source of the selection, such as `flag, --master`.
    pub by: String,
}

/// The selected cluster's masters.
///
/// # Errors
/// As [`choose`].
pub fn masters(flags: &[String], context: Option<&str>) -> Outcome<Vec<String>> {
    choose(flags, context).map(|chosen| chosen.masters)
}

/// Selects the cluster.
///
/// # Errors
/// `NO_CONTEXT`, listing every source that was checked.
pub fn choose(flags: &[String], context: Option<&str>) -> Outcome<SelectedCluster> {
    // clap reports METE_MASTER as the flag, but a named context overrides the variable.
    let variable = std::env::var("METE_MASTER").unwrap_or_default();
    let is_flag = variable.split(',').ne(flags.iter().map(String::as_str));
    if !flags.is_empty() && (is_flag || context.is_none()) {
        return Ok(SelectedCluster {
            masters: flags.to_vec(),
            context: None,
            by: flag_or_variable("--master", "METE_MASTER", &flags.join(",")),
        });
    }
    let path = config_path();
    let config = ClientConfig::load(&path)?;
    let chosen = context
        .map(str::to_owned)
        .or_else(|| config.current.clone());
    // Credentials in the environment come before the current context, and the host's after it.
    let credentials = match (context, &chosen) {
        (Some(_), _) => None,
        (None, Some(_)) => Credentials::of_process(),
        (None, None) => Credentials::discover(&[], None),
    };
    if let Some(credentials) = credentials {
        let (masters, path) = (
            credentials.masters(),
            credentials.path().unwrap_or(&path).display(),
        );
        if masters.is_empty() {
            let text =
                format!("the credentials at {path} are missing or unreadable, or name no master");
            return Err(CliError::new(Code::NoContext, text)
                .detail("check METE_CREDENTIALS, or pass --master"));
        }
        return Ok(SelectedCluster {
            masters,
            context: None,
            by: format!("credentials, {path}"),
        });
    }
    let Some(chosen) = chosen else {
        let seen = if path.exists() {
            "no current context"
        } else {
            "missing"
        };
        return Err(CliError::new(Code::NoContext, "no cluster configured")
            .detail(format!(
                "checked --master (unset), METE_MASTER (unset), {} ({seen})",
                path.display()
            ))
            .detail("no master or login daemon of a secure cluster runs on this host")
            .next("mete dev", "start a local cluster")
            .next(
                "mete context set prod --master m1:7443",
                "use an existing cluster",
            ));
    };
    match config.contexts.get(&chosen) {
        Some(found) if !found.masters.is_empty() => Ok(SelectedCluster {
            masters: found.masters.clone(),
            by: match context {
                Some(name) => flag_or_variable("--context", "METE_CONTEXT", name),
                None => format!("file, current in {}", path.display()),
            },
            context: Some(chosen),
        }),
        _ => {
            let known: Vec<&str> = config.contexts.keys().map(String::as_str).collect();
            let near = nearest(&chosen, &known)
                .map_or_else(String::new, |near| format!("; did you mean '{near}'?"));
            Err(
                CliError::new(Code::NoContext, format!("no context '{chosen}'{near}"))
                    .detail(format!(
                        "contexts in {}: {}",
                        path.display(),
                        known.join(", ")
                    ))
                    .next(
                        format!("mete context set {chosen} --master HOST:PORT"),
                        "create it",
                    ),
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_key_suggests_nearest() {
        let text = "current = \"dev\"\n[contexts.dev]\nmaster = [\"a:1\"]\n";
        let error = toml::from_str::<ClientConfig>(text).expect_err("unknown key");
        let shown = bad_toml(Path::new("c.toml"), text, &error).message;
        assert!(shown.contains("c.toml, line 3"), "{shown}");
        assert!(shown.contains("did you mean 'masters'"), "{shown}");
    }

    #[test]
    fn config_round_trips() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("deep/config.toml");
        let mut config = ClientConfig {
            current: Some("dev".to_owned()),
            ..Default::default()
        };
        let context = Context {
            masters: vec!["127.0.0.1:7443".to_owned()],
            protected: true,
            export_all: Some(false),
        };
        config.contexts.insert("dev".to_owned(), context.clone());
        config.save(&path).expect("saved");
        let read = ClientConfig::load(&path).expect("read");
        assert_eq!(read.contexts.get("dev"), Some(&context));
    }
}
