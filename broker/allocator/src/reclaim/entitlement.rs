//! The rules for the claimant: which kinds it contests, and whether it may preempt for them.
//!
//! Under the guarantee rules the claim has a *scope*: the level whose guarantee it invokes. It may
//! preempt only outside that role, so a parent's guarantee protects its subtree against outsiders
//! but gives a child nothing against its siblings.

use mete_model::fraction::Fraction;
use mete_model::quota::{Band, Cause};

use super::judge::{Judge, Refusal};
use super::shortage::Short;
use super::trial::Trial;
use crate::quota::companions::{brings, is_in_proportion, rank};

/// A role is served by fairness only if it lacks at least this part of its target: one fiftieth.
const DEAD_BAND: u64 = 50;

/// What a kind means for the choice of victims.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stake {
    None,
    /// Short, and owned by the claimant. A victim must borrow one such kind, if it holds any.
    Owned,
    /// Short, and not owned. No victim falls below its guarantee in it.
    Unowned,
    /// It brings an unowned kind along, so a victim that owns it keeps both.
    Lead,
}

/// The rule under which some tasks preempt, and the kinds that they contest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Contest {
    pub(super) rule: Cause,
    pub(super) scope: usize,
    /// By kind: it cannot be had without victims.
    pub(super) short: Short,
    pub(super) stakes: Vec<Stake>,
}

/// Whether a rule returns a guarantee.
pub(super) fn is_by_right(rule: Cause) -> bool {
    matches!(rule, Cause::R1 | Cause::R1L)
}

impl Judge<'_> {
    /// Whether a rule applies to a kind. Fair share applies to every kind.
    pub(super) fn counts(&self, rule: Cause, kind: usize) -> bool {
        self.managed[kind] || rule.is_fair()
    }

    /// The short kinds to which the rule applies.
    pub(super) fn judged<'s>(&'s self, contest: &'s Contest) -> impl Iterator<Item = usize> + 's {
        (0..self.shape.len())
            .filter(|kind| contest.short[*kind] && self.counts(contest.rule, *kind))
    }

    /// Tasks that the guarantee of a level has room for in one kind.
    fn owned_tasks(&self, level: usize, kind: usize) -> u32 {
        let role = self.path[level];
        if !self.managed[kind] || kind >= self.shape.len() {
            return 0;
        }
        let (_, own) = self.reserves_below(level, kind);
        let owned = self.guarantee.at(role, kind).saturating_add(own);
        self.tasks_in(kind, owned.saturating_sub(self.committed(role, kind)))
    }

    /// The levels that own something for so many tasks, lowest first; the lowest alone if none
    /// does.
    pub(super) fn scopes(&self, tasks: u32) -> Vec<usize> {
        let levels = (0..self.path.len()).take(self.claim.levels.unwrap_or(usize::MAX));
        let levels = levels.filter(|level| !self.planner.is_root(self.path[*level]));
        let owns = |level: &usize| {
            (0..self.shape.len()).any(|kind| self.owned_tasks(*level, kind) >= tasks)
        };
        let scopes: Vec<usize> = levels.filter(owns).collect();
        if scopes.is_empty() { vec![0] } else { scopes }
    }

    /// The contest for so many tasks. `short` is what their agents lack; what limits and reserves
    /// withhold is added.
    pub(super) fn contest(
        &self,
        (rule, scope): (Cause, usize),
        tasks: u32,
        mut short: Short,
    ) -> Contest {
        let tasks = tasks.max(self.claim.least());
        let mut stakes = vec![Stake::None; self.kinds.len()];
        for kind in 0..self.shape.len() {
            short[kind] |= self.room_in(kind) < tasks;
            if short[kind] && self.counts(rule, kind) {
                let is_owned = is_by_right(rule) && self.owned_tasks(scope, kind) >= tasks;
                stakes[kind] = if is_owned {
                    Stake::Owned
                } else {
                    Stake::Unowned
                };
            }
        }
        for lead in (0..self.kinds.len()).filter(|lead| self.managed[*lead]) {
            let mut unowned =
                (0..self.shape.len()).filter(|it| short[*it] && stakes[*it] != Stake::Owned);
            if unowned.any(|kind| self.brings(lead, kind)) && stakes[lead] == Stake::None {
                stakes[lead] = Stake::Lead;
            }
        }
        Contest {
            rule,
            scope,
            short,
            stakes,
        }
    }

    fn brings(&self, lead: usize, kind: usize) -> bool {
        brings(rank(&self.kinds[lead]), rank(&self.kinds[kind]))
    }

    /// Whether a kind comes with one that the claimant owns, on each of these agents.
    fn is_covered(
        &self,
        kind: usize,
        (scope, tasks): (usize, u32),
        agents: &(impl Iterator<Item = usize> + Clone),
    ) -> bool {
        let leads = (0..self.shape.len()).filter(|lead| self.brings(*lead, kind));
        let mut leads = leads.filter(|lead| self.owned_tasks(scope, *lead) >= tasks);
        leads.any(|lead| {
            agents.clone().all(|agent| {
                self.planner.total(agent).is_some_and(|total| {
                    let part = |kind: usize| (self.shape[kind], total.get(&self.kinds[kind]));
                    is_in_proportion(part(lead), part(kind))
                })
            })
        })
    }

    /// Whether so many tasks may preempt on these agents. No choice of victims changes the answer.
    pub(super) fn may_ask(
        &self,
        contest: &Contest,
        tasks: u32,
        agents: impl Iterator<Item = usize> + Clone,
    ) -> Result<(), Refusal> {
        let Contest { rule, scope, .. } = *contest;
        if rule == Cause::R0 {
            return Ok(());
        }
        let tasks = tasks.max(self.claim.least());
        let want = |role, kind| {
            self.used
                .at(role, kind)
                .saturating_add(self.want(kind, tasks))
        };
        let (mut is_entitled, mut unmanaged) = (false, None);
        for kind in (0..self.shape.len()).filter(|kind| contest.short[*kind]) {
            if let Some(level) = (0..=scope).find(|level| self.room_at(*level, kind) < tasks) {
                let role = self.path[level];
                let want = want(role, kind);
                return Err(Refusal::Limit { role, kind, want });
            }
            let role = self.path[scope];
            let want = want(role, kind);
            let is_due = if rule.is_fair() {
                !self.passes_target(rule, role, kind, want) && self.lacks_enough(kind)
            } else {
                contest.stakes[kind] == Stake::Owned
                    || self.is_covered(kind, (scope, tasks), &agents)
            };
            if is_due {
                is_entitled = true;
            } else if self.counts(rule, kind) {
                return Err(Refusal::NotEntitled { role, kind, want });
            } else {
                unmanaged = unmanaged.or(Some(Refusal::Unmanaged { kind }));
            }
        }
        unmanaged.filter(|_| !is_entitled).map_or(Ok(()), Err)
    }

    /// Whether so much is more than fair share gives a role.
    fn passes_target(&self, rule: Cause, role: usize, kind: usize, want: u64) -> bool {
        let target = self.target.at(role, kind);
        // A large claim may exceed the target of a role that is below it.
        let is_lump = rule == Cause::R2L && self.used.at(role, kind) < target;
        want > target && !is_lump
    }

    /// Whether the role is far enough below its target to preempt for fair share.
    fn lacks_enough(&self, kind: usize) -> bool {
        let target = self.target.at(self.claim.role, kind);
        let lacks = target.saturating_sub(self.used.at(self.claim.role, kind));
        lacks >= target.div_ceil(DEAD_BAND)
    }

    /// On the claimant's path, usage does not grow or stays within the limits and within what the
    /// rule gives. Victims below the role that is named can cure a refusal.
    pub(super) fn may_take(&self, trial: &Trial) -> Result<(), Refusal> {
        let (contest, reserved) = (&trial.contest, self.reserved_after(trial));
        for (level, &role) in self.path.iter().enumerate() {
            for kind in 0..self.shape.len() {
                let limit = self.limit.at(role, kind);
                let (used, want) = (self.used.at(role, kind), self.used_after(trial, role, kind));
                let committed = self.committed_after((trial, &reserved), role, kind);
                let passes = |bound: u64| committed > bound.max(self.committed(role, kind));
                if want > limit.max(used) || passes(limit) {
                    return Err(Refusal::Limit { role, kind, want });
                }
                let is_beyond = if contest.rule.is_fair() {
                    contest.short[kind]
                        && want > used
                        && self.passes_target(contest.rule, role, kind, want)
                } else {
                    contest.stakes[kind] == Stake::Owned
                        && level > contest.scope
                        && passes(self.guarantee.at(role, kind))
                };
                if is_beyond && trial.bounds_ancestors {
                    return Err(Refusal::NotEntitled { role, kind, want });
                }
            }
        }
        Ok(())
    }

    /// Whether one more task lies within the limits and the targets on the claimant's path.
    pub(super) fn is_due(&self) -> bool {
        let is_due = |role: usize, kind: usize| {
            self.used.at(role, kind).saturating_add(self.shape[kind]) <= self.target.at(role, kind)
        };
        let mut path = self.path.iter();
        self.within_limits() > 0
            && path.all(|role| (0..self.shape.len()).all(|kind| is_due(*role, kind)))
    }

    /// Usage over target after a trial, in the short kind where it is highest.
    pub(super) fn saturation(&self, trial: &Trial, role: usize) -> Fraction {
        self.share(role, trial, |kind| self.used_after(trial, role, kind))
    }

    fn share(&self, role: usize, trial: &Trial, used: impl Fn(usize) -> u64) -> Fraction {
        let kinds = self.judged(&trial.contest);
        let shares = kinds.map(|kind| match self.target.at(role, kind) {
            // Who is due nothing has all of it, also when it uses nothing.
            0 => Fraction::new(1, 0),
            target => Fraction::new(used(kind), target),
        });
        shares.max().unwrap_or(Fraction::ZERO)
    }

    /// Whether production work does not shrink in total. Otherwise the band rule would take it
    /// back, and the two rules would alternate.
    fn keeps_band(&self, trial: &Trial) -> bool {
        let urgent = |unit: &&usize| self.planner.unit(**unit).band >= Band::Production;
        self.judged(&trial.contest).all(|kind| {
            let units = trial.picks.iter().flatten().filter(urgent);
            let taken = units.map(|unit| self.amount(*unit, kind));
            taken.fold(0, u64::saturating_add) <= self.want(kind, trial.placed)
        })
    }

    /// Whether the trial improves the shares of the claimant and the victims' roles in max-min
    /// order: the worst off first, then the next.
    pub(super) fn is_fairer(&self, trial: &Trial) -> bool {
        if !trial.contest.rule.is_fair() {
            return true;
        }
        if !self.keeps_band(trial) {
            return false;
        }
        let units = trial.picks.iter().flatten();
        let mut roles: Vec<usize> = units.map(|unit| self.planner.unit(*unit).role).collect();
        roles.push(self.claim.role);
        roles.sort_unstable();
        roles.dedup();
        let before = |role: &usize| {
            let used = |kind: usize| self.used.at(*role, kind);
            self.share(*role, trial, used)
        };
        let mut before: Vec<Fraction> = roles.iter().map(before).collect();
        let mut after: Vec<Fraction> = roles.iter().map(|r| self.saturation(trial, *r)).collect();
        before.sort_unstable();
        after.sort_unstable();
        after > before
    }
}
