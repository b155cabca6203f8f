//! Logs the cluster's time, and adapts the leader's memory when it jumps.

use mete_state::Command;

use super::LeaderTerm;
use crate::leader::clock::Now;
use crate::leader::pending::Waiting;
use crate::leader::preemption::Preemption;

impl LeaderTerm {
    /// Proposes a `Tick` or `MoveClock`, unless an earlier one may be in flight.
    pub(crate) fn log_time(&mut self, command: Command, now: Now) {
        if self.pending.in_flight().due == 0 && !self.is_moving_clock() {
            self.pending.propose(command, now, Waiting::Due);
        }
    }

    pub(crate) fn is_moving_clock(&self) -> bool {
        self.pending.is_moving_clock()
    }

    /// Waiting periods that only the leader knows begin again, as after a failover.
    pub(crate) fn clock_moved(&mut self, by: i64) {
        self.started.at.0 = self.started.at.0.saturating_add_signed(by);
        self.propose_statuses();
        self.pending.clock_moved(by);
        let marks = std::mem::take(&mut self.preemption.marks);
        self.preemption = Preemption::default();
        self.preemption.marks = marks;
        self.offers.clock_moved(by);
        self.agents.clock_moved(by);
    }
}
