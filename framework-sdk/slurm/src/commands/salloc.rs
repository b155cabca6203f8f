//! `salloc`: holds an allocation while a command or shell runs.

use std::io::{self, IsTerminal as _};
use std::os::unix::process::ExitStatusExt;

use mete_cli::command::Client;
use mete_cli::error::{Outcome, exit};
use mete_cli::globals::Globals;
use mete_cli::output::note;
use mete_jobs::slurm_variables;
use mete_jobs::submit::export::{self, Environment};
use mete_jobs::submit::rules::signal_number;
use mete_proto::exec::STEPS;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};

use super::allocation::Allocation;
use super::watchdog::cluster_variable;
use super::{NAMES, query, srun, usage};
use crate::step::{QUEUE, x11};
use crate::table::Command;

pub(super) async fn run(globals: &Globals, words: &[String]) -> Outcome<u8> {
    let mut environment = export::environment();
    let (components, mut command) =
        match srun::parse(globals, Command::Salloc, words, &environment).await? {
            Ok(parsed) => parsed,
            Err(code) => return Ok(code),
        };
    let options = &components[0];
    let on_revoke = options.get("kill-command").map(|name| {
        let number = signal_number(if name.is_empty() { "TERM" } else { name }).ok();
        let signal = number.and_then(|number| Signal::from_named_raw(number.into()));
        signal.ok_or_else(|| usage(format!("Invalid --kill-command specification '{name}'")))
    });
    let on_revoke = on_revoke.transpose()?;
    let display = x11::Display::of(options).map_err(usage)?;
    let is_shell = command.is_empty();
    if is_shell {
        command.push(
            environment
                .get("SHELL")
                .map_or("/bin/sh", String::as_str)
                .to_owned(),
        );
    }
    let client = Client::new(globals)?;
    let enters_job = is_shell && query::partitions(&client).await?.interactive_step;
    let mut allocation = Box::pin(Allocation::new(
        &client,
        "salloc",
        &components,
        &environment,
        &command,
    ))
    .await?;
    let id = allocation.nodes.id.clone();
    let info = |what: &str| {
        if !options.has("quiet") {
            note(&format!("salloc: {what} job allocation {id}"));
        }
    };
    info("Granted");
    enter(&mut environment, allocation.variables().await?);
    slurm_variables::configure_mpirun(&mut environment);
    if let Some(nodes) = environment.get("SLURM_JOB_NODELIST")
        && !options.has("quiet")
    {
        note(&format!("salloc: Nodes {nodes} are ready for job"));
    }
    if options.has("no-shell") {
        allocation.keep();
        return Ok(0);
    }
    let (name, cluster) = cluster_variable(&client);
    environment.insert(name.to_owned(), cluster);
    environment.remove(x11::VARIABLE);
    environment.extend(display.map(|it| (x11::VARIABLE.to_owned(), it.nodes.to_owned())));
    if enters_job {
        let mut step = vec!["srun".to_owned(), "--interactive".to_owned()];
        step.extend(io::stdin().is_terminal().then(|| "--pty".to_owned()));
        step.extend(options.get("chdir").map(|it| format!("--chdir={it}")));
        command.splice(..0, step);
    }
    let outcome = Box::pin(supervise(&mut allocation, &command, environment, on_revoke)).await;
    info("Relinquishing");
    Box::pin(allocation.release(*outcome.as_ref().unwrap_or(&exit::FAILED))).await;
    outcome.map_err(|error| {
        usage(format!(
            "Unable to exec command \"{}\": {error}",
            command.join(" ")
        ))
    })
}

/// Replaces the variables of the caller's job with those of the new one.
fn enter(environment: &mut Environment, job: Environment) {
    // The command is not inside the new job's run, even if salloc is inside another's.
    let of_run = [STEPS, "METE_CONTEXT"];
    environment.retain(|name, _| !name.starts_with("SLURM") && !of_run.contains(&name.as_str()));
    environment.extend(job);
    // Slurm sets these only on the nodes.
    for name in "JOB_UID JOB_GID JOB_USER JOB_START_TIME JOB_END_TIME OOM_KILL_STEP".split(' ') {
        environment.remove(&format!("SLURM_{name}"));
    }
}

/// Runs the command until it exits or `salloc` is terminated, and returns the exit code.
async fn supervise(
    allocation: &mut Allocation<'_>,
    command: &[String],
    mut environment: Environment,
    on_revoke: Option<Signal>,
) -> io::Result<u8> {
    // The terminal sends these to the command too.
    let _ignored = (
        signal(SignalKind::interrupt())?,
        signal(SignalKind::quit())?,
    );
    let (mut hangup, mut terminate) = (
        signal(SignalKind::hangup())?,
        signal(SignalKind::terminate())?,
    );
    // The first step creates it.
    let queue = std::env::temp_dir().join(format!("mete-salloc-{}", uuid::Uuid::new_v4()));
    let queue = std::path::absolute(queue)?;
    environment.insert(QUEUE.to_owned(), queue.display().to_string());
    let _links = put_commands_on_path(&mut environment)?;
    let (program, arguments) = command.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let mut child = tokio::process::Command::new(program)
        .args(arguments)
        .env_clear()
        .envs(environment)
        .spawn()?;
    let pid = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
    let send = |signal: Signal| {
        let _gone = pid.map(|pid| kill_process(pid, signal));
        128 + signal.as_raw()
    };
    let hold = async {
        allocation.hold().await;
        note(&format!(
            "salloc: Job allocation {} has been revoked.",
            allocation.nodes.id
        ));
        let _code = on_revoke.map(send);
        std::future::pending().await
    };
    let code = tokio::select! {
        status = child.wait() => status.map(|it| it.code().unwrap_or(128 + it.signal().unwrap_or(0)))?,
        _ = hangup.recv() => send(Signal::HUP),
        _ = terminate.recv() => send(Signal::TERM),
        never = hold => never,
    };
    drop(std::fs::remove_dir_all(queue));
    Ok(u8::try_from(code).unwrap_or(exit::FAILED))
}

/// Adds a temporary directory of links, unless `srun` is this binary already.
fn put_commands_on_path(environment: &mut Environment) -> io::Result<Option<TempDir>> {
    let binary = std::env::current_exe()?;
    let path = environment
        .entry("PATH".to_owned())
        .or_insert_with(|| "/usr/bin:/bin".to_owned());
    let found =
        std::env::split_paths(path.as_str()).find_map(|it| it.join("srun").canonicalize().ok());
    if found.as_ref() == Some(&binary) {
        return Ok(None);
    }
    let links = TempDir::with_prefix("mete-salloc-")?;
    for name in NAMES {
        std::os::unix::fs::symlink(&binary, links.path().join(name))?;
    }
    path.insert_str(0, &format!("{}:", links.path().display()));
    Ok(Some(links))
}
