//! Treats the shim's own SIGTERM as a [shutdown of the node](node_stop), and saves the exit record
//! where it outlasts a reboot.

use std::time::Instant;

use mete_common::fs::Sync;
use mete_proto::internal::v1::{ExitRecord, ShimStop};
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

use super::super::ending::MainEnd;
use super::super::log_error;
use super::Supervisor;
use crate::runtime::node_stop::{self, SHORT_RUN, TERMINATED, WINDOW};
use crate::runtime::saved_exit::SavedExit;

impl Supervisor {
    /// Stops the run because the shim has received SIGTERM or SIGINT.
    pub(super) fn terminate(&mut self, sender: u32) {
        let is_shutdown = !self.ending.stop_asked
            && self.exited_at.is_none_or(|at| at.elapsed() <= WINDOW)
            // A task that signals its parent would be requeued forever.
            && self.is_outsider(sender);
        if is_shutdown && self.exited_at.is_some() {
            // The remaining processes get the whole grace, as after any other stop.
            (self.ending.stop_asked, self.force_at) = (true, None);
        }
        self.ending.node_stopped |= is_shutdown;
        self.stop(&ShimStop {
            grace_ms: self.spec.kill_grace_ms,
            signal: 0,
        });
        if is_shutdown {
            self.ending.stop_asked = true;
            let saved = SavedExit::beside(&self.spec.log_directory);
            if let Err(error) = saved.write_node_stop(self.ending.started_ms) {
                log_error(&format!("cannot record the node's shutdown: {error}"));
            }
        }
    }

    /// Whether a signal came from outside the run. A service manager outlives its signal, whereas a
    /// sender that has exited may have been the task's own `kill` or `pkill`.
    fn is_outsider(&self, sender: u32) -> bool {
        // A process in an outer PID namespace has the pid 0.
        let Some(pid) = Pid::from_raw(sender.cast_signed().max(0)) else {
            return true;
        };
        !self.processes.ids().contains(&sender)
            && (self.is_agent_down() || test_kill_process(pid) != Err(Errno::SRCH))
    }

    /// Until when a SIGTERM may still explain the command's exit; `None` once the exit stands.
    pub(super) fn awaits_shutdown(&self) -> Option<Instant> {
        let exited_at = self.exited_at.filter(|_| !self.ending.stop_asked)?;
        let ran = exited_at.saturating_duration_since(self.started_at?);
        let by_sigterm = [
            MainEnd::Signal(libc::SIGTERM.unsigned_abs()),
            MainEnd::Code(TERMINATED),
        ];
        let is_likely = self.is_agent_down() || by_sigterm.contains(&self.ending.main?);
        Some(exited_at + node_stop::wait(ran, is_likely)).filter(|until| *until > Instant::now())
    }

    pub(super) fn save_exit(&self, record: &ExitRecord) {
        let sync = if self.is_agent_down() || record.node_stopped {
            Sync::FileAndDirectory
        } else if self.started_at.is_some_and(|at| at.elapsed() >= SHORT_RUN) {
            // The agent is about to checkpoint the end, unless it is hung or exiting.
            Sync::No
        } else {
            return;
        };
        if let Err(error) = SavedExit::beside(&self.spec.log_directory).write(record, sync) {
            log_error(&format!("cannot save the exit record: {error}"));
        }
    }

    fn is_agent_down(&self) -> bool {
        self.control.connections.is_empty()
    }
}
