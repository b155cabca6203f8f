//! Runs the [scheduler](mete_allocator::schedule) for a round, and remembers what it needs next time.

use std::cell::RefCell;

use mete_allocator::schedule::{Schedule, schedule, wants_room};
use mete_allocator::{Dirty, Limits};
use mete_model::quota::{Charge, ReclaimPolicy};
use mete_model::{Span, Timestamp};
use mete_state::{Command, State};

use super::fair_share::ROUND_INTERVAL;
use super::input::{Input, Plans};
use super::{Preemption, compare};
use crate::leader::clock::Now;
use crate::leader::offers::Offers;
use crate::leader::offers::caps::Budget;

/// The tasks and agents that plans may visit between two full rounds. Beyond that, rounds only make
/// offers until the next full one.
const MAX_VISITS: usize = 50_000;

/// Plans that may change tickets between two full rounds. Each change causes another round.
const MAX_CHANGES: usize = 16;

/// What plans have cost since the last full round that was due.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Spending {
    interval: u64,
    visits: usize,
    changes: usize,
}

impl Preemption {
    /// Whether a ticket is open, or one without a claim could be due.
    fn is_under_way(&self, offers: &Offers, state: &State) -> bool {
        state.open_tickets().next().is_some()
            || !self.over_limit.is_empty()
            || offers.overcommitted().next().is_some()
            || self.idle_gpus.has_overdue()
    }

    /// Whether anything could be marked or preempted. Most clusters without quota never plan.
    fn is_contested(&self, offers: &Offers, state: &State) -> bool {
        let view = offers.view();
        let bands = || view.first_claims().map(|(_, _, claim, _)| claim.terms.band);
        !offers.published().targets.guaranteed.is_empty()
            || state.owned_nodes().next().is_some()
            || self.marks.has_owners()
            || self.is_under_way(offers, state)
            || bands()
                .max()
                .is_some_and(|top| state.runs_below(top) || bands().any(|it| it < top))
    }

    /// Decides a round. `is_due` says that it is the periodic one, on whose turn fair share depends.
    pub(crate) fn schedule(
        &self,
        (offers, state, now): (&Offers, &State, Now),
        (dirty, limits, caps): (&Dirty, Limits, &Budget<'_>),
        is_due: bool,
    ) -> Schedule {
        let is_fair_round = is_due && self.rounds.is_multiple_of(ROUND_INTERVAL);
        let is_affordable =
            self.spending.visits < MAX_VISITS && self.spending.changes < MAX_CHANGES;
        let plans = if is_fair_round && !self.lacking.is_empty() {
            Plans::Always
        } else if !(is_due || is_affordable || self.is_evicting || self.is_resuming)
            || !self.is_contested(offers, state)
        {
            Plans::Never
        } else if self.is_resuming || self.is_under_way(offers, state) {
            Plans::Always
        } else if self.is_quiet && !offers.is_plan_due {
            Plans::IfOffering
        } else if is_due {
            Plans::Always
        } else {
            Plans::IfAnyWaits
        };
        let over_limit = self.over_limit.iter().filter(|(role, since)| {
            state
                .role(role)
                .is_some_and(|it| since.after(it.quota.limit_delay) <= now.at)
        });
        let input = Input {
            state,
            offers,
            preemption: self,
            caps,
            now: now.at,
            plans,
            is_fair_round,
            over_limit: over_limit.map(|(role, _)| role.clone()).collect(),
            lapses: RefCell::new(None),
        };
        schedule(offers.view(), (dirty, limits), caps, &input)
    }

    /// Prepares a round. The periodic one reads the tickets that have ended.
    pub(crate) fn prepare(
        &mut self,
        offers: &mut Offers,
        (state, now): (&State, Now),
        is_due: bool,
        interval: Span,
    ) {
        let interval = now.monotonic.0 / interval.0.max(1);
        if self.spending.interval != interval {
            self.spending = Spending {
                interval,
                ..Spending::default()
            };
        }
        if is_due {
            self.begin_round(offers, state, now);
            self.note_limits(state, now);
            self.note_lacking(offers, state);
        }
    }

    /// Records a round's result, and returns the commands that bring the tickets in line with it.
    pub(crate) fn conclude(
        &mut self,
        schedule: Schedule,
        (offers, state, now): (&mut Offers, &State, Timestamp),
        is_due: bool,
    ) -> Vec<Command> {
        if is_due {
            self.has_tried_fair_share =
                self.lacking.is_empty() || self.rounds.is_multiple_of(ROUND_INTERVAL);
        }
        let Some(wanted) = schedule.tickets else {
            offers.is_plan_due =
                (offers.is_plan_due || !self.is_quiet) && self.is_contested(offers, state);
            return Vec::new();
        };
        (offers.is_plan_due, self.is_quiet) = (false, schedule.is_quiet);
        let runs: usize = state.frameworks().map(|it| state.run_count(it.id)).sum();
        self.spending.visits += runs + offers.view().agents().size_hint().0;
        self.marks.update(
            schedule.marks,
            schedule.covered,
            (state, &offers.published().targets),
        );
        let commands = compare::commands(
            state,
            (wanted, &schedule.displaced),
            (now, offers.published().revision),
        );
        self.spending.changes += usize::from(!commands.is_empty());
        commands
    }

    /// Finds the roles that may preempt for a task within their target.
    fn note_lacking(&mut self, offers: &Offers, state: &State) {
        let targets = &offers.published().targets;
        let lacking = offers
            .view()
            .first_claims()
            .filter(|(framework, id, claim, _)| {
                let reason = offers.reasons().get(*framework, id);
                state
                    .role(&claim.role)
                    .is_some_and(|it| it.quota.reclaim == ReclaimPolicy::Fair)
                    && !self.omits_fair_share
                    && reason.is_some_and(|it| wants_room(it.reason))
                    && targets.is_due(&claim.role, &Charge::of_shape(&claim.shape))
            });
        self.lacking = lacking.map(|(_, _, claim, _)| claim.role.clone()).collect();
    }
}
