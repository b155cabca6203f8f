//! The rules for the claimant: its limits, and its target if it preempts for fair share.

use mete_model::fraction::Fraction;
use mete_model::quota::{Band, Cause};

use super::judge::{Judge, Refusal};
use super::shortage::Short;
use super::trial::Trial;
use crate::quota::ownership::is_within;

/// A role is served by fairness only if it lacks at least this part of its target: one fiftieth.
const DEAD_BAND: u64 = 50;

/// The rule under which some tasks preempt, and the kinds that they contest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Contest {
    pub(super) rule: Cause,
    /// Owned units may be taken for a kind that their role borrows.
    pub(super) takes_owned: bool,
    /// By kind: it cannot be had without victims.
    pub(super) short: Short,
    /// By kind: the claimant's guarantee covers its tasks. Set only under `R1L`.
    pub(super) owns: Vec<bool>,
}

impl Contest {
    pub(super) fn short_kinds(&self) -> impl Iterator<Item = usize> {
        (0..self.short.len()).filter(|kind| self.short[*kind])
    }
}

impl Judge<'_> {
    /// The contest for so many tasks, by the rule of an earlier one. `short` is what their agents lack;
    /// what limits and reserves withhold is added.
    pub(super) fn contest(&self, earlier: &Contest, tasks: u32, mut short: Short) -> Contest {
        let tasks = tasks.max(self.claim.min_tasks());
        for (kind, short) in short.iter_mut().enumerate() {
            *short |= self.room_in(kind) < tasks;
        }
        let owns = (0..self.kinds.len())
            .filter(|_| earlier.rule == Cause::R1L)
            .map(|kind| {
                let wanted = (0..self.shape.len())
                    .rfind(|it| is_within(&self.kinds[kind], &self.kinds[*it]));
                wanted.is_some_and(|it| self.want(it, tasks) <= self.unused(self.level(), kind))
            });
        Contest {
            short,
            owns: owns.collect(),
            ..*earlier
        }
    }

    /// Whether so many tasks may preempt. No choice of victims changes the answer.
    pub(super) fn may_ask(&self, contest: &Contest, tasks: u32) -> Result<(), Refusal> {
        let (rule, tasks) = (contest.rule, tasks.max(self.claim.min_tasks()));
        for kind in contest
            .short_kinds()
            .filter(|_| !matches!(rule, Cause::R0 | super::IDLE_GPUS))
        {
            if let Some(level) = (0..=self.level()).find(|level| self.room_at(*level, kind) < tasks)
            {
                let role = self.path[level];
                return Err(Refusal::Limit { role, kind });
            }
            let role = self.claim.role;
            let want = self
                .used
                .at(role, kind)
                .saturating_add(self.want(kind, tasks));
            if rule.is_fair()
                && (self.passes_target(rule, role, kind, want) || !self.lacks_enough(kind))
            {
                return Err(Refusal::NotEntitled { role, kind });
            }
        }
        Ok(())
    }

    /// Whether so much is more than fair share gives a role.
    fn passes_target(&self, rule: Cause, role: usize, kind: usize, want: u64) -> bool {
        let target = self.target.at(role, kind);
        // A large claim may exceed the target of a role that is below it.
        let is_large = rule == Cause::R2L && self.used.at(role, kind) < target;
        want > target && !is_large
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
        for &role in &self.path {
            for kind in 0..self.shape.len() {
                let limit = self.limit.at(role, kind);
                let (used, want) = (self.used.at(role, kind), self.used_after(trial, role, kind));
                let committed = self.committed_after((trial, &reserved), role, kind);
                let passes = |bound: u64| committed > bound.max(self.committed(role, kind));
                if want > limit.max(used) || passes(limit) {
                    return Err(Refusal::Limit { role, kind });
                }
                let is_beyond = contest.rule.is_fair()
                    && contest.short[kind]
                    && want > used
                    && self.passes_target(contest.rule, role, kind, want);
                if is_beyond && trial.bounds_ancestors {
                    return Err(Refusal::NotEntitled { role, kind });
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
        let kinds = trial.contest.short_kinds();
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
        trial.contest.short_kinds().all(|kind| {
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
