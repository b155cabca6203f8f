//! The rules for victims: which units a claim may preempt, and how much their roles may lose.
//!
//! A victim is judged in its own role and in each ancestor that does not contain the claimant.

use std::collections::BTreeMap;

use mete_model::quota::Cause;

use super::entitlement::{Contest, Stake};
use super::judge::{Judge, Loss, Refusal};
use super::planner::Ownership;
use super::problem::Cluster;
use super::trial::Trial;

/// By role and kind: how far the role falls below its guarantee.
type Falls = BTreeMap<(usize, usize), u64>;

impl Judge<'_> {
    /// A role and its ancestors, up to where they meet the claimant's path.
    fn branch(&self, role: usize) -> impl Iterator<Item = usize> {
        self.planner
            .up(role)
            .take_while(|role| !self.is_on_path(*role))
    }

    /// Whether a role and its branch are above their guarantees in a kind.
    fn borrows(&self, role: usize, kind: usize) -> bool {
        let mut branch = self.branch(role);
        branch.all(|role| self.committed(role, kind) > self.guarantee.at(role, kind))
    }

    /// Whether a role has anything that the rule may take.
    pub(super) fn gives(&self, role: usize, Contest { rule, scope, .. }: &Contest) -> bool {
        let gives = |kind: usize| !self.counts(*rule, kind) || self.borrows(role, kind);
        (*rule == Cause::R0 || self.meets[role] > *scope) && (0..self.shape.len()).any(gives)
    }

    /// The kinds with a stake of which a unit holds something.
    fn held<'s>(
        &'s self,
        (contest, stake): (&'s Contest, Stake),
        holds: impl Fn(usize) -> bool + Clone + 's,
    ) -> impl Iterator<Item = usize> + Clone + 's {
        (0..self.kinds.len()).filter(move |kind| contest.stakes[*kind] == stake && holds(*kind))
    }

    /// How firmly a role holds a unit, in the kinds that are short.
    pub(super) fn ownership(&self, unit: usize, contest: &Contest) -> Ownership {
        let holds = |kind: usize| self.managed[kind] && self.amount(unit, kind) > 0;
        let ownership = |kind: usize| self.planner.ownership(unit, &self.kinds[kind]);
        let owned = self
            .held((contest, Stake::Owned), holds)
            .map(ownership)
            .min();
        let unowned = self.held((contest, Stake::Unowned), holds).map(ownership);
        unowned.chain(owned).max().unwrap_or_default()
    }

    /// Whether the rule may touch a unit at all.
    pub(super) fn is_open(&self, place: usize, contest: &Contest) -> bool {
        let (unit, rule) = (self.planner.unit(place), contest.rule);
        if unit.leaving || !self.is_borrowed(place, contest) {
            return false;
        }
        if rule == Cause::R0 {
            return unit.band < self.claim.band;
        }
        // What a higher band took, fairness does not take back.
        let Cluster {
            settling, apart, ..
        } = self.planner.cluster();
        let is_spared = || {
            unit.band > self.claim.band
                || settling.contains(&place)
                || apart.contains(&(self.claim.role, unit.role))
        };
        if rule.is_fair() && is_spared() || self.meets[unit.role] <= contest.scope {
            return false;
        }
        let may_be_owned = rule == Cause::R1L && !unit.no_reclaim;
        may_be_owned || self.ownership(place, contest) != Ownership::Owned
    }

    /// Whether a unit's role borrows what the contest requires; see [`Stake`].
    fn is_borrowed(&self, unit: usize, contest: &Contest) -> bool {
        let held = |stake| self.held((contest, stake), |kind| self.amount(unit, kind) > 0);
        let borrows = |kind| self.borrows(self.planner.unit(unit).role, kind);
        let mut owned = held(Stake::Owned).peekable();
        held(Stake::Unowned).all(borrows)
            && match owned.peek() {
                Some(_) => owned.any(borrows),
                None => held(Stake::Lead).all(borrows),
            }
    }

    /// Where a trial takes roles below their guarantees in kinds that protect its victims, and the
    /// first `strict_owner` that this hits.
    pub(super) fn falls(&self, trial: &Trial) -> (Falls, Option<(usize, usize)>) {
        let reserved = self.reserved_after(trial);
        let lost = |role: usize, kind: usize| {
            let left = self.committed_after((trial, &reserved), role, kind);
            self.guarantee.at(role, kind).saturating_sub(left)
        };
        let (mut falls, mut strict) = (Falls::new(), None);
        for (role, holds) in trial.classes() {
            let held = |stake| self.held((&trial.contest, stake), |kind| holds[kind]);
            let owned = held(Stake::Owned);
            let is_whole = |kind: usize| self.branch(role).all(|role| lost(role, kind) == 0);
            let (has_owned, is_excused) =
                (owned.clone().next().is_some(), owned.clone().any(is_whole));
            let owned = owned.filter(|kind| !is_excused && self.borrows(role, *kind));
            let leads = held(Stake::Lead).filter(|_| !has_owned);
            for kind in held(Stake::Unowned).chain(owned).chain(leads) {
                let mut insists = None;
                for role in self.branch(role) {
                    let is_strict = self.planner.cluster().roles[role].strict_owner;
                    insists = insists.or(is_strict.then_some((role, kind)));
                    if lost(role, kind) > 0 {
                        falls.insert((role, kind), lost(role, kind));
                        strict = strict.or(insists);
                    }
                }
            }
        }
        (falls, strict)
    }

    /// Whether the victims' roles may lose what a trial takes. More victims never cure a refusal.
    pub(super) fn may_be_taken(&self, trial: &Trial) -> Result<(), Refusal> {
        let Contest { rule, stakes, .. } = &trial.contest;
        let (falls, strict) = self.falls(trial);
        for (&(role, kind), &lost) in &falls {
            let may_fall =
                *rule == Cause::R0 || *rule == Cause::R1L && stakes[kind] == Stake::Owned;
            if !may_fall || !self.is_indivisible(trial, (role, kind), lost) {
                return Err(Refusal::Owner);
            }
        }
        if rule.is_fair() && !self.keeps_pace(trial) {
            return Err(Refusal::Pace);
        }
        if falls.is_empty() || !trial.is_net {
            return Ok(());
        }
        let total = self.total_loss(falls);
        let is_bounded = !(*rule == Cause::R1L && self.claim.insists);
        let mut kinds = (0..self.kinds.len()).filter(|_| is_bounded);
        let high = kinds.find(|kind| total[*kind] > self.worth(trial, *kind));
        match strict.map(|(_, kind)| kind).or(high) {
            Some(kind) => Err(Refusal::Indivisible(Loss {
                kind,
                loss: total[kind],
                gain: self.worth(trial, kind),
                strict: strict.map(|(role, _)| role),
            })),
            None => Ok(()),
        }
    }

    /// By kind, what owners lose together. What a parent loses with its children counts once.
    fn total_loss(&self, own: Falls) -> Vec<u64> {
        let mut total = vec![0_u64; self.kinds.len()];
        // What the role loses itself, and what its children do. They stand behind their parents.
        let mut open: BTreeMap<_, _> = own.into_iter().map(|(at, own)| (at, (own, 0))).collect();
        while let Some(((role, kind), (own, below))) = open.pop_last() {
            let sum = match self.branch(role).nth(1) {
                Some(parent) => &mut open.entry((parent, kind)).or_default().1,
                None => &mut total[kind],
            };
            *sum = sum.saturating_add(own.max(below));
        }
        total
    }

    /// The gain that offsets the victims' lost guarantee. Under the band rule only guaranteed
    /// capacity counts, since the victims would reclaim the rest at once.
    fn worth(&self, trial: &Trial, kind: usize) -> u64 {
        // A gang counts whole from its first member on: fewer are no plan.
        let gain = self.want(kind, trial.placed.max(self.claim.least()));
        if trial.contest.rule != Cause::R0 {
            return gain;
        }
        let role = self.claim.role;
        let (used, owned) = (self.used.at(role, kind), self.guarantee.at(role, kind));
        let removed = trial.removed.get(&role).map_or(0, |removed| removed[kind]);
        let after = used.saturating_add(gain).saturating_sub(removed);
        after.min(owned).saturating_sub(used.min(owned))
    }

    /// Whether no more is taken than the pace permits. After a rest that is one task or one
    /// gang at least, however large.
    fn keeps_pace(&self, trial: &Trial) -> bool {
        let cluster = self.planner.cluster();
        let Some(pace) = &cluster.pace else {
            return true;
        };
        let first = self.claim.least().max(trial.begun.saturating_add(1));
        if pace.is_rested && trial.placed <= first {
            return true;
        }
        let at_top = |role: &usize| cluster.roles[*role].parent.is_none();
        self.judged(&trial.contest).all(|kind| {
            let removed = trial.removed.iter().filter(|(role, _)| at_top(role));
            let taken = removed.map(|(_, removed)| removed[kind]);
            taken.fold(0, u64::saturating_add) <= pace.left.get(&self.kinds[kind])
        })
    }

    /// Whether a role falls below its guarantee only because a victim cannot be split: without its
    /// largest victim the role would still borrow. For a band this must hold of each victim, or the
    /// role would reclaim that one at once.
    fn is_indivisible(&self, trial: &Trial, (role, kind): (usize, usize), lost: u64) -> bool {
        let is_below = |unit: &usize| {
            let mut above = self.planner.up(self.planner.unit(*unit).role);
            above.any(|above| above == role)
        };
        let picks = trial.picks.iter().filter(|pick| pick.iter().any(is_below));
        let amounts = picks.map(|pick| {
            let amounts = pick.iter().map(|unit| self.amount(*unit, kind));
            amounts.fold(0, u64::saturating_add)
        });
        let mut amounts = amounts.filter(|amount| *amount > 0);
        if trial.contest.rule == Cause::R0 {
            amounts.all(|amount| amount > lost)
        } else {
            amounts.any(|amount| amount > lost)
        }
    }
}
