//! Generates a daemon's command-line flags from its table of settings.

use std::marker::PhantomData;
use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Command, ValueHint};

use super::{CliForm, Daemon, Form, Setting};
use crate::values;

/// The name and clap id of the `--config` flag.
const FILE: &str = "config";

/// The settings given on a daemon's command line.
#[derive(Clone, Debug)]
pub struct Flags<S> {
    /// The file to read instead of the usual one.
    pub file: Option<PathBuf>,
    /// By key.
    pub given: Vec<(&'static str, Vec<String>)>,
    of: PhantomData<S>,
}

impl<S> Default for Flags<S> {
    fn default() -> Self {
        Self::with_file(None)
    }
}

impl<S> Flags<S> {
    /// No flags except, optionally, `--config`.
    #[must_use]
    pub fn with_file(file: Option<PathBuf>) -> Self {
        Self {
            file,
            given: Vec::new(),
            of: PhantomData,
        }
    }
}

fn argument<S: Daemon>(setting: &Setting<S>, defaults: &mut S) -> Option<Arg> {
    let argument = Arg::new(setting.key);
    let argument = match setting.cli_form {
        CliForm::Not => return None,
        CliForm::Words(value) => argument
            .value_name(value)
            .last(true)
            .num_args(1..)
            .action(ArgAction::Append),
        CliForm::Flag(name, value) => match setting.form {
            Form::Switch => {
                let flag = argument.long(name).action(ArgAction::SetTrue);
                return Some(flag.help(setting.about));
            }
            Form::One => argument.long(name).value_name(value),
            Form::Many | Form::Pairs => argument
                .long(name)
                .value_name(value)
                .action(ArgAction::Append),
        },
    };
    let shown = setting.shown(defaults).map(|value| value.join(","));
    let again = match (setting.form, setting.cli_form) {
        (Form::Many | Form::Pairs, CliForm::Flag(..)) => "; may be repeated",
        _ => "",
    };
    let help = match shown {
        Some(shown) => format!("{}{again} [default: {shown}]", setting.about),
        None => format!("{}{again}", setting.about),
    };
    let checked = setting.clone();
    let check = move |text: &str| {
        let given = [text.to_owned()];
        // clap would quote a URL with its password. It is checked when the settings are merged.
        if !text.contains("://") {
            checked.take(&mut S::default(), &given)?;
        }
        Ok::<String, String>(given.concat())
    };
    let argument = argument.help(help).value_parser(check);
    Some(if setting.key.ends_with("_dir") {
        argument.value_hint(ValueHint::DirPath)
    } else {
        argument
    })
}

impl<S: Daemon> clap::Args for Flags<S> {
    fn augment_args(command: Command) -> Command {
        let mut defaults = S::default();
        let settings = S::settings();
        let arguments = settings
            .iter()
            .filter_map(|setting| argument(setting, &mut defaults));
        let default_path = format!("/etc/mete/{}.toml", S::NAME);
        let file = Arg::new(FILE)
            .long(FILE)
            .value_name("FILE")
            .value_hint(ValueHint::FilePath)
            .value_parser(values::directory)
            .help(format!(
                "Read settings from this file instead of {default_path}"
            ));
        command.args(arguments).arg(file)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<S: Daemon> clap::FromArgMatches for Flags<S> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut flags = Self::with_file(matches.get_one::<PathBuf>(FILE).cloned());
        for setting in S::settings() {
            let given: Vec<String> = match (setting.cli_form, setting.form) {
                (CliForm::Not, _) => continue,
                (CliForm::Flag(..), Form::Switch) => {
                    let is_set = matches.get_flag(setting.key);
                    is_set.then(|| "true".to_owned()).into_iter().collect()
                }
                (CliForm::Flag(..) | CliForm::Words(_), _) => {
                    let given = matches.get_many::<String>(setting.key);
                    given.into_iter().flatten().cloned().collect()
                }
            };
            if !given.is_empty() {
                flags.given.push((setting.key, given));
            }
        }
        Ok(flags)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = <Self as clap::FromArgMatches>::from_arg_matches(matches)?;
        Ok(())
    }
}
