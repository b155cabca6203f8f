//! Credit and rate limits for fair-share preemption and moves.
//!
//! Fair share is not a promise and many tasks end by themselves, so it is damped. A role must stay
//! below its target for several rounds first, and any minute preempts at most 2% of the cluster, or
//! what one task or gang needs.

use std::collections::{BTreeMap, BTreeSet};

use mete_allocator::schedule::{Credit, Pace, share};
use mete_allocator::{Bound, Targets, View};
use mete_model::quota::{Cause, Charge, Kind};
use mete_model::{RolePath, Span, Timestamp};
use mete_state::{ClaimRecord, Run, State, Ticket};

/// Rounds for which a role must have been below its target.
const SETTLE_ROUNDS: u64 = 3;

/// Fair share is planned only every fifth round, because it examines the whole cluster. Guarantees
/// are planned in every round.
pub(super) const ROUND_INTERVAL: u64 = 5;

/// The sliding window of the fair-share budget, counted from each ticket's end.
pub(super) const WINDOW: Span = Span::minutes(1);

/// The sliding window of the move budget.
pub(super) const MOVE_WINDOW: Span = Span::minutes(60);

/// Each budget is the cluster's capacity divided by this.
const BUDGET_DIVISOR: u64 = 50;

/// A borrower's finished task takes so many times its cost off the credit. No credit builds up while
/// a tenth of the shortfall keeps becoming free by itself, because waiting is then cheaper.
const TURNOVER_FACTOR: u128 = 10;

/// Roles that wait below their targets. Each earns its shortfall as credit, with which it pays for the
/// work that it destroys.
#[derive(Clone, Debug, Default)]
pub(super) struct BelowTarget {
    /// The first round of each role's unbroken streak, and its credit at `updated`.
    roles: BTreeMap<RolePath, (u64, Credit)>,
    updated: Timestamp,
    /// By kind: the cost of the tasks that roles above their targets have finished since then.
    finished: BTreeMap<Kind, u128>,
    is_left_out: bool,
}

impl BelowTarget {
    /// Records the roles that are below their targets in this round. The others lose their credit.
    pub(super) fn note(
        &mut self,
        roles: BTreeSet<&RolePath>,
        targets: &Targets,
        (round, now): (u64, Timestamp),
    ) {
        let before = std::mem::take(&mut self.roles);
        let elapsed = now.since(std::mem::replace(&mut self.updated, now));
        let finished = std::mem::take(&mut self.finished);
        for role in roles.into_iter().filter(|_| !self.is_left_out) {
            let (since, Credit { balance, rate }) = before
                .get(role)
                .copied()
                .unwrap_or((round, Credit::default()));
            let shortfall = targets.of_work(role).map_or_else(Charge::default, |it| {
                let mut shortfall = it.target.clone();
                shortfall.subtract(&it.held);
                shortfall
            });
            let relief = shortfall
                .iter()
                .filter_map(|(kind, _)| finished.get(kind))
                .max();
            let balance = balance
                .saturating_add(rate.saturating_mul(elapsed.0.into()))
                .saturating_sub(relief.map_or(0, |it| it.saturating_mul(TURNOVER_FACTOR)));
            let rate = share(&shortfall, &targets.capacity);
            self.roles
                .insert(role.clone(), (since, Credit { balance, rate }));
        }
    }

    /// Counts a run that has ended without preemption against the waiting roles' credit.
    pub(super) fn note_finished(&mut self, run: &Run, targets: &Targets) {
        let Some(((role, started), ended)) =
            targets.of_work(&run.role).zip(run.started).zip(run.ended)
        else {
            return;
        };
        let task = Charge::of(&run.resources);
        let cost = share(&task, &targets.capacity).saturating_mul(ended.since(started).0.into());
        for (kind, _) in task
            .iter()
            .filter(|(kind, _)| role.held.get(kind) > role.target.get(kind))
        {
            let sum = self.finished.entry(kind.clone()).or_default();
            *sum = sum.saturating_add(cost);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.roles.is_empty()
    }

    pub(super) fn credits(&self) -> impl Iterator<Item = (&RolePath, Credit)> {
        self.roles.iter().map(|(role, (_, credit))| (role, *credit))
    }

    pub(super) fn spend(&mut self, spent: Vec<(RolePath, u128)>) {
        for (role, price) in spent {
            if let Some((_, credit)) = self.roles.get_mut(&role) {
                credit.balance = credit.balance.saturating_sub(price);
            }
        }
    }

    /// Disables fair-share preemption.
    pub(super) fn leave_out(&mut self) {
        *self = Self {
            is_left_out: true,
            ..Self::default()
        };
    }

    pub(super) fn has_settled(&self, round: u64) -> bool {
        self.roles.keys().any(|role| self.is_settled(role, round))
    }

    pub(super) fn has_unsettled(&self, round: u64) -> bool {
        self.roles.keys().any(|role| !self.is_settled(role, round))
    }

    /// Whether the role has been below its target for long enough.
    pub(super) fn is_settled(&self, role: &RolePath, round: u64) -> bool {
        let since = self.roles.get(role);
        since.is_some_and(|(since, _)| round.saturating_sub(*since) >= SETTLE_ROUNDS)
    }
}

/// The remaining fair-share budget.
pub(super) fn pace(state: &State, capacity: &Charge, now: Timestamp) -> Pace {
    left(state, capacity, (now, WINDOW), Cause::is_fair)
}

/// The remaining move budget.
pub(super) fn moves(state: &State, capacity: &Charge, now: Timestamp) -> Pace {
    left(state, capacity, (now, MOVE_WINDOW), |cause| {
        cause == Cause::Move
    })
}

/// The budget less the open and recent tickets whose cause `counts`.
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
        let part = amount.checked_div(BUDGET_DIVISOR).unwrap_or(0);
        (kind.clone(), part.saturating_sub(taken.get(kind)))
    });
    Pace {
        left: left.collect(),
        is_rested: taken.is_zero(),
    }
}

/// What a ticket has freed, plus what its remaining victims hold.
fn taken_by(ticket: &Ticket, state: &State) -> Charge {
    let mut taken = Charge::default();
    for placement in ticket.places.iter().filter(|_| ticket.reclaimed() > 0) {
        taken.add(&Charge::of(&placement.freed));
    }
    let live = state
        .notified_by(ticket)
        .filter_map(|it| state.run(it.framework, &it.run));
    live.for_each(|run| taken.add(&Charge::of(&run.resources)));
    taken
}

/// The bound to report for a claim that is within its role's target and waits only because other
/// roles exceed their share. The allocator reports this itself for kinds with a guarantee or limit.
pub(super) fn fair_wait(
    record: &ClaimRecord,
    together: u32,
    (targets, view, free): (&Targets, &View, &Charge),
) -> Option<Bound> {
    let claim = &record.claim;
    let (task, tasks) = (Charge::of_shape(&claim.shape), u64::from(together.max(1)));
    let wanted = || {
        task.iter()
            .map(move |(kind, amount)| (kind, amount.saturating_mul(tasks)))
    };
    let (kind, want) = wanted().find(|(kind, want)| free.get(kind) < *want)?;
    let role = targets.of_work(&claim.role)?;
    // The targets are cached, so the usage in them may predate the role's latest offers.
    let held = view.held(&claim.role);
    let is_due =
        wanted().all(|(kind, want)| held.get(kind).saturating_add(want) <= role.target.get(kind));
    let mut others = targets.roles.keys().filter(|it| {
        **it != claim.role && (!claim.role.is_within(it) || targets.own_work.contains_key(*it))
    });
    let is_contested =
        is_due && others.any(|it| targets.of_work(it).is_some_and(|it| it.held.get(kind) > 0));
    is_contested.then(|| Bound {
        role: claim.role.clone(),
        kind: kind.clone(),
        held: held.get(kind),
        want,
        most: role.owned.get(kind),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streak_starts_at_first_round() {
        let role = RolePath::new("a").expect("a role");
        let mut lacking = BelowTarget::default();
        for round in [1, 2, 3] {
            assert!(!lacking.is_settled(&role, round), "round {round}");
            lacking.note(
                BTreeSet::from([&role]),
                &Targets::default(),
                (round, Timestamp(0)),
            );
        }
        assert!(lacking.is_settled(&role, 4));

        lacking.note(BTreeSet::new(), &Targets::default(), (5, Timestamp(0)));
        lacking.note(
            BTreeSet::from([&role]),
            &Targets::default(),
            (6, Timestamp(0)),
        );

        assert!(!lacking.is_settled(&role, 8));
        assert!(lacking.is_settled(&role, 9));
    }
}
