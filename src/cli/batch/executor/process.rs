//! A task that is a process of its own, with the executor's output.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::Stdio;
use std::time::Duration;

use mete_proto::batch::v1::RunTask;
use mete_proto::exec::Exec;
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, getpid, kill_process, kill_process_group, set_child_subreaper, wait,
};
use tokio::process::Command;

use super::program::Answer;

/// What a shell says of a command that it cannot start.
const NOT_STARTED: i32 = 127;

/// Between looks at what was killed, and how many there are at most.
const LOOKS: (Duration, u32) = (Duration::from_millis(5), 2_000);

/// Whatever a task leaves behind becomes a child of this process, in whichever group it is.
pub(super) fn adopt_orphans() -> io::Result<()> {
    Ok(set_child_subreaper(Some(getpid()))?)
}

/// By what all processes say of their parents: not every kernel lists children.
fn children() -> io::Result<impl Iterator<Item = Pid>> {
    let own = format!("\nPPid:\t{}\n", std::process::id());
    Ok(std::fs::read_dir("/proc")?
        .flatten()
        .filter_map(move |entry| {
            let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
            let status = std::fs::read(entry.path().join("status")).ok()?;
            String::from_utf8_lossy(&status)
                .contains(&own)
                .then_some(pid)
        }))
}

/// Kills and reaps all that is left of a task.
pub(super) async fn sweep() -> io::Result<()> {
    for _ in 0..LOOKS.1 {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(Errno::CHILD) => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
        for child in children()? {
            let _is_gone = (
                kill_process_group(child, Signal::KILL),
                kill_process(child, Signal::KILL),
            );
        }
        tokio::time::sleep(LOOKS.0).await;
    }
    Err(io::ErrorKind::TimedOut.into())
}

/// Runs the command to its end, with the variables that are the task's input.
pub(super) async fn run(command: &[String], task: &RunTask) -> Answer {
    let ran = async {
        let exec = Exec::decode(command)?;
        let (program, arguments) = exec
            .arguments
            .split_first()
            .ok_or(io::ErrorKind::NotFound)?;
        let variables: BTreeMap<String, String> = serde_json::from_str(&task.input)?;
        let (stdout, stderr) = exec.redirect.open(|name| variables.get(name))?;
        let work = task.work.clone().unwrap_or_default();
        let mut child = Command::new(program)
            .args(arguments)
            .envs(variables)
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
        Err(error) => Answer::Exited(NOT_STARTED, format!("start its command: {error}")),
    }
}
