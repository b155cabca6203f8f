//! Runs the operator's health-check program once.

use std::io::{self, Read};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use mete_model::Span;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::process::Command;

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

/// Returns the problem, or `None` if the check passes.
pub(super) async fn run(program: &Path, timeout: Span, node: &str) -> Option<String> {
    let failure = execute(program, timeout, node).await;
    let failure = failure.unwrap_or_else(|error| {
        Some(format!(
            "cannot run: {}",
            script_fault(program, &error).unwrap_or(error.to_string())
        ))
    })?;
    Some(format!("health check {} {failure}", program.display()))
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

async fn execute(program: &Path, timeout: Span, node: &str) -> io::Result<Option<String>> {
    let (writer, reader) = pipe::pipe()?;
    let writer = writer.into_blocking_fd()?;
    let mut child = Command::new(program)
        .env("METE_NODE_NAME", node)
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::null())
        .stdout(writer.try_clone()?)
        .stderr(writer)
        .process_group(0)
        .spawn()?;
    let group = child
        .id()
        .and_then(|id| Pid::from_raw(id.try_into().ok()?))
        .map(ProcessGroup);
    let (mut reader, mut output) = (reader, Vec::new());
    let exited = tokio::time::timeout(timeout.into(), async {
        tokio::select! {
            status = child.wait() => status,
            () = read_ends(&mut reader, &mut output) => child.wait().await,
        }
    })
    .await;
    drop(group);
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
