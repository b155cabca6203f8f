//! Applies what a run's job steps ask of the run as a whole.

use mete_proto::convert::write_steps;
use mete_proto::internal::v1::{ShimStarted, ShimStop, shim_session_event::What};
use rustix::process::Signal;

use super::super::control::Connection;
use super::super::sessions::event;
use super::super::steps::Action;
use super::{Stage, Supervisor};

impl Supervisor {
    pub(super) fn poll_steps(&mut self) {
        let is_ending = self.ending.stop_asked || self.stage == Stage::Clearing;
        let actions = self.steps.as_mut().map(|steps| steps.poll(is_ending));
        for action in actions.into_iter().flatten() {
            match action {
                Action::SignalScript { signal, helper } => {
                    self.sessions.spare(helper);
                    let signal = i32::try_from(signal).ok().and_then(Signal::from_named_raw);
                    if let Some((main, signal)) = self.main.zip(signal) {
                        self.processes.signal_script(main, signal);
                    }
                }
                Action::CheckMemory => self.end_if_displaced(),
                Action::Lose => {
                    self.ending.step_lost = true;
                    self.stop(&ShimStop {
                        grace_ms: self.spec.kill_grace_ms,
                        signal: 0,
                    });
                }
            }
        }
    }

    /// Answers the agent's request for the records.
    pub(super) fn report_steps(&mut self, mut line: Connection) {
        let at_ms = self.ending.started_ms;
        let records = self.steps.as_mut().map(|steps| steps.records());
        line.send(&event(What::Started(ShimStarted { at_ms })));
        line.send(&event(What::Steps(write_steps(
            &records.unwrap_or_default(),
        ))));
    }
}
