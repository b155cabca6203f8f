//! The shim: a per-run supervisor process that outlives the agent, so no exit status is lost.
//!
//! The binary runs as a shim when it is started as `mete __shim <run directory>`. The shim is
//! single-threaded and has no async runtime. It reads the spec, forks the child, waits for the
//! gate, writes the log, enforces stops and time limits, and writes an exit record when no process
//! is left. Agents connect to its control socket to follow the run and to open sessions.
//!
//! The child dies with the shim (parent-death signal). Orphans are reparented to the shim
//! (subreaper), or to an init process if the run has its own namespaces. The shim signals no
//! process outside its run.

pub(super) use self::child::resource;

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::PathBuf;

use super::records::RunDirectory;

mod child;
mod control;
mod ending;
mod fork_server;
mod init;
mod lease;
mod log;
mod mount_points;
mod processes;
mod sessions;
mod supervisor;
pub(crate) mod system;

/// Runs the shim of a run directory, or the fork server, and returns the process's exit code.
pub(crate) fn main(directory: OsString) -> i32 {
    let directory = if fork_server::is_requested(&directory) {
        match fork_server::serve() {
            Ok(Some(directory)) => directory,
            Ok(None) => return 0,
            Err(error) => {
                log_error(&error.to_string());
                return 1;
            }
        }
    } else {
        PathBuf::from(directory)
    };
    match run(directory) {
        // Everything is written. Running destructors would only trigger copy-on-write faults.
        Ok(()) => super::spawn::leave(0),
        Err(error) => {
            log_error(&error.to_string());
            1
        }
    }
}

fn run(path: PathBuf) -> io::Result<()> {
    let directory = RunDirectory::at(path);
    let spec = directory.spec()?;
    supervisor::Supervisor::new(directory, spec)?.run()
}

/// Writes to stderr, which is the run's `errors` file that the agent quotes.
pub(crate) fn log_error(text: &str) {
    let _nobody_listens = writeln!(io::stderr(), "{text}");
}

/// A log writer for the tests of the reader: takes pieces, and `None` at the end.
#[cfg(test)]
pub(crate) fn log_for_tests(
    directory: &std::path::Path,
    most_bytes: u64,
    files: u32,
) -> impl FnMut(Option<(super::logs::Stream, &[u8], u64)>) + use<> {
    let mut log = log::LogWriter::open(directory, most_bytes, files).expect("a writable directory");
    move |piece| match piece {
        Some((stream, bytes, at_ns)) => log.write(stream, bytes, at_ns),
        None => log.finish(2),
    }
}

#[cfg(test)]
mod tests;
