//! Runs a site's program once, within bounds on its time and output.

use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::pin::pin;
use std::process::Stdio;
use std::time::Duration;

use rustix::fs::Access;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, ChildStderr, Command};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout, timeout_at};

/// Maximum size of an answer.
const MAX_OUTPUT_BYTES: u64 = 4 << 20;

/// How much of the end of the error output is logged.
const MAX_STDERR_BYTES: usize = 8 << 10;

/// How long to wait for the rest of the error output, which a background process may keep open.
const STDERR_TIMEOUT: Duration = Duration::from_millis(50);

/// A running program. Unless it has succeeded, dropping it kills its process group.
struct Process {
    child: Child,
    watchdog: Option<Child>,
    group: Option<Pid>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(group) = self.group {
            kill_process_group(group, Signal::KILL).ok();
        } else if let Some(watchdog) = &mut self.watchdog {
            // Before its input closes: a program that succeeded may go on in the background.
            watchdog.start_kill().ok();
        }
    }
}

/// Starts a process group that is killed when the returned process's input closes, as it does if
/// the framework dies. Nothing would enforce a program's timeout then. `PR_SET_PDEATHSIG` would
/// miss set-gid mailers and the commands of a script.
fn start_watchdog() -> io::Result<Child> {
    Command::new("/bin/sh")
        .args(["-c", "read -r line; kill -s KILL 0"])
        .env_clear()
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0)
        .spawn()
}

impl Process {
    /// Uses a thread of its own, because loading a program from a network file system can block.
    async fn spawn(mut command: Command, permit: Option<OwnedSemaphorePermit>) -> io::Result<Self> {
        let spawn = move || {
            // In an image without a shell, the container's end kills the program.
            let watchdog = start_watchdog().ok();
            let group = watchdog.as_ref().and_then(Child::id);
            let child = command
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(Stdio::piped())
                .process_group(group.unwrap_or(0).cast_signed())
                .kill_on_drop(true)
                .spawn()?;
            Ok(Self {
                group: (group.or(child.id())).and_then(|it| Pid::from_raw(it.cast_signed())),
                child,
                watchdog,
                _permit: permit,
            })
        };
        tokio::task::spawn_blocking(spawn).await?
    }

    /// Writes the input while it waits for the output, so that neither pipe blocks the other.
    async fn exchange(&mut self, input: String) -> Result<Vec<u8>, String> {
        let stdin = self.child.stdin.take();
        let write = async {
            if let Some(mut stdin) = stdin {
                // A program need not read its input.
                stdin.write_all(input.as_bytes()).await.ok();
            }
            std::future::pending().await
        };
        tokio::select! {
            output = self.output() => output,
            never = write => never,
        }
    }

    async fn output(&mut self) -> Result<Vec<u8>, String> {
        let broken = |error| format!("cannot be read: {error}");
        let mut output = Vec::new();
        if let Some(stdout) = self.child.stdout.take() {
            let mut stdout = stdout.take(MAX_OUTPUT_BYTES + 1);
            stdout.read_to_end(&mut output).await.map_err(broken)?;
            if stdout.limit() == 0 {
                return Err(format!("printed more than {} MiB", MAX_OUTPUT_BYTES >> 20));
            }
        }
        let status = self.child.wait().await.map_err(broken)?;
        match (status.code(), status.signal().unwrap_or(0)) {
            (Some(0), _) => {
                self.group = None;
                Ok(output)
            }
            (Some(code), _) => Err(format!("exited with code {code}")),
            (None, signal) => Err(format!("was killed by signal {signal}")),
        }
    }
}

/// Reads to the end, and keeps the last bytes.
async fn read_tail(stderr: Option<ChildStderr>, tail: &mut Vec<u8>) {
    let Some(mut stderr) = stderr else { return };
    tail.reserve(2 * MAX_STDERR_BYTES);
    while stderr.read_buf(tail).await.is_ok_and(|count| count > 0) {
        tail.drain(..tail.len().saturating_sub(MAX_STDERR_BYTES));
    }
}

/// Why this process cannot run a program, if it cannot.
pub(crate) fn fault(what: &str, program: &Path) -> Option<String> {
    let cause = match rustix::fs::access(program, Access::EXEC_OK) {
        Ok(()) if program.is_file() => return None,
        Ok(()) => "it is not a file".to_owned(),
        Err(error) => error.to_string(),
    };
    Some(format!("cannot run {what} {}: {cause}", program.display()))
}

/// Returns the program's output, or how it failed, and the end of its error output.
pub(crate) async fn run(
    command: Command,
    limit: Duration,
    permit: Option<OwnedSemaphorePermit>,
    input: String,
) -> (Result<Vec<u8>, String>, String) {
    let deadline = Instant::now() + limit;
    let late = || format!("did not finish within {limit:?}");
    let spawn = Process::spawn(command, permit);
    let mut process = match timeout_at(deadline, spawn).await {
        Ok(Ok(process)) => process,
        Ok(Err(error)) => return (Err(format!("cannot be started: {error}")), String::new()),
        Err(_late) => return (Err(late()), String::new()),
    };
    let mut tail = Vec::new();
    let output = {
        let mut stderr = pin!(read_tail(process.child.stderr.take(), &mut tail));
        let mut exchange = pin!(timeout_at(deadline, process.exchange(input)));
        tokio::select! {
            () = &mut stderr => exchange.await,
            output = &mut exchange => {
                timeout(STDERR_TIMEOUT, stderr).await.ok();
                output
            }
        }
    };
    let output = output.unwrap_or_else(|_late| match process.child.try_wait() {
        Ok(Some(_)) => Err(late() + ": it left a process behind that keeps its output open"),
        Ok(None) | Err(_) => Err(late()),
    });
    (output, String::from_utf8_lossy(&tail).trim().to_owned())
}
