//! Runs systemd's command-line tools, which for root work without a D-Bus daemon.

use std::io;
use std::process::Command;

/// The slice that holds all tasks on a systemd host.
pub(super) const SLICE: &str = "mete.slice";

/// Blocks until the tool exits or times out. A failure carries its message.
pub(super) fn run<'a>(tool: &str, args: impl IntoIterator<Item = &'a str>) -> io::Result<()> {
    let message = match crate::tool::output(Command::new(tool).args(args)) {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    // Never `NotFound`, which callers take for a removed cgroup.
    Err(io::Error::other(format!("{tool}: {message}")))
}
