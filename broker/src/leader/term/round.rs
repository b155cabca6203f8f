//! Runs the scheduler, and turns its result into offers and log commands.

use std::collections::BTreeMap;

use mete_common::metrics::{Histogram, start_timer};
use mete_model::{FrameworkId, RolePath, RunId};
use mete_state::limits::ITEMS_OF_A_CALL;
use mete_state::{Command, SAFE_SHARING_LEVEL, State};

use super::LeaderTerm;
use crate::leader::clock::Now;
use crate::leader::late_returns::Late;
use crate::leader::offers::Context;
use crate::leader::offers::round::RoundEnd;
use crate::leader::pending::Waiting;
use crate::leader::preemption::{self, Preemption};

static ROUND_DURATION: Histogram = Histogram::latency(
    "allocator_round_duration_seconds",
    "Time of one allocation round",
);

impl LeaderTerm {
    /// Updates the view and makes offers. Returns whether another round should follow at once.
    pub fn round(&mut self, state: &State, now: Now) -> bool {
        if !self.is_planning() {
            for ticket in self.offers.take_declined_earmarks() {
                let cancel = preemption::cancel_declined(ticket, state);
                self.log_if_change(cancel, Waiting::Preemption, state, now);
            }
        }
        // Before the round, room that has just become free is not offered yet. After it, the reasons are known.
        self.restart_suspended(state, now);
        let is_unfinished = !self.is_planning() && self.schedule(state, now);
        self.restart_suspended(state, now);
        is_unfinished
    }

    fn restart_suspended(&mut self, state: &State, now: Now) {
        if self.is_planning() || self.offers.is_stopped() {
            return;
        }
        let Preemption {
            restarts, marks, ..
        } = &mut self.preemption;
        let cluster = (&self.offers, state, marks.covered());
        if let Some(restart) = restarts.due(cluster, self.counters.rounds, now.at) {
            self.pending.propose(restart, now, Waiting::Preemption);
        }
    }

    /// Makes a round's offers, and proposes the changes of tickets that go with them.
    fn schedule(&mut self, state: &State, now: Now) -> bool {
        let is_due = self.offers.is_full_round_due(state, now) && !self.offers.is_stopped();
        let resumable = self.offers.resumable(state);
        self.offers.revisit(resumable.iter().map(|it| it.agent));
        self.preemption.is_resuming = !resumable.is_empty();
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
            |waiting, cluster| preemption::explained(waiting, state, cluster),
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
            let pointless = preemption::cancel_pointless(&self.offers, state, now.at);
            commands.extend(pointless.filter(|_| is_due));
            // No new ticket has displaced them.
            commands.extend(resumable.chunks(ITEMS_OF_A_CALL).map(|runs| {
                Command::EndSuspensions {
                    runs: runs
                        .iter()
                        .map(|it| (it.framework, it.id.clone()))
                        .collect(),
                    evicts: false,
                }
            }));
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
        self.offers.revisit_tickets(state);
        self.preemption.is_evicting = true;
        self.round(state, now);
        self.preemption.is_evicting = false;
    }

    /// The role whose guarantee covers a run, if it is owned.
    #[must_use]
    pub fn mark(&self, framework: FrameworkId, run: &RunId) -> Option<&RolePath> {
        self.preemption.marks.of(framework, run)
    }

    pub(crate) fn marks(&self) -> &preemption::marks::Marks {
        &self.preemption.marks
    }

    /// Counts late returns, except in a simulation that skips the time in between.
    pub(super) fn check_returns(&mut self, state: &State, now: Now) {
        if self.idle.is_none() {
            let decided = (&self.offers.published().targets, self.offers.reasons());
            self.late_returns.check(state, decided, now.monotonic);
        }
    }

    pub(crate) fn late_returns(&self) -> &BTreeMap<RolePath, Late> {
        &self.late_returns.by_role
    }

    /// Logs the marks and the holdbacks that have changed. No round waits for that.
    pub(super) fn save_marks(&mut self, state: &State, now: Now) {
        if self.pending.in_flight().own > 0 {
            return;
        }
        let holdbacks = self.offers.view().holdbacks();
        let is_unsaved = holdbacks != state.holdbacks() && state.level() >= SAFE_SHARING_LEVEL;
        let holdbacks = is_unsaved.then_some(Command::SetHoldbacks(holdbacks));
        for command in self
            .preemption
            .marks
            .unsaved(state)
            .into_iter()
            .chain(holdbacks)
        {
            self.pending.propose(command, now, Waiting::Own);
        }
    }

    /// A plan must see the tickets of the previous one.
    fn is_planning(&self) -> bool {
        self.pending.in_flight().preemption > 0
    }
}
