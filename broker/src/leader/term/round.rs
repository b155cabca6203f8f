//! Runs an allocation round and, after a full one, proposes the tickets that preemption plans.

use mete_allocator::allocate_under;
use mete_common::metrics::{Histogram, start_timer};
use mete_model::{FrameworkId, RolePath, RunId};
use mete_state::{Command, State};

use super::LeaderTerm;
use crate::leader::clock::Now;
use crate::leader::offers::Context;
use crate::leader::offers::round::RoundEnd;
use crate::leader::pending::Waiting;
use crate::leader::preemption;

static ROUND_DURATION: Histogram = Histogram::latency(
    "allocator_round_duration_seconds",
    "Time of one allocation round",
);

impl LeaderTerm {
    /// Updates the view and makes offers. Returns whether another round should follow at once.
    pub fn round(&mut self, state: &State, now: Now) -> bool {
        if (self.offers.is_holding() || self.timing.one_scheduler) && self.is_planning() {
            return false;
        }
        for ticket in self.offers.take_declined_earmarks() {
            self.log_preemption(preemption::cancel_declined(ticket, state), state, now);
        }
        if self.timing.one_scheduler {
            return !self.is_planning() && self.schedule(state, now);
        }
        let inputs = self.begin_idle_check(state, now);
        let cx = Context::new(&self.agents, &self.frameworks, state, now);
        let preemption = &self.preemption;
        let (timer, rounds) = (start_timer(), self.counters.rounds);
        let end = self.offers.round(
            cx,
            |offers, (dirty, limits, caps)| allocate_under(offers.view(), dirty, limits, caps),
            |waiting, cluster| preemption.explained(waiting, state, cluster, false),
            &mut self.counters,
        );
        if let Some(start) = timer.filter(|_| self.counters.rounds > rounds) {
            ROUND_DURATION.observe(&[], start.elapsed());
        }
        match end {
            RoundEnd::Partial
                if self.preemption.is_deferred
                    && !self.is_planning()
                    && !self.offers.is_stopped() =>
            {
                self.plan_round(state, now);
            }
            RoundEnd::Partial => {}
            RoundEnd::Full => {
                self.plan_preemption(state, now);
                self.end_idle_check(inputs, state, now);
            }
            RoundEnd::Contested => {
                self.plan_before_lending(state, now);
                return true;
            }
            RoundEnd::Unfinished => return true,
        }
        false
    }

    /// A round of the one scheduler: offers, and the changes of tickets that go with them.
    fn schedule(&mut self, state: &State, now: Now) -> bool {
        let is_due = self.offers.is_full_round_due(state, now) && !self.offers.is_stopped();
        let inputs = self.begin_idle_check(state, now);
        self.preemption.prepare(
            &mut self.offers,
            (state, now),
            is_due,
            self.timing.full_round,
        );
        let cx = Context::new(&self.agents, &self.frameworks, state, now);
        let (preemption, mut decided, timer) = (&self.preemption, None, start_timer());
        let end = self.offers.round(
            cx,
            |offers, scope| {
                let schedule =
                    decided.insert(preemption.schedule((offers, state, now), scope, is_due));
                std::mem::take(&mut schedule.round)
            },
            |waiting, cluster| preemption.explained(waiting, state, cluster, true),
            &mut self.counters,
        );
        let Some(schedule) = decided else {
            self.offer_earmarks(state, now);
            return false;
        };
        if let Some(start) = timer {
            ROUND_DURATION.observe(&[], start.elapsed());
        }
        let withheld = schedule.withheld.clone();
        let mut commands =
            self.preemption
                .conclude(schedule, (&mut self.offers, state, now.at), is_due);
        if commands.is_empty() {
            self.offer_earmarks(state, now);
            commands.extend(preemption::cancel_pointless(state, now.at).filter(|_| is_due));
        } else {
            // What the new tickets leave of the withheld offers is offered once they hold their room.
            self.offers.revisit(withheld.into_iter());
        }
        for command in commands {
            self.pending.propose(command, now, Waiting::Preemption);
        }
        if matches!(end, RoundEnd::Full) {
            self.end_idle_check(inputs, state, now);
        }
        matches!(end, RoundEnd::Unfinished)
    }

    /// Freed room is offered only once a plan has confirmed its ticket, since a claim that came later
    /// may go first.
    fn offer_earmarks(&mut self, state: &State, now: Now) {
        if !self.offers.is_stopped() {
            self.offers
                .offer_earmarks(Context::new(&self.agents, &self.frameworks, state, now));
        }
    }

    /// Checks the open tickets once more, before some of their victims are signalled.
    pub(super) fn review_tickets(&mut self, state: &State, now: Now) {
        if !self.timing.one_scheduler {
            return self.shrink_tickets(state, now);
        }
        self.offers.revisit_tickets(state);
        self.preemption.is_evicting = true;
        self.round(state, now);
        self.preemption.is_evicting = false;
    }

    /// The role whose guarantee covers a run, if the one scheduler has marked it as owned.
    #[must_use]
    pub fn mark(&self, framework: FrameworkId, run: &RunId) -> Option<&RolePath> {
        self.preemption.marks.of(framework, run)
    }

    /// A plan must see the tickets of the previous one.
    fn is_planning(&self) -> bool {
        self.pending.in_flight().preemption > 0
    }

    fn plan_before_lending(&mut self, state: &State, now: Now) {
        if !self.is_planning() {
            let commands = self
                .preemption
                .plan_between_rounds(&self.offers, state, now);
            self.log_plan(commands, state, now);
        }
        if !self.is_planning() {
            self.offers
                .release_hold(std::mem::take(&mut self.preemption.futile));
        }
    }

    fn plan_preemption(&mut self, state: &State, now: Now) {
        if self.is_planning() {
            return;
        }
        if self.preemption.is_deferred {
            self.plan_round(state, now);
            return;
        }
        self.preemption.begin_round(&mut self.offers, state, now);
        self.shrink_tickets(state, now);
        for cancel in preemption::cancel_useless(state, now.at) {
            self.log_preemption(cancel, state, now);
        }
        // A plan would share the victims of tickets that are being cancelled. Further cancellations
        // wait for it in turn, so that they cannot starve it.
        if self.is_planning() {
            self.preemption.is_deferred = true;
        } else {
            self.plan_round(state, now);
        }
    }

    fn plan_round(&mut self, state: &State, now: Now) {
        self.preemption.is_deferred = false;
        let commands = self.preemption.plan_round(&self.offers, state, now);
        self.log_plan(commands, state, now);
    }

    fn log_plan(&mut self, commands: Vec<Command>, state: &State, now: Now) {
        // A ticket may count on an earlier command, so it is checked only when it applies.
        let mut is_dependent = false;
        for command in commands {
            if is_dependent {
                self.pending.propose(command, now, Waiting::Preemption);
            } else {
                is_dependent = !matches!(command, Command::OpenTicket(_));
                self.log_preemption(command, state, now);
            }
        }
    }

    /// Shrinks tickets that would give their roles more than their guarantees or limits.
    fn shrink_tickets(&mut self, state: &State, now: Now) {
        for command in preemption::excess(state, &self.offers) {
            self.log_preemption(command, state, now);
        }
    }

    fn log_preemption(&mut self, command: Command, state: &State, now: Now) {
        self.log_if_change(command, Waiting::Preemption, state, now);
    }
}
