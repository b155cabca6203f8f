//! A process of a framework under test, which also paces the runtime's paused clock.
//!
//! The process lives in real time and the broker in virtual time. Tokio does not advance a paused
//! clock while a blocking task runs, and this module uses that twice. The clock stops while the
//! process starts, so a slow start does not change a script. After that it advances in small steps,
//! no faster than real time, so a stall of the machine does not make timers expire together.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};
use tokio::task::{JoinHandle, spawn_blocking};

use crate::faults::Faults;

/// The master's tick.
const CLOCK_STEP: Duration = Duration::from_millis(20);

/// How long the clock waits for a process to subscribe.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A process group that is killed on drop.
#[derive(Debug)]
pub(super) struct Child {
    process: std::process::Child,
    pacer: JoinHandle<()>,
}

impl Child {
    /// Starts the process, and stops the clock until it subscribes.
    pub(super) fn spawn(mut command: Command, faults: Faults) -> io::Result<Self> {
        let earlier = faults.registrations();
        let process = command.process_group(0).spawn()?;
        let pid = Pid::from_child(&process);
        let is_alive = move || exit_code(pid).is_none();
        let began = Instant::now();
        let starting = spawn_blocking(move || {
            while faults.registrations() == earlier && is_alive() && began.elapsed() < START_TIMEOUT
            {
                std::thread::sleep(CLOCK_STEP);
            }
        });
        let pacer = mete_client::spawn(async move {
            // These fail only when the runtime shuts down.
            let _ = starting.await;
            while is_alive() {
                let _ = spawn_blocking(|| std::thread::sleep(CLOCK_STEP)).await;
                tokio::time::sleep(CLOCK_STEP).await;
            }
        });
        Ok(Self { process, pacer })
    }

    /// The exit code as a shell reports it, or `None` while the process runs.
    pub(super) fn exit_code(&self) -> Option<i32> {
        exit_code(Pid::from_child(&self.process))
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        self.pacer.abort();
        // The group may have ended, or the process may have left it.
        let _ = kill_process_group(Pid::from_child(&self.process), Signal::KILL);
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Does not reap the process, so its id cannot be reused before its group is killed.
fn exit_code(pid: Pid) -> Option<i32> {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    let Ok(status) = waitid(WaitId::Pid(pid), options) else {
        return Some(-1);
    };
    let status = status?;
    status
        .exit_status()
        .or_else(|| Some(128 + status.terminating_signal()?))
}
