//! Fairness is slow on purpose: nobody is owed a fair part at once, and much ends by itself.
//!
//! A role must have lacked something for a few rounds before units of others are taken for it, and
//! within a minute only a small part of the cluster is taken, or what one task or gang needs.

use std::collections::{BTreeMap, BTreeSet};

use mete_allocator::reclaim::Pace;
use mete_allocator::{Bound, Targets, Waiting};
use mete_model::quota::{Cause, Charge};
use mete_model::{Code, RolePath, Span, Timestamp};
use mete_state::{State, Ticket};

/// Rounds for which a role must have lacked something.
const SETTLE: u64 = 3;

/// A fair part is looked for in every fifth round only: that is a look at the whole cluster. What
/// is owed is looked for in each round.
const EVERY: u64 = 5;

/// For the same claim it is looked for again after so many rounds.
const AGAIN: u64 = 30;

/// What was taken counts for so long after its ticket was over: in no time of this length more is
/// taken than the pace permits.
const WINDOW: Span = Span::minutes(1);

/// The same for what is moved to make room.
const BUDGET: Span = Span::minutes(60);

/// A claim that needs others to move has waited for so long.
pub(super) const PATIENCE: Span = Span::minutes(1);

/// The part of the cluster that may be taken within [`WINDOW`], or moved within [`BUDGET`]: one
/// fiftieth.
const PART: u64 = 50;

/// Roles that wait below their targets, and since which round.
#[derive(Debug, Default)]
pub(super) struct Lacking {
    since: BTreeMap<RolePath, u64>,
    is_left_out: bool,
}

impl Lacking {
    /// Notes which roles lack something in a round; each of them counts from the first of the
    /// rounds that it has been so without a break.
    pub(super) fn note(&mut self, roles: BTreeSet<RolePath>, round: u64) {
        if self.is_left_out {
            return;
        }
        let before = std::mem::take(&mut self.since);
        let since = |role: &RolePath| before.get(role).copied().unwrap_or(round);
        self.since = roles
            .into_iter()
            .map(|role| (role.clone(), since(&role)))
            .collect();
    }

    /// From now on no role gets anything back for the sake of fairness alone.
    pub(super) fn leave_out(&mut self) {
        *self = Self {
            is_left_out: true,
            ..Self::default()
        };
    }

    /// Says whether it is no mere moment.
    pub(super) fn is_settled(&self, role: &RolePath, round: u64) -> bool {
        let since = self.since.get(role);
        since.is_some_and(|since| round.saturating_sub(*since) >= SETTLE)
    }
}

/// Says whether a fair part is looked for in this round, for a claim for which that was last done
/// in another; 0 = never.
pub(super) fn is_due(looked_at: u64, round: u64) -> bool {
    let is_new = looked_at == 0 || round.saturating_sub(looked_at) >= AGAIN;
    is_new && round.is_multiple_of(EVERY)
}

/// Says whether so much could be taken now at all.
pub(super) fn is_within(pace: &Pace, task: &Charge) -> bool {
    let fits = |(kind, amount): (&_, u64)| amount <= pace.left.get(kind);
    pace.is_rested || task.iter().all(fits)
}

/// What may be taken now for the sake of fairness alone, in a cluster of this capacity.
pub(super) fn pace(state: &State, capacity: &Charge, now: Timestamp) -> Pace {
    left(state, capacity, (now, WINDOW), Cause::is_fair)
}

/// What may be moved now to make room.
pub(super) fn moves(state: &State, capacity: &Charge, now: Timestamp) -> Pace {
    left(state, capacity, (now, BUDGET), |cause| cause == Cause::Move)
}

/// What is left of [`PART`] within a time, after all that was taken for such causes.
fn left(
    state: &State,
    capacity: &Charge,
    (now, window): (Timestamp, Span),
    counts: fn(Cause) -> bool,
) -> Pace {
    let is_recent = |ticket: &&Ticket| ticket.ended.unwrap_or_default().after(window) > now;
    let recent = state.closed_tickets().rev().take_while(is_recent);
    let mut taken = Charge::default();
    for ticket in state.open_tickets().chain(recent) {
        if counts(ticket.cause) {
            taken.add(&taken_by(ticket, state));
        }
    }
    let left = capacity.iter().map(|(kind, amount)| {
        let part = amount.checked_div(PART).unwrap_or(0);
        (kind.clone(), part.saturating_sub(taken.get(kind)))
    });
    Pace {
        left: left.collect(),
        is_rested: taken.is_zero(),
    }
}

/// What a ticket has taken back, and what it still may.
fn taken_by(ticket: &Ticket, state: &State) -> Charge {
    let mut taken = Charge::default();
    for place in &ticket.places {
        taken.add(&Charge::of(&place.freed));
        let live = place.live();
        let live = live.filter_map(|victim| state.run(victim.framework, &victim.run));
        live.for_each(|run| taken.add(&Charge::of(&run.resources)));
    }
    taken
}

/// Why a claim waits that is within its role's target while there is too little for it: not for
/// want of capacity, but because others have more than their part. The allocator says so itself
/// where somebody has a guarantee or a limit.
pub(super) fn fair_wait(
    waiting: &Waiting,
    state: &State,
    (targets, free): (&Targets, &Charge),
) -> Option<Bound> {
    if !matches!(waiting.reason, Code::NoCapacity | Code::NoShape) {
        return None;
    }
    let record = state.claim(waiting.framework, &waiting.claim)?;
    let claim = &record.claim;
    let tasks = u64::from(state.start_together(record).max(1));
    let task = Charge::of_shape(&claim.shape);
    let wanted = task
        .iter()
        .map(|(kind, amount)| (kind.clone(), amount.saturating_mul(tasks)));
    let wanted: Charge = wanted.collect();
    let (kind, want) = wanted
        .iter()
        .find(|(kind, want)| free.get(kind) < *want)
        .filter(|_| targets.is_due(&claim.role, &wanted))?;
    let role = targets.of_work(&claim.role)?;
    Some(Bound {
        role: claim.role.clone(),
        kind: kind.clone(),
        held: role.held.get(kind),
        want,
        most: role.owned.get(kind),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_counts_from_the_first_of_the_rounds_without_a_break() {
        let role = RolePath::new("a").expect("a role");
        let mut lacking = Lacking::default();
        for round in [1, 2, 3] {
            assert!(!lacking.is_settled(&role, round), "round {round}");
            lacking.note(BTreeSet::from([role.clone()]), round);
        }
        assert!(lacking.is_settled(&role, 4));

        lacking.note(BTreeSet::new(), 5);
        lacking.note(BTreeSet::from([role.clone()]), 6);

        assert!(!lacking.is_settled(&role, 8));
        assert!(lacking.is_settled(&role, 9));
    }
}
