//! Runs a system tool, such as `systemctl`, with a timeout.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::process::{Command, Output, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Like [`Command::output`], but kills the tool and fails after [`TIMEOUT`].
pub(crate) fn output(command: &mut Command) -> io::Result<Output> {
    output_within(command, TIMEOUT)
}

fn output_within(command: &mut Command, timeout: Duration) -> io::Result<Output> {
    // Unlike pipes, files need no reader while the tool runs.
    let buffer = || memfd_create("output", MemfdFlags::CLOEXEC).map(File::from);
    let (stdout, stderr) = (buffer()?, buffer()?);
    let mut child = command
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::null())
        .stdout(stdout.try_clone()?)
        .stderr(stderr.try_clone()?)
        .spawn()?;
    let (pid, (sender, exited)) = (Pid::from_child(&child), mpsc::sync_channel(1));
    std::thread::Builder::new().spawn(move || {
        // It does not reap, so the pid stays valid for the kill below.
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        let _reaped = rustix::io::retry_on_intr(|| waitid(WaitId::Pid(pid), options));
        sender.send(())
    })?;
    if exited.recv_timeout(timeout).is_err() {
        let _exited = child.kill();
        // It may be unkillable.
        std::thread::Builder::new().spawn(move || child.wait())?;
        let text = format!("timed out after {timeout:?}");
        return Err(io::Error::new(io::ErrorKind::TimedOut, text));
    }
    Ok(Output {
        status: child.wait()?,
        stdout: contents(stdout)?,
        stderr: contents(stderr)?,
    })
}

fn contents(mut file: File) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn captures_large_output() {
        let script = "head -c 200000 /dev/zero; echo bad >&2; exit 3";
        let output = output(Command::new("sh").args(["-c", script])).expect("it runs");
        assert_eq!(
            (output.status.code(), output.stdout.len()),
            (Some(3), 200_000)
        );
        assert_eq!(output.stderr, b"bad\n");
    }

    #[test]
    fn hanging_tool_times_out() {
        let result = output_within(Command::new("sleep").arg("600"), Duration::from_millis(50));
        assert_eq!(
            result.expect_err("it hangs").kind(),
            io::ErrorKind::TimedOut
        );
    }
}
