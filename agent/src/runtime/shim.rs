//! The shim: a process that supervises one run at a time and outlives the agent, so no exit status
//! is lost.
//!
//! The shim has no async runtime. It reads the spec, starts the child, waits for the gate, writes
//! the log, enforces stops and time limits, and writes an exit record when no process is left.
//! Agents connect to its control socket to follow the run and to open sessions. A shim from the fork
//! server then waits for another run; one started as `mete __shim <run directory>` exits.
//!
//! The child dies with the shim (parent-death signal). Orphans are reparented to the shim
//! (subreaper), or to an init process if the run has its own namespaces. The shim signals no
//! process outside its run.

pub(super) use self::child::resource;

use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use mete_proto::internal::v1::ShimSpec;
use prost::Message;

use self::init::Blank;
use super::frame;
use super::records::RunDirectory;

pub(super) mod batch_script;
mod child;
mod control;
mod ending;
mod fork_server;
mod init;
mod lease;
pub(super) mod log;
mod mount_points;
mod mounts;
mod plan;
mod processes;
mod sessions;
mod spawner;
mod steps;
mod supervisor;
pub(crate) mod system;

/// Runs the shim of a run directory, or the fork server, and returns the process's exit code.
pub(crate) fn main(directory: OsString) -> i32 {
    let outcome = if fork_server::is_requested(&directory) {
        fork_server::serve().and_then(|channel| channel.as_ref().map_or(Ok(()), serve_runs))
    } else {
        run(directory.into(), system::inherited_connection(), None)
    };
    match outcome {
        // Everything is written. Running destructors would only trigger copy-on-write faults.
        Ok(()) => super::spawn::exit_now(0),
        Err(error) => {
            log_error(&error.to_string());
            1
        }
    }
}

/// Supervises the runs that arrive on the channel, until the agent closes it. A message without
/// descriptors is the part of a coming run's spec that is known already.
fn serve_runs(channel: &OwnedFd) -> io::Result<()> {
    let title = fork_server::ProcessTitle::find();
    let set_title = |text: &[u8]| title.iter().for_each(|title| title.replace(text));
    let mut signals = system::Signals::open()?;
    let mut message = [0_u8; libc::PATH_MAX as usize];
    let mut blank = None;
    loop {
        let mut descriptors = VecDeque::new();
        let Ok(length @ 1..) = frame::receive(channel, &mut message, &mut descriptors) else {
            return Ok(());
        };
        let message = message.get(..length).unwrap_or_default();
        if descriptors.is_empty() {
            drop(blank.take());
            blank = prepare(message);
            continue;
        }
        let mut next = || descriptors.pop_front().ok_or(io::ErrorKind::InvalidData);
        rustix::stdio::dup2_stderr(next()?)?;
        let (connection, lock) = (next()?, next()?);
        let _meant_for_an_earlier_run = signals.take();
        set_title(message);
        let path = OsStr::from_bytes(message).into();
        if let Err(error) = run(path, Some(connection.into()), blank.take()) {
            // The agent reads the error as soon as the lock is free.
            std::mem::forget(lock);
            return Err(error);
        }
        if *spawner::CHILD_IS_TRACEABLE {
            // The next run's user could read this run's variables in the freed memory.
            return Ok(());
        }
        set_title(b"--idle");
        drop(lock);
        let _agent_gone = frame::send_with(channel, &[0], &[]);
    }
}

/// The launch meets any error again, and reports it.
fn prepare(message: &[u8]) -> Option<Blank> {
    let spec = ShimSpec::decode(message).ok()?;
    supervisor::configure_shim(&spec);
    Blank::ahead(spec.view.as_ref()?).ok()
}

fn run(path: PathBuf, agent: Option<UnixStream>, blank: Option<Blank>) -> io::Result<()> {
    let directory = RunDirectory::at(path);
    let spec = directory.spec()?;
    supervisor::Supervisor::new(directory, spec, agent)?.run(blank)
}

/// Writes to stderr, which is the run's `errors` file that the agent quotes.
pub(crate) fn log_error(text: &str) {
    let _best_effort = writeln!(io::stderr(), "{text}");
}

#[cfg(test)]
mod tests;
