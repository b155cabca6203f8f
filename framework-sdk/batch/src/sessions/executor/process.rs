//! Runs a task as a child process (`executor --spawn`), and cleans up a task's process tree. The
//! executor acts as a subreaper, so that it also finds daemonized descendants.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use mete_common::notice_file::{DEADLINE_VARIABLE, RECLAIM_VARIABLE};
use mete_proto::batch::v1::RunTask;
use mete_proto::exec::{SMALL_HEAP, open_output};
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, getpid, kill_process, kill_process_group, set_child_subreaper, wait,
};
use tokio::process::Command;

use super::program::Answer;

/// The shell's exit code for a command that cannot be started.
pub(super) const NOT_STARTED: i32 = 127;

/// Interval and maximum number of polls for killed processes.
const POLLING: (Duration, u32) = (Duration::from_millis(5), 2_000);

/// Makes this process a subreaper, so that it adopts the orphans of its tasks.
pub(super) fn adopt_orphans() -> io::Result<()> {
    Ok(set_child_subreaper(Some(getpid()))?)
}

/// Ends every process below this one, with SIGTERM first. Orphans are adopted only meanwhile,
/// because nothing would reap them while a program works.
pub(super) async fn stop_all(grace: Duration) -> io::Result<()> {
    adopt_orphans()?;
    terminate(grace).await?;
    sweep().await?;
    Ok(set_child_subreaper(None)?)
}

/// Every process below this one, parents first. Not every kernel lists children, so this reads the
/// parent of each process.
fn descendants() -> io::Result<Vec<Pid>> {
    let number = |text: &str| Pid::from_raw(text.parse().ok()?);
    let parent_of = |entry: std::fs::DirEntry| {
        let pid = number(entry.file_name().to_str()?)?;
        let status = std::fs::read(entry.path().join("status")).ok()?;
        let status = String::from_utf8_lossy(&status);
        let parent = status.lines().find_map(|it| it.strip_prefix("PPid:\t"))?;
        Some((pid, number(parent)?))
    };
    let entries = std::fs::read_dir("/proc")?.flatten();
    let mut others: Vec<(Pid, Pid)> = entries.filter_map(parent_of).collect();
    let mut found = vec![getpid()];
    let mut next = 0;
    while let Some(parent) = found.get(next).copied() {
        let children = others.extract_if(.., |(_, of)| *of == parent);
        found.extend(children.map(|(pid, _)| pid));
        next += 1;
    }
    Ok(found.split_off(1))
}

/// Reaps exited children, and returns whether none is left.
fn reap() -> io::Result<bool> {
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some(_)) => {}
            Ok(None) => return Ok(false),
            Err(Errno::CHILD) => return Ok(true),
            Err(error) => return Err(error.into()),
        }
    }
}

/// Sends SIGTERM to every process of a task, and waits for them for at most `grace`.
pub(super) async fn terminate(grace: Duration) -> io::Result<()> {
    for pid in descendants()? {
        let _is_gone = kill_process(pid, Signal::TERM);
    }
    let since = Instant::now();
    while !reap()? && since.elapsed() < grace {
        tokio::time::sleep(POLLING.0).await;
    }
    Ok(())
}

/// Kills and reaps all remaining processes of a task.
pub(super) async fn sweep() -> io::Result<()> {
    for _ in 0..POLLING.1 {
        if reap()? {
            return Ok(());
        }
        for pid in descendants()? {
            let _is_gone = (
                kill_process_group(pid, Signal::KILL),
                kill_process(pid, Signal::KILL),
            );
        }
        tokio::time::sleep(POLLING.0).await;
    }
    Err(io::ErrorKind::TimedOut.into())
}

/// Runs the command to completion. The task's input is a JSON map of environment variables.
pub(super) async fn run(command: &[String], task: &RunTask, deadline_file: &Path) -> Answer {
    let ran = async {
        let (exec, command) = mete_proto::convert::migrate::argv(command)
            .unwrap_or_else(|| (Default::default(), command));
        let (program, arguments) = command.split_first().ok_or(io::ErrorKind::NotFound)?;
        let mut variables: BTreeMap<String, String> = serde_json::from_str(&task.input)?;
        // A submitter that is a task itself may have exported its own.
        variables.remove(RECLAIM_VARIABLE);
        let (stdout, stderr) = open_output(exec.redirect, |name| variables.get(name))?;
        let work = task.work.clone().unwrap_or_default();
        let mut child = Command::new(program)
            .args(arguments)
            .env_remove(SMALL_HEAP)
            .envs(variables)
            .env(DEADLINE_VARIABLE, deadline_file)
            .env("METE_TASK", work.task)
            .env("METE_ATTEMPT", work.attempt.to_string())
            .stdin(Stdio::null())
            .stdout(stdout.map_or_else(Stdio::inherit, Stdio::from))
            .stderr(stderr.map_or_else(Stdio::inherit, Stdio::from))
            .process_group(0)
            .spawn()?;
        child.wait().await
    };
    match ran.await {
        Ok(status) if status.success() => Answer::Done(String::new()),
        Ok(status) => {
            let exit = status.code().or(status.signal().map(|signal| -signal));
            Answer::Exited(exit.unwrap_or(1), status.to_string())
        }
        Err(error) => Answer::NotStarted(format!("cannot start the command: {error}")),
    }
}
