//! Runs one of the operator's programs with a timeout: the health check or a hook.

use std::io::{self, Read};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use mete_model::Span;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::task::spawn_blocking;

/// The bytes retained from each end of the output.
const RETAINED_BYTES: usize = 4096;
const MAX_LINE_CHARS: usize = 160;

/// How long to wait for the end of the output, which a detached process may hold open.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);

/// Kills a process group when dropped.
struct ProcessGroup(Pid);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let _already_empty = kill_process_group(self.0, Signal::KILL);
    }
}

/// Runs the health check. Returns the problem, or `None` if it passes.
pub(super) async fn health_check(program: &Path, timeout: Span, node: &str) -> Option<String> {
    let mut command = Command::new(program);
    command.env("METE_NODE_NAME", node);
    let failure = run(command, timeout, |_| {}).await?;
    Some(format!("health check {} {failure}", program.display()))
}

/// Runs a program and then kills its process group. Returns how it failed, if it did.
///
/// `spawned` gets its pid, and may block.
pub(super) async fn run(
    command: Command,
    timeout: Span,
    spawned: impl FnOnce(u32) + Send + 'static,
) -> Option<String> {
    let failure = execute(command, timeout, spawned).await;
    failure.unwrap_or_else(|error| Some(format!("cannot run: {error}")))
}

/// Explains the kernel's misleading errors for a script with a bad first line.
fn script_fault(program: &Path, error: &io::Error) -> Option<String> {
    match error.raw_os_error()? {
        libc::ENOEXEC => {
            Some("it is not a binary for this machine and has no valid #! line".to_owned())
        }
        libc::ENOENT => {
            let mut head = Vec::new();
            std::fs::File::open(program)
                .ok()?
                .take(256)
                .read_to_end(&mut head)
                .ok()?;
            let head = String::from_utf8_lossy(&head);
            let line = head.strip_prefix("#!")?.split('\n').next()?;
            Some(if line.ends_with('\r') {
                "it has Windows (CRLF) line endings".to_owned()
            } else {
                format!(
                    "its interpreter {} does not exist",
                    line.split_whitespace().next()?
                )
            })
        }
        _ => None,
    }
}

/// Blocks while the program's file system hangs.
fn spawn(
    mut command: Command,
    spawned: impl FnOnce(u32),
) -> io::Result<(Child, Option<ProcessGroup>)> {
    let child = command.spawn().map_err(|error| {
        let program = Path::new(command.as_std().get_program());
        script_fault(program, &error).map_or(error, io::Error::other)
    })?;
    let pid = child.id().inspect(|pid| spawned(*pid));
    let group = pid.and_then(|pid| Pid::from_raw(pid.cast_signed()));
    Ok((child, group.map(ProcessGroup)))
}

async fn execute(
    mut command: Command,
    timeout: Span,
    spawned: impl FnOnce(u32) + Send + 'static,
) -> io::Result<Option<String>> {
    let (writer, mut reader) = pipe::pipe()?;
    let writer = writer.into_blocking_fd()?;
    command
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::null())
        .stdout(writer.try_clone()?)
        .stderr(writer)
        .process_group(0);
    let mut output = Vec::new();
    let exited = tokio::time::timeout(timeout.into(), async {
        let (mut child, _group) = spawn_blocking(move || spawn(command, spawned)).await??;
        tokio::select! {
            status = child.wait() => status,
            () = read_ends(&mut reader, &mut output) => child.wait().await,
        }
    })
    .await;
    let failure = match exited.ok().transpose()? {
        Some(status) if status.success() => return Ok(None),
        Some(status) => format!("failed ({status})"),
        None => format!("timed out after {timeout}"),
    };
    let _held_open =
        tokio::time::timeout(OUTPUT_TIMEOUT, read_ends(&mut reader, &mut output)).await;
    let summary = summarize(&String::from_utf8_lossy(&output));
    Ok(Some(if summary.is_empty() {
        failure
    } else {
        format!("{failure}: {summary}")
    }))
}

/// The first and last lines: Nagios plugins print their verdict first, and most scripts last.
fn summarize(output: &str) -> String {
    let plain = anstream::adapter::strip_str(output).to_string();
    let mut lines = plain.trim().lines();
    let ends = lines.next().into_iter().chain(lines.next_back());
    let shorten = |line: &str| {
        line.replace(char::is_control, " ")
            .chars()
            .take(MAX_LINE_CHARS)
            .collect()
    };
    ends.map(shorten).collect::<Vec<String>>().join(" ... ")
}

async fn read_ends(reader: &mut pipe::Receiver, output: &mut Vec<u8>) {
    while let Ok(1..) = reader.read_buf(output).await {
        if output.len() > 2 * RETAINED_BYTES {
            output.drain(RETAINED_BYTES..output.len() - RETAINED_BYTES);
        }
    }
}
