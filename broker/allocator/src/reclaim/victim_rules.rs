//! The rules for victims: which units a claim may preempt, and how much their roles may lose.
//!
//! A victim is judged in its own role and in each ancestor that does not contain the claimant.

use std::collections::BTreeMap;

use mete_model::fraction::Fraction;
use mete_model::quota::{Cause, Charge};

use super::IDLE_GPUS;
use super::entitlement::Contest;
use super::judge::{Judge, Loss, Refusal};
use super::planner::Tenure;
use super::problem::Cluster;
use super::trial::Trial;
use crate::quota::ownership::is_within;

/// By role and kind: how much of its guarantee the role loses.
type Losses = BTreeMap<(usize, usize), u64>;

impl Judge<'_> {
    /// A role and its ancestors, up to where they meet the claimant's path.
    fn branch(&self, role: usize) -> impl Iterator<Item = usize> {
        self.planner
            .up(role)
            .take_while(|role| !self.is_on_path(*role))
    }

    /// Whether the rule reaches the units of a role.
    pub(super) fn reaches(&self, role: usize, contest: &Contest) -> bool {
        matches!(contest.rule, Cause::R0 | IDLE_GPUS) || self.meets[role] > self.level()
    }

    /// Whether the rule may preempt a unit in some set of victims.
    pub(super) fn is_eligible(&self, index: usize, contest: &Contest) -> bool {
        let (planner, rule) = (self.planner, contest.rule);
        let (
            unit,
            Cluster {
                settling,
                apart,
                usage_ranks,
                ..
            },
        ) = (planner.unit(index), planner.cluster());
        // What a higher band took, fair share does not take back.
        let is_spared = || {
            let rank = |role: usize| usage_ranks.get(role).copied().flatten();
            unit.band > self.claim.band
                || settling.contains(&index)
                || apart.contains(&(self.claim.role, unit.role))
                || rank(unit.role).is_some_and(|it| Some(it) < rank(self.claim.role))
                || self.has_just_won(index)
        };
        let is_out_of_focus = self
            .focus
            .as_ref()
            .is_some_and(|(role, others)| unit.role != *role && !others.contains(&index));
        if unit.leaving
            || is_out_of_focus
            || !self.reaches(unit.role, contest)
            || rule == Cause::R0 && (unit.band >= self.claim.band || self.has_overtaken(index))
            || rule.is_fair() && is_spared()
            || planner.is_exempt(index)
            || planner.cluster().non_preemptible.contains(&index)
        {
            return false;
        }
        if rule == IDLE_GPUS {
            return planner.cluster().idle_gpus.contains(&index);
        }
        let borrows = |role| {
            self.leads(role, planner.charge(index))
                .all(|kind| self.borrows(role, kind))
        };
        match planner.tenure(index) {
            Tenure::Guest => true,
            Tenure::Resident(owner) => {
                self.is_on_path(owner) || rule == Cause::R1L && unit.gang.is_some()
            }
            Tenure::Counted => {
                self.branch(unit.role).all(borrows)
                    || self.yields(index, contest, |role, kind| self.borrows(role, kind))
            }
        }
    }

    /// Whether a unit has started recently, while the claim was waiting already.
    fn has_just_won(&self, index: usize) -> bool {
        matches!(self.planner.cluster().offered_ago.get(index), Some(Some(ago)) if *ago <= self.claim.waited)
    }

    /// Whether a unit has started while the claim waited, on a guarantee that the claim cannot use. The
    /// band would only turn that guarantee into borrowed work.
    fn has_overtaken(&self, index: usize) -> bool {
        let unit = self.planner.unit(index);
        unit.age < self.claim.waited
            && self.planner.up(unit.role).any(|role| {
                let mut leads = self.leads(role, self.planner.charge(index));
                leads.any(|kind| {
                    !self.borrows(role, kind) && self.leads(role, &self.task).all(|it| it != kind)
                })
            })
    }

    /// Whether an owned unit gives way: it holds a kind that its role borrows, and the claimant owns
    /// that kind or the unit hoards it. `can_give` says whether a role keeps its guarantee of a kind.
    fn yields(
        &self,
        index: usize,
        contest: &Contest,
        can_give: impl Fn(usize, usize) -> bool,
    ) -> bool {
        let unit = self.planner.unit(index);
        contest.takes_owned
            && self.task_yields(
                (unit.role, unit.agent, self.planner.charge(index)),
                contest,
                can_give,
            )
    }

    /// The same for any task, given by its role, agent and charge.
    pub(super) fn task_yields(
        &self,
        task @ (role, _, charge): (usize, usize, &Charge),
        contest: &Contest,
        can_give: impl Fn(usize, usize) -> bool,
    ) -> bool {
        let held = || {
            let is_short = |kind: usize| {
                contest
                    .short_kinds()
                    .any(|it| is_within(&self.kinds[kind], &self.kinds[it]))
            };
            (0..self.kinds.len())
                .filter(move |kind| is_short(*kind) && charge.get(&self.kinds[*kind]) > 0)
        };
        let gives = |kind| self.branch(role).all(|role| can_give(role, kind));
        let task_hoards = |kind| self.hoarding(task, kind) == Some((true, false));
        // The task would take such a kind straight back.
        let claim_hoards = |kind| self.hoarding(task, kind) == Some((false, true));
        held().any(|kind| gives(kind) && (contest.owns[kind] || task_hoards(kind)))
            && held().all(|kind| contest.owns[kind] || gives(kind) && !claim_hoards(kind))
    }

    /// For a task and for the claim: whether it holds more of a kind than the agent has for its leading
    /// kinds.
    fn hoarding(
        &self,
        (role, agent, held): (usize, usize, &Charge),
        kind: usize,
    ) -> Option<(bool, bool)> {
        let total = self
            .planner
            .total(agent)
            .filter(|_| self.is_on_agents(kind))?;
        let exceeds = |task: &Charge, leads: Vec<usize>| {
            let part = |kind: usize| {
                Fraction::new(task.get(&self.kinds[kind]), total.get(&self.kinds[kind]))
            };
            let leads = leads.into_iter().filter(|it| self.is_on_agents(*it));
            leads.map(part).max().map(|lead| part(kind) > lead)
        };
        let of_unit = self.branch(role).flat_map(|role| self.leads(role, held));
        let of_claim = self.leads(self.path[self.level()], &self.task);
        exceeds(held, of_unit.collect()).zip(exceeds(&self.task, of_claim.collect()))
    }

    /// The contest for a single unit on an agent that gets no task. It frees only quota.
    fn remote_contest(&self, trial: &Trial, unit: usize) -> Option<Contest> {
        let unit = self.planner.unit(unit);
        (unit.gang.is_none() && trial.tasks_on(unit.agent) == 0).then(|| {
            self.contest(
                &trial.contest,
                trial.tasks.values().sum(),
                vec![false; self.shape.len()],
            )
        })
    }

    /// What roles lose of their guarantees in the victims' leading kinds, and the first
    /// `strict_owner` that this hits.
    pub(super) fn losses(&self, trial: &Trial) -> (Losses, Option<(usize, usize)>) {
        let (planner, reserved) = (self.planner, self.reserved_after(trial));
        let loss = |role: usize, kind: usize| self.loss((trial, &reserved), role, kind);
        let (mut losses, mut strict) = (Losses::new(), None);
        let mut on_own_nodes = Losses::new();
        let is_by_unit = trial.contest.takes_owned || !planner.hosts.is_empty();
        let all = is_by_unit.then(|| trial.taken.iter().copied());
        for unit in all
            .into_iter()
            .flatten()
            .chain(trial.samples().filter(|_| !is_by_unit))
        {
            let yields =
                |contest: &Contest| self.yields(unit, contest, |role, kind| loss(role, kind) == 0);
            if yields(&trial.contest)
                && self.remote_contest(trial, unit).as_ref().is_none_or(yields)
            {
                continue;
            }
            let mut strict_below = None;
            for role in self.branch(planner.unit(unit).role) {
                strict_below =
                    strict_below.or(planner.cluster().roles[role].strict_owner.then_some(role));
                let mut hit = None;
                if planner.tenure(unit) == Tenure::Resident(role) {
                    for kind in self.leads(self.path[self.level()], &self.task) {
                        let sum = on_own_nodes.entry((role, kind)).or_default();
                        *sum = sum.saturating_add(self.amount(unit, kind));
                        hit = Some(kind);
                    }
                } else if planner.tenure(unit) == Tenure::Counted {
                    for kind in self
                        .leads(role, planner.charge(unit))
                        .filter(|it| loss(role, *it) > 0)
                    {
                        losses.insert((role, kind), loss(role, kind));
                        hit = Some(kind);
                    }
                }
                strict = strict.or(strict_below.zip(hit));
            }
        }
        for (key, amount) in on_own_nodes {
            let sum = losses.entry(key).or_default();
            *sum = sum.saturating_add(amount);
        }
        (losses, strict)
    }

    /// Whether the victims' roles may lose what a trial takes. More victims never cure a refusal.
    pub(super) fn may_be_taken(&self, trial: &Trial) -> Result<(), Refusal> {
        let Contest { rule, owns, .. } = &trial.contest;
        if *rule == IDLE_GPUS {
            return Ok(());
        }
        let (losses, strict) = self.losses(trial);
        for (&(role, kind), &lost) in &losses {
            if *rule != Cause::R1L || !owns[kind] || !self.is_indivisible(trial, (role, kind), lost)
            {
                return Err(Refusal::Owner);
            }
        }
        if rule.is_fair() {
            self.check_credit(self.planner.price(trial.taken.iter().copied()))?;
            if !self.keeps_pace(trial) {
                return Err(Refusal::Pace);
            }
        }
        if losses.is_empty() || !trial.is_net {
            return Ok(());
        }
        let total = self.total_loss(losses);
        let mut kinds = (0..self.kinds.len()).filter(|_| !self.claim.insists);
        let high = kinds
            .find(|kind| total[*kind] > self.gain(trial, *kind).max(trial.expected_gain[*kind]));
        match strict.map(|(_, kind)| kind).or(high) {
            Some(kind) => Err(Refusal::Indivisible(Loss {
                kind,
                loss: total[kind],
                gain: self.gain(trial, kind),
                strict: strict.map(|(role, _)| role),
            })),
            None => Ok(()),
        }
    }

    /// By kind, what owners lose together. What a parent loses with its children counts once.
    pub(super) fn total_loss(&self, own: Losses) -> Vec<u64> {
        let mut total = vec![0_u64; self.kinds.len()];
        // The role's own loss and its children's. Children have higher indexes than their parents.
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

    /// What the claim gains. A gang counts whole from its first member on.
    pub(super) fn gain(&self, trial: &Trial, kind: usize) -> u64 {
        self.want(kind, trial.placed.max(self.claim.min_tasks()))
    }

    /// Whether the rate limit holds. After a pause it admits one task or gang, however large.
    fn keeps_pace(&self, trial: &Trial) -> bool {
        let cluster = self.planner.cluster();
        let Some(pace) = &cluster.pace else {
            return true;
        };
        let first = self
            .claim
            .min_tasks()
            .max(trial.without_victims.saturating_add(1));
        if pace.is_rested && trial.placed <= first {
            return true;
        }
        let at_top = |role: &usize| cluster.roles[*role].parent.is_none();
        trial.contest.short_kinds().all(|kind| {
            let removed = trial.removed.iter().filter(|(role, _)| at_top(role));
            let taken = removed.map(|(_, removed)| removed[kind]);
            taken.fold(0, u64::saturating_add) <= pace.left.get(&self.kinds[kind])
        })
    }

    /// Whether a role loses a part of its guarantee only because a victim cannot be split: without
    /// its largest victim the role would still borrow.
    fn is_indivisible(&self, trial: &Trial, (role, kind): (usize, usize), lost: u64) -> bool {
        let counts = |unit: &&usize| {
            self.planner.is_below(self.planner.unit(**unit).role, role)
                && self.planner.tenure(**unit) != Tenure::Guest
        };
        trial.picks.iter().any(|pick| {
            let amounts = pick
                .iter()
                .filter(counts)
                .map(|unit| self.amount(*unit, kind));
            amounts.fold(0, u64::saturating_add) > lost
        })
    }
}
