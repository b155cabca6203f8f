//! Runs the operator's health-check program once.

use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use mete_model::Span;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::process::Command;

/// Only the end of the output is kept.
const MAX_OUTPUT: usize = 4096;
const MAX_LINE_CHARS: usize = 200;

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
    let failure = failure.unwrap_or_else(|error| Some(format!("cannot run: {error}")))?;
    Some(format!("health check {} {failure}", program.display()))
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
    let group = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)).map(ProcessGroup);
    let (mut reader, mut output) = (reader, Vec::new());
    let exited = tokio::time::timeout(timeout.into(), async {
        tokio::select! {
            status = child.wait() => status,
            () = read_tail(&mut reader, &mut output) => child.wait().await,
        }
    })
    .await;
    drop(group);
    let failure = match exited.ok().transpose()? {
        Some(status) if status.success() => return Ok(None),
        Some(status) => format!("failed ({status})"),
        None => format!("timed out after {timeout}"),
    };
    let _held_open = tokio::time::timeout(OUTPUT_TIMEOUT, read_tail(&mut reader, &mut output)).await;
    let output = String::from_utf8_lossy(&output);
    let line = output.trim().lines().next_back().unwrap_or_default().replace(char::is_control, " ");
    let line: String = line.chars().take(MAX_LINE_CHARS).collect();
    Ok(Some(if line.is_empty() { failure } else { format!("{failure}: {line}") }))
}

async fn read_tail(reader: &mut pipe::Receiver, tail: &mut Vec<u8>) {
    while let Ok(1..) = reader.read_buf(tail).await {
        tail.drain(..tail.len().saturating_sub(MAX_OUTPUT));
    }
}
