//! The order of planning: idle GPUs, owners, bands, fair share, moves. Each pass takes the claims
//! in queue order, and each claim uses what earlier victims leave over before it takes a new one.

use std::collections::{BTreeMap, BTreeSet};

use mete_allocator::reclaim::{IDLE_GPUS, NoPlan, Rules};
use mete_model::fraction::Fraction;
use mete_model::quota::{Cause, Charge};
use mete_model::{RolePath, Span};

use super::candidates::{Candidate, Class};
use super::displacement::Displaced;
use super::fair_share::{MOVE_AFTER, is_within, moves};
use super::planning::{Planned, Planning};
use super::verdicts::{Outcome, Verdict};
use super::{domains, super_gangs};

/// Searches in one round, for each class that it may plan.
const SEARCHES_PER_CLASS: usize = 4;

/// The guarantees that an owner invokes. Children divide a parent's guarantee by weight before any
/// of them takes more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OwnerReach {
    Own,
    Inherited,
    All,
}

impl OwnerReach {
    /// Whether another role lies outside all the guarantees that a role invokes.
    pub(super) fn excludes(self, role: &RolePath, other: &RolePath) -> bool {
        match self {
            Self::Own => other != role,
            Self::Inherited | Self::All => other
                .with_ancestors()
                .all(|it| role.with_ancestors().all(|own| own != it)),
        }
    }
}

#[derive(Debug)]
pub(super) struct Passes<'a> {
    pub(super) planning: Planning<'a>,
    pub(super) verdicts: BTreeMap<Class, Verdict>,
    /// The candidates that still wait.
    waiting: Vec<Candidate<'a>>,
    searches_left: usize,
    /// The time until some role's credit pays for a victim.
    credit_wait: Span,
}

impl<'a> Passes<'a> {
    pub(super) fn new(
        planning: Planning<'a>,
        verdicts: BTreeMap<Class, Verdict>,
        max_classes: usize,
    ) -> Self {
        Self {
            planning,
            verdicts,
            waiting: Vec::new(),
            searches_left: max_classes * SEARCHES_PER_CLASS,
            credit_wait: Span(u64::MAX),
        }
    }

    pub(super) fn run(&mut self, candidates: Vec<Candidate<'a>>, is_fair_round: bool) {
        let preemption = self.planning.sources.preemption;
        for mut queue in super_gangs::apart(candidates, preemption.rounds) {
            for candidate in &queue {
                self.verdict(candidate).keep(false, false, !is_fair_round);
            }
            // A super-gang is planned whole.
            self.searches_left += queue.iter().filter(|it| it.is_set).count() * SEARCHES_PER_CLASS;
            self.take_idle_gpus(&mut queue);
            self.serve_guarantees(&mut queue);
            self.displace(&mut queue, Displaced::Borrowed(OwnerReach::Own));
            self.displace(&mut queue, Displaced::Borrowed(OwnerReach::All));
            self.displace(&mut queue, Displaced::Yielding);
            self.defer_new_owners(&mut queue);
            self.serve_bands(&mut queue);
            self.displace(&mut queue, Displaced::LowerBands);
            if is_fair_round {
                let is_settled = |it: &&mut Candidate<'_>| {
                    preemption
                        .lacking
                        .is_settled(&it.record.claim.role, preemption.rounds)
                };
                self.serve_fair_share(queue.iter_mut().filter(is_settled).collect());
                self.make_moves(&mut queue);
            }
            self.waiting.extend(queue);
        }
    }

    /// How long no fair-share round would open a ticket; `None` if any round might. This spoils the
    /// working copy.
    pub(super) fn fair_share_wait(&mut self, is_fair_round: bool) -> Option<Span> {
        let (sources, mut queue) = (self.planning.sources, std::mem::take(&mut self.waiting));
        if sources
            .preemption
            .lacking
            .has_unsettled(sources.preemption.rounds)
        {
            self.credit_wait = Span::ZERO;
        } else if !is_fair_round {
            self.serve_fair_share(queue.iter_mut().collect());
            self.make_moves(&mut queue);
        }
        let varies =
            |it: &Candidate<'_>| it.is_set || domains::take_turns(sources.offers.view(), it.record);
        let is_repeated = self.searches_left > 0 && !queue.iter().any(varies);
        is_repeated.then(|| {
            if self.planning.commands().is_empty() {
                self.credit_wait
            } else {
                Span::ZERO
            }
        })
    }

    fn verdict(&mut self, candidate: &Candidate<'_>) -> &mut Verdict {
        self.verdicts.entry(candidate.class).or_default()
    }

    /// Books plans for a candidate until it is served. Returns the obstacle otherwise.
    fn serve(
        &mut self,
        candidate: &mut Candidate<'a>,
        (outcome, fallback): (fn(&mut Verdict) -> &mut Outcome, Option<Cause>),
        search: impl Fn(&Planning<'a>, &Candidate<'a>) -> Option<Result<Planned, NoPlan>>,
    ) -> Option<NoPlan> {
        while candidate.tasks() > 0 && self.searches_left > 0 {
            let Some(found) = search(&self.planning, candidate) else {
                return Some(NoPlan::NotEntitled);
            };
            self.searches_left -= 1;
            match found {
                Ok(planned) => {
                    let ending = self.planning.book(candidate, planned, fallback);
                    outcome(self.verdict(candidate))
                        .ending
                        .extend(ending.iter().map(|it| it.claim.id.clone()));
                }
                Err(why) => {
                    outcome(self.verdict(candidate)).obstacle = Some(why.clone());
                    return Some(why);
                }
            }
        }
        None
    }

    /// Owners choose first. A claim that needs no idle victim is left to the other rules.
    fn take_idle_gpus(&mut self, queue: &mut [Candidate<'a>]) {
        let mut queue: Vec<_> = queue.iter_mut().filter(|it| it.takes_idle).collect();
        queue.sort_by_key(|it| !it.is_owned);
        let mut failed = BTreeSet::new();
        for candidate in queue {
            while candidate.tasks() > 0 && !failed.contains(&candidate.class) {
                match self
                    .planning
                    .search(candidate, |planner, it| planner.plan_by(it, &[IDLE_GPUS]))
                {
                    Ok(planned) if planned.1.rule.is_some() => {
                        _ = self.planning.book(candidate, planned, None)
                    }
                    Ok(_) | Err(_) => _ = failed.insert(candidate.class),
                }
            }
        }
    }

    pub(super) fn serve_guarantees(&mut self, queue: &mut [Candidate<'a>]) {
        for reach in [OwnerReach::Own, OwnerReach::Inherited, OwnerReach::All] {
            self.serve_owners(queue.iter_mut(), reach);
        }
        self.serve_jointly(queue);
    }

    fn serve_owners<'c>(
        &mut self,
        queue: impl Iterator<Item = &'c mut Candidate<'a>>,
        reach: OwnerReach,
    ) where
        'a: 'c,
    {
        let mut failed = BTreeSet::new();
        for candidate in queue.filter(|it| it.is_owned) {
            let search = |planning: &Planning<'a>, it: &Candidate<'a>| {
                search_owned(planning, it, reach, &Charge::default())
            };
            if !failed.contains(&candidate.class)
                && self
                    .serve(candidate, (|it| &mut it.as_owner, Some(Cause::R1)), search)
                    .is_some()
            {
                failed.insert(candidate.class);
            }
        }
    }

    /// Takes an indivisible victim for which a role's different claims gain enough together.
    fn serve_jointly(&mut self, queue: &mut [Candidate<'a>]) {
        let mut tried = BTreeSet::new();
        for first in 0..queue.len() {
            let role = &queue[first].record.claim.role;
            let is_blocked = matches!(
                self.verdict(&queue[first]).as_owner.obstacle,
                Some(NoPlan::Indivisible(_))
            );
            if !is_blocked || queue[first].tasks() == 0 || !tried.insert(role) {
                continue;
            }
            let mut own: Vec<_> = queue[first..]
                .iter_mut()
                .filter(|it| it.is_owned && it.record.claim.role == *role)
                .collect();
            let (mut copy, mut demand): (Vec<Candidate<'a>>, _) = (
                own.iter().map(|it| (**it).clone()).collect(),
                Charge::default(),
            );
            for other in &copy[1..] {
                let (task, tasks) = (
                    Charge::of_shape(&other.record.claim.shape),
                    u64::from(other.tasks()),
                );
                demand.add(
                    &task
                        .iter()
                        .map(|(kind, it)| (kind.clone(), it.saturating_mul(tasks)))
                        .collect(),
                );
            }
            let mut reaches = [OwnerReach::Own, OwnerReach::All]
                .into_iter()
                .filter(|_| !demand.is_zero());
            let Some(planned) =
                reaches.find_map(|it| search_owned(&self.planning, &copy[0], it, &demand)?.ok())
            else {
                continue;
            };
            let (mut debt, start) = (
                planned.1.debt.clone(),
                self.planning.schedule.bookings().len(),
            );
            self.planning.book(&mut copy[0], planned, Some(Cause::R1));
            let (others, verdicts) = (
                self.planning.schedule.bookings().len(),
                std::mem::take(&mut self.verdicts),
            );
            self.serve_owners(copy.iter_mut(), OwnerReach::Own);
            self.serve_owners(copy.iter_mut(), OwnerReach::All);
            self.verdicts = verdicts;
            self.planning.schedule.bookings()[others..]
                .iter()
                .for_each(|it| debt.subtract(&it.charge()));
            if debt.is_zero() {
                own.iter_mut().zip(copy).for_each(|(old, new)| **old = new);
            } else {
                self.planning.withdraw(start);
            }
        }
    }

    /// Plans blocked claims again without the tickets and offers whose tasks they would preempt: as
    /// owners with some reach, or else by band. Tickets that no longer fit shrink or are cancelled.
    fn displace(&mut self, queue: &mut [Candidate<'a>], displaced: Displaced) {
        let (reach, mut failed) = (displaced.reach(), BTreeSet::new());
        let mut lent = None;
        for candidate in queue.iter_mut().filter(|it| it.tasks() > 0 && !it.is_set) {
            let is_blocked = reach.is_none() || self.verdict(candidate).as_owner.obstacle.is_some();
            if !is_blocked || self.searches_left == 0 || failed.contains(&candidate.class) {
                continue;
            }
            let mut offers = Vec::new();
            if let Displaced::Borrowed(reach) = displaced {
                let all: &Vec<_> = lent.get_or_insert_with(|| self.planning.lent_offers());
                offers.extend(
                    all.iter()
                        .copied()
                        .filter(|it| reach.excludes(&candidate.record.claim.role, it.0)),
                );
            }
            for (_, agent, resources) in &offers {
                self.planning
                    .schedule
                    .change_idle(*agent, |idle| idle.add(resources));
            }
            let suspended = self.planning.suspend(candidate, displaced);
            let verdict = std::mem::take(self.verdict(candidate));
            if !(suspended.is_empty() && offers.is_empty()) {
                let (claims, first) = (
                    candidate.claims.clone(),
                    self.planning.schedule.bookings().len(),
                );
                self.serve_owners(
                    [&mut *candidate].into_iter(),
                    reach.unwrap_or(OwnerReach::Own),
                );
                if reach.is_none() {
                    self.serve_bands(std::slice::from_mut(candidate));
                }
                let owner = reach.and(Some(&candidate.record.claim.role));
                if !self.planning.resume(suspended, first, owner) {
                    candidate.claims = claims;
                }
            }
            *self.verdict(candidate) = verdict;
            for (_, agent, resources) in offers {
                self.planning
                    .schedule
                    .change_idle(agent, |idle| idle.saturating_subtract(resources));
            }
            failed.extend((candidate.tasks() > 0).then_some(candidate.class));
        }
    }

    /// Leaves to the next round the claims that this plan's victims take below a guarantee. A ticket
    /// for their band could have a later deadline than they get as owners.
    fn defer_new_owners(&self, queue: &mut [Candidate<'a>]) {
        let (planning, planner) = (&self.planning, self.planning.planner());
        let losers: BTreeSet<usize> = planning
            .drafts
            .keys()
            .flat_map(|it| &planning.schedule.bookings()[*it].victims)
            .flat_map(|it| planner.up(planner.cluster().units[*it].role))
            .collect();
        for candidate in queue.iter_mut().filter(|it| it.outranks && !it.is_owned) {
            let claim = &candidate.record.claim;
            let owns = |role| {
                planner.owned_tasks(role, &Charge::of_shape(&claim.shape), &Charge::default()) > 0
            };
            if let Some(role) = planning.snapshot.roles.leaf(&claim.role) {
                candidate.outranks = !planner.up(role).any(|it| losers.contains(&it) && owns(it));
            }
        }
    }

    /// A set of a super-gang also books idle room here.
    pub(super) fn serve_bands(&mut self, queue: &mut [Candidate<'a>]) {
        let mut failed = BTreeSet::new();
        for index in 0..queue.len() {
            let candidate = &mut queue[index];
            if !(candidate.outranks || candidate.is_set) || failed.contains(&candidate.class) {
                continue;
            }
            let (class, first) = (candidate.class, self.planning.schedule.bookings().len());
            let search = |planning: &Planning<'a>, it: &Candidate<'a>| {
                Some(planning.search(it, |planner, claimant| {
                    // An owner must not wait beyond its grace, whichever rule serves it.
                    claimant.shortens_notices = it.is_owned;
                    planner.plan_by(claimant, &[Cause::R0])
                }))
            };
            let claims = candidate.claims.clone();
            let obstacle = self.serve(candidate, (|it| &mut it.by_band, Some(Cause::R0)), search);
            failed.extend(obstacle.map(|_| class));
            if self.backfires(queue, &queue[index], first) {
                self.planning.withdraw(first);
                queue[index].claims = claims;
                failed.insert(class);
            }
        }
    }

    /// Whether the bookings from `first` on end a task of their own role that is in an owner's way, and
    /// that owner would then take as many of the candidate's running tasks as they start.
    fn backfires(
        &mut self,
        queue: &[Candidate<'a>],
        candidate: &Candidate<'a>,
        first: usize,
    ) -> bool {
        let (planning, claim) = (&self.planning, &candidate.record.claim);
        let role = planning.snapshot.roles.leaf(&claim.role);
        let (new, units) = (
            &planning.schedule.bookings()[first..],
            &planning.planner().cluster().units,
        );
        if candidate.is_owned
            || !new
                .iter()
                .flat_map(|it| &it.victims)
                .any(|it| Some(units[*it].role) == role)
        {
            return false;
        }
        let (gain, task) = (
            new.iter().map(|it| it.slots.len()).sum::<usize>(),
            Charge::of_shape(&claim.shape),
        );
        let is_equal = |unit: &&usize| {
            let unit = &units[**unit];
            Some(unit.role) == role && unit.band == candidate.band && {
                let held = Charge::of(&unit.resources);
                task.iter().all(|(kind, need)| held.get(kind) == need)
            }
        };
        let blocked = queue.iter().filter(|it| {
            it.tasks() > 0
                && it.record.claim.role != claim.role
                && self
                    .verdicts
                    .get(&it.class)
                    .is_some_and(|it| it.as_owner.obstacle.is_some())
        });
        blocked
            .take(SEARCHES_PER_CLASS.min(self.searches_left))
            .any(|owner| {
                self.searches_left -= 1;
                let found = search_owned(planning, owner, OwnerReach::Own, &Charge::default());
                found
                    .and_then(Result::ok)
                    .is_some_and(|(_, plan)| plan.victims.iter().filter(is_equal).count() >= gain)
            })
    }

    /// The role that has the least of its target goes first.
    fn serve_fair_share(&mut self, mut queue: Vec<&mut Candidate<'a>>) {
        let targets = &self.planning.sources.offers.published().targets;
        queue.retain(|it| it.rules != Rules::Guarantee);
        queue.sort_by_cached_key(|it| {
            let role = targets.of_work(&it.record.claim.role)?;
            role.target
                .iter()
                .map(|(kind, target)| Fraction::new(role.held.get(kind), target))
                .min()
        });
        let mut failed = BTreeSet::new();
        for candidate in queue {
            if failed.contains(&(candidate.class, candidate.rules)) {
                continue;
            }
            let search = |planning: &Planning<'a>, it: &Candidate<'a>| {
                Some(planning.search(it, |planner, claimant| {
                    planner.plan_by(claimant, it.rules.fair_causes())
                }))
            };
            let Some(why) = self.serve(candidate, (|it| &mut it.by_fair_share, None), search)
            else {
                continue;
            };
            failed.insert((candidate.class, candidate.rules));
            if let NoPlan::NoCredit(wait) = why {
                self.credit_wait = self.credit_wait.min(Span(wait));
            } else if why == NoPlan::Later {
                self.planning.schedule.stop_fair_share();
            }
        }
    }

    /// Moves tasks to make room for one task of each long-waiting claim, within the budget.
    fn make_moves(&mut self, queue: &mut [Candidate<'a>]) {
        let sources = self.planning.sources;
        if !sources.state.roles().any(|role| role.quota.movable) {
            return;
        }
        let mut budget = moves(
            sources.state,
            &sources.offers.view().capacity(),
            sources.now,
        );
        let mut tried = BTreeSet::new();
        for candidate in queue
            .iter_mut()
            .filter(|it| it.tasks() > 0 && !it.record.claim.terms.no_reclaim)
        {
            if candidate.record.submitted.after(MOVE_AFTER) <= sources.now
                && tried.insert(candidate.class)
                && let Ok(planned) = self.planning.search(candidate, |planner, it| {
                    planner.move_for(it).ok_or(NoPlan::NotEntitled)
                })
            {
                let mut moved = Charge::default();
                for unit in &planned.1.victims {
                    moved.add(&Charge::of(&self.planning.snapshot.runs[*unit].resources));
                }
                if is_within(&budget, &moved) {
                    budget.left.subtract(&moved);
                    budget.is_rested = false;
                    self.planning.book(candidate, planned, None);
                }
            }
        }
    }
}

/// Plans for an owner; `None` if the guarantees in reach cannot cover the claim's minimum.
fn search_owned(
    planning: &Planning<'_>,
    candidate: &Candidate<'_>,
    reach: OwnerReach,
    other_demand: &Charge,
) -> Option<Result<Planned, NoPlan>> {
    let (planner, claim) = (planning.planner(), &candidate.record.claim);
    let (role, task) = (
        planning.snapshot.roles.leaf(&claim.role)?,
        Charge::of_shape(&claim.shape),
    );
    let owned = |role| planner.owned_tasks(role, &task, &Charge::default());
    let of_ancestors = planner.up(role).skip(1).map(owned).max().unwrap_or(0);
    let max = match reach {
        OwnerReach::Own => owned(role),
        OwnerReach::Inherited => {
            let targets = planning
                .sources
                .offers
                .published()
                .targets
                .of_work(&claim.role)?;
            Some(
                planner
                    .owned_tasks(role, &task, &targets.inherited)
                    .min(of_ancestors),
            )
            .filter(|it| *it > owned(role))?
        }
        OwnerReach::All => of_ancestors,
    };
    (max >= candidate.together.max(1)).then(|| {
        planning.search(candidate, |planner, claimant| {
            claimant.count = claimant.count.min(max);
            claimant.levels = (reach == OwnerReach::Own).then_some(1).or(claimant.levels);
            claimant.shortens_notices = true;
            claimant.other_demand.clone_from(other_demand);
            planner.plan_owned(claimant)
        })
    })
}
