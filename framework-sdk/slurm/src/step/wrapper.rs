//! What runs before and after a task: its prolog, its container and its epilog.
//!
//! The part before runs in the task's own process, so it has the task's variables, streams, limits
//! and signals.

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use mete_jobs::step_helper::{ARGUMENT, TASK};
use mete_jobs::submit::export::Environment;
use serde::{Deserialize, Serialize};

use super::container::{self, Container};
use super::strerror;
use super::wire::Launch;
use crate::options::Options;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Wrapper {
    prolog: Option<String>,
    epilog: Option<String>,
    container: Option<Container>,
}

/// The program that an option such as `--prolog` names.
pub(super) fn hook(options: &Options, name: &str) -> Option<String> {
    let program = options
        .get(name)
        .filter(|it| !it.eq_ignore_ascii_case("none"));
    program.map(str::to_owned)
}

impl Wrapper {
    /// `None` if the tasks need none.
    pub(super) fn of(options: &Options) -> Result<Option<Self>, String> {
        let (prolog, epilog) = (hook(options, "task-prolog"), hook(options, "task-epilog"));
        let container = Container::of(options)?;
        let is_needed = prolog.is_some() || epilog.is_some() || container.is_some();
        Ok(is_needed.then_some(Self {
            prolog,
            epilog,
            container,
        }))
    }

    /// Only one node saves its container.
    pub(super) fn saving_if(mut self, saves: bool) -> Self {
        if let Some(container) = self.container.as_mut().filter(|_| !saves) {
            container.save = None;
        }
        self
    }

    pub(super) fn has_container(&self) -> bool {
        self.container.is_some()
    }

    pub(super) fn remaps_root(&self) -> bool {
        self.container
            .as_ref()
            .is_some_and(|it| it.has("remap-root"))
    }

    /// The words that go before a task's command.
    pub(super) fn prefix(&self) -> Vec<String> {
        let json = serde_json::to_string(self).unwrap_or_default();
        ["/proc/self/exe", ARGUMENT, TASK, &json]
            .map(str::to_owned)
            .into()
    }

    /// Runs after all of a node's tasks. Blocks.
    pub(super) fn finish(&self, launch: &Launch) -> io::Result<()> {
        let path = launch.environment.get("PATH");
        let saved = (self.container.iter()).try_for_each(|it| it.finish(path));
        for (local, task) in launch.tasks.iter().enumerate() {
            if let Some(epilog) = &self.epilog {
                let mut command = Command::new(epilog);
                command.env_clear().envs(&launch.environment);
                command.env("SLURM_PROCID", task.rank.to_string());
                command.env("SLURM_LOCALID", local.to_string());
                // As in Slurm, only a failure to start it counts.
                command.output().map_err(|error| not_run(epilog, &error))?;
            }
        }
        saved
    }
}

fn not_run(program: &str, error: &io::Error) -> io::Error {
    io::Error::other(format!("cannot run {program}: {}", strerror(error)))
}

/// Reads what precedes the command: a wrapper in JSON from a step, or the options of a batch script.
fn split(words: &[String]) -> io::Result<(Wrapper, Vec<String>)> {
    if let Some((json, command)) = words.split_first().filter(|it| it.0.starts_with('{')) {
        return Ok((serde_json::from_str(json)?, command.to_vec()));
    }
    let parsed = Options::parse(crate::table::Command::Sbatch, words, &Environment::new());
    let (options, command) = parsed.map_err(io::Error::other)?;
    let wrapper = Wrapper::of(&options).map_err(io::Error::other)?;
    let mut wrapper = wrapper.ok_or(io::ErrorKind::InvalidInput)?;
    if let Some(container) = &mut wrapper.container {
        container.mount_script(&command);
    }
    Ok((wrapper, command))
}

/// Executes the task. Returns only on failure.
pub(super) fn main(arguments: impl Iterator<Item = OsString>) -> io::Result<u8> {
    let words: Vec<String> = arguments
        .map(|it| it.to_string_lossy().into_owned())
        .collect();
    let (wrapper, words) = split(&words)?;
    let [program, rest @ ..] = words.as_slice() else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let mut command = match &wrapper.container {
        Some(container) => container.command(&words)?,
        None => Command::new(program),
    };
    if let Some(prolog) = &wrapper.prolog {
        run_prolog(prolog, &mut command)?;
    }
    Err(match wrapper.container {
        Some(_) => container::not_run("apptainer", &command.exec()),
        None => not_run(program, &command.args(rest).exec()),
    })
}

/// The prolog's output sets variables, unsets them, or is printed.
fn run_prolog(prolog: &str, task: &mut Command) -> io::Result<()> {
    let output = Command::new(prolog)
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output();
    let output = output.map_err(|error| not_run(prolog, &error))?;
    if !output.status.success() {
        return Err(io::Error::other(format!(
            "the task prolog failed: {}",
            output.status
        )));
    }
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        match line.trim_start().split_once(' ') {
            Some(("export", rest)) => drop(task.envs(rest.trim_start().split_once('='))),
            Some(("unset", name)) => drop(task.env_remove(name.trim())),
            Some(("print", text)) => writeln!(io::stdout(), "{text}")?,
            _ => {}
        }
    }
    Ok(())
}
