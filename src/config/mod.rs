//! Layered configuration for the daemons, driven by one table of settings per daemon.
//!
//! Flags, environment variables, file keys, the commented default file and `mete config show` are
//! all generated from these tables, so documentation and parsing cannot diverge. [`sources`] merges
//! the layers, [`mod@file`] reads and writes TOML, and [`flags`] builds the command line. Each
//! setting has an accessor to its field, usually in the configuration type of the daemon's crate,
//! which also supplies the default.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;

use mete_cli::error::{CliError, Outcome};
use mete_cli::globals::Globals;
use mete_client::security::Credentials;
use mete_model::Code;

use self::kinds::Kind;
use crate::values;

pub mod agent;
pub mod batch;
mod common;
pub mod file;
pub mod flags;
pub mod home;
pub mod kinds;
#[cfg(feature = "full")]
pub mod kube;
pub mod master;
pub mod service;
pub mod sources;
#[cfg(test)]
mod tests;

/// A daemon's settings. `Default` gives the values that apply when nothing is configured.
pub trait Daemon: Clone + Debug + Default + Send + Sync + 'static {
    /// `master`: the name of its file, and what `mete config` calls it.
    const NAME: &'static str;

    /// Every setting, grouped by TOML table, with top-level keys first.
    fn settings() -> Vec<Setting<Self>>;

    /// Keys that users may expect but cannot configure, each with the reason.
    fn fixed() -> Vec<(&'static str, String)> {
        Vec::new()
    }

    /// Conflicts between individually valid settings, as key and message.
    fn faults(&self) -> Vec<(&'static str, String)> {
        Vec::new()
    }

    /// Valid settings that would not work on this machine.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }

    /// The listen address, if any, and whether it may be other than loopback.
    fn listens(&self) -> Option<(&str, bool)> {
        None
    }

    /// Its credentials in a secure cluster. `masters` is empty if none are configured.
    fn credentials(&self, _masters: &[String]) -> Option<Credentials> {
        None
    }

    /// The listen address of a server that, in a secure cluster, other machines reach by default.
    fn public_listener(&mut self) -> Option<&mut String> {
        None
    }

    /// Its state directory, if that belongs to one machine.
    fn state_directory(&mut self) -> Option<&mut PathBuf> {
        None
    }

    /// The masters' addresses, for a daemon that connects to them.
    fn masters(&mut self) -> Option<&mut Vec<String>> {
        None
    }
}

/// How a value is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// One value.
    One,
    /// Yes or no; a flag that takes no value.
    Switch,
    /// A list.
    Many,
    /// Names with values: a table in the file, `a=b,c=d` elsewhere.
    Pairs,
}

/// How a setting appears on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CliForm {
    /// Not at all.
    Not,
    /// As `--name VALUE`.
    Flag(&'static str, &'static str),
    /// As everything after `--`.
    Words(&'static str),
}

type Take<S> = Arc<dyn Fn(&mut S, &[String]) -> Result<(), String> + Send + Sync>;
type Show<S> = Arc<dyn Fn(&mut S) -> Option<Vec<String>> + Send + Sync>;

/// One setting.
#[derive(Clone)]
pub struct Setting<S> {
    /// Its name in the file, with a dot between table and key.
    pub key: &'static str,
    /// The help text.
    pub about: &'static str,
    /// How it is written.
    pub form: Form,
    /// How it appears on the command line.
    pub cli_form: CliForm,
    /// The minimum and maximum, if it has bounds.
    pub range: Option<(String, String)>,
    /// An example value, shown if there is no default.
    pub example: Vec<String>,
    take: Take<S>,
    show: Show<S>,
}

impl<S> std::fmt::Debug for Setting<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Setting").field("key", &self.key).finish()
    }
}

fn single(given: &[String]) -> Result<&str, String> {
    match given {
        [one] => Ok(one),
        _ => Err("expected one value, not a list".to_owned()),
    }
}

impl<S: 'static> Setting<S> {
    fn of(
        key: &'static str,
        about: &'static str,
        form: Form,
        take: Take<S>,
        show: Show<S>,
    ) -> Self {
        Self {
            key,
            about,
            form,
            cli_form: CliForm::Not,
            range: None,
            example: Vec::new(),
            take,
            show,
        }
    }

    /// A single value with a default.
    pub fn one<T: 'static>(
        key: &'static str,
        about: &'static str,
        kind: Kind<T>,
        at: fn(&mut S) -> &mut T,
    ) -> Self {
        let take = move |settings: &mut S, given: &[String]| {
            *at(settings) = (kind.read)(single(given)?)?;
            Ok(())
        };
        let show = move |settings: &mut S| Some(vec![(kind.show)(at(settings))]);
        Self::of(key, about, Form::One, Arc::new(take), Arc::new(show))
    }

    /// A single value within `range`.
    pub fn within<T: PartialOrd + Send + Sync + 'static>(
        key: &'static str,
        about: &'static str,
        kind: Kind<T>,
        range: RangeInclusive<T>,
        at: fn(&mut S) -> &mut T,
    ) -> Self {
        let ends = ((kind.show)(range.start()), (kind.show)(range.end()));
        let (min, max) = ends.clone();
        let take = move |settings: &mut S, given: &[String]| {
            let value = (kind.read)(single(given)?)?;
            if !range.contains(&value) {
                return Err(format!("must be between {min} and {max}"));
            }
            *at(settings) = value;
            Ok(())
        };
        Self {
            range: Some(ends),
            take: Arc::new(take),
            ..Self::one(key, about, kind, at)
        }
    }

    /// A boolean.
    pub fn switch(key: &'static str, about: &'static str, at: fn(&mut S) -> &mut bool) -> Self {
        Self {
            form: Form::Switch,
            ..Self::one(key, about, kinds::SWITCH, at)
        }
    }

    /// One value, or none.
    pub fn maybe<T: 'static>(
        key: &'static str,
        about: &'static str,
        kind: Kind<T>,
        example: &str,
        at: fn(&mut S) -> &mut Option<T>,
    ) -> Self {
        let take = move |settings: &mut S, given: &[String]| {
            *at(settings) = Some((kind.read)(single(given)?)?);
            Ok(())
        };
        let show = move |settings: &mut S| at(settings).as_ref().map(|it| vec![(kind.show)(it)]);
        let setting = Self::of(key, about, Form::One, Arc::new(take), Arc::new(show));
        setting.with_example(&[example])
    }

    /// A list.
    pub fn many<T: 'static>(
        key: &'static str,
        about: &'static str,
        kind: Kind<T>,
        example: &[&str],
        at: fn(&mut S) -> &mut Vec<T>,
    ) -> Self {
        let take = move |settings: &mut S, given: &[String]| {
            let read = given.iter().map(|one| (kind.read)(one));
            *at(settings) = read.collect::<Result<_, _>>()?;
            Ok(())
        };
        let show = move |settings: &mut S| {
            let shown: Vec<String> = at(settings).iter().map(kind.show).collect();
            (!shown.is_empty()).then_some(shown)
        };
        let setting = Self::of(key, about, Form::Many, Arc::new(take), Arc::new(show));
        setting.with_example(example)
    }

    /// Names with values.
    pub fn pairs(
        key: &'static str,
        about: &'static str,
        example: &[&str],
        at: fn(&mut S) -> &mut BTreeMap<String, String>,
    ) -> Self {
        let take = move |settings: &mut S, given: &[String]| {
            let read = given.iter().map(|one| values::key_value(one));
            *at(settings) = values::once(read.collect::<Result<Vec<_>, _>>()?)?;
            Ok(())
        };
        let show = move |settings: &mut S| {
            let pairs = at(settings).iter();
            let shown: Vec<String> = pairs
                .map(|(name, value)| format!("{name}={value}"))
                .collect();
            (!shown.is_empty()).then_some(shown)
        };
        let setting = Self::of(key, about, Form::Pairs, Arc::new(take), Arc::new(show));
        setting.with_example(example)
    }

    /// Adds a command-line flag.
    #[must_use]
    pub fn flag(self, name: &'static str, value: &'static str) -> Self {
        let cli_form = CliForm::Flag(name, value);
        Self { cli_form, ..self }
    }

    /// Also accepts the value as the arguments after `--`.
    #[must_use]
    pub fn words(self, value: &'static str) -> Self {
        let cli_form = CliForm::Words(value);
        Self { cli_form, ..self }
    }

    fn with_example(self, example: &[&str]) -> Self {
        let example = example.iter().map(ToString::to_string).collect();
        Self { example, ..self }
    }

    /// Parses and stores a value.
    ///
    /// # Errors
    /// A message that says what was expected. The settings are then unchanged.
    pub fn take(&self, settings: &mut S, given: &[String]) -> Result<(), String> {
        (self.take)(settings, given)
    }

    /// The current value, formatted.
    pub fn shown(&self, settings: &mut S) -> Option<Vec<String>> {
        (self.show)(settings)
    }

    /// The environment variable: `METE_RAFT__TICK` for `raft.tick`.
    #[must_use]
    pub fn variable(&self) -> String {
        format!("METE_{}", self.key.to_uppercase().replace('.', "__"))
    }
}

/// Key, value and origin of each setting, as texts.
pub type Shown = Vec<[String; 3]>;

/// Type-erased operations on one daemon's settings, for `mete config`.
#[derive(Clone, Copy, Debug)]
pub struct Known {
    /// `master`.
    pub name: &'static str,
    /// Generates the commented default file.
    pub default: fn() -> String,
    /// Returns all errors in a file, each with its line.
    pub mistakes: fn(&str) -> Vec<String>,
    /// Returns what in a valid file would not work on this machine.
    pub warnings: fn(&str) -> Vec<String>,
    /// Returns the effective settings, given this file or the default one.
    pub show: fn(Option<PathBuf>, &Globals) -> Outcome<Shown>,
    variables: fn() -> Vec<String>,
}

impl Known {
    const fn of<S: Daemon>() -> Self {
        Self {
            name: S::NAME,
            default: file::default::<S>,
            mistakes: file::mistakes::<S>,
            warnings: file::warnings::<S>,
            show: sources::show::<S>,
            variables: || S::settings().iter().map(Setting::variable).collect(),
        }
    }
}

/// Every daemon that has a file.
pub const DAEMONS: &[Known] = &[
    Known::of::<master::Master>(),
    Known::of::<agent::Agent>(),
    Known::of::<batch::Batch>(),
    Known::of::<service::Service>(),
    #[cfg(feature = "full")]
    Known::of::<kube::Kube>(),
];

/// The environment variables of all daemons, since several may share one environment.
fn variables() -> Vec<String> {
    let all = DAEMONS.iter().flat_map(|daemon| (daemon.variables)());
    all.collect()
}

/// A secure daemon's default listen address: all interfaces, unless the masters are on loopback.
#[must_use]
pub fn listener_towards(masters: &[String], port: u16) -> String {
    let ip = masters
        .first()
        .and_then(|it| it.parse::<SocketAddr>().ok())
        .map(|it| it.ip());
    match ip {
        Some(ip) if ip.is_loopback() => SocketAddr::new(ip, port).to_string(),
        _ => mete_client::address::everywhere(port).to_string(),
    }
}

/// Parses a listen address, which must be loopback unless `insecure` is set.
///
/// # Errors
/// `USAGE` or `NOT_LOOPBACK`, with what to do.
pub fn listener_at(listen: &str, insecure: bool) -> Outcome<SocketAddr> {
    let address: SocketAddr = listen.parse().map_err(|_| {
        CliError::new(
            Code::Usage,
            format!("'{listen}' is not a valid listen address"),
        )
        .detail("expected IP:PORT, such as 127.0.0.1:7443; port 0 picks a free port")
    })?;
    if !insecure && !address.ip().is_loopback() {
        let message = format!("{address} is not loopback, and connections are not encrypted");
        return Err(CliError::new(Code::NotLoopback, message)
            .next(
                format!("--listen 127.0.0.1:{}", address.port()),
                "listen on this machine only",
            )
            .detail("a secure cluster listens anywhere: see --secure of `master init` and `dev`, and `mete join`")
            .next(
                "--insecure",
                "listen anyway: anyone who can reach the port controls the cluster",
            ));
    }
    Ok(address)
}
