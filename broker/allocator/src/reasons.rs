//! Computes why each examined claim still waits, from what is free at the end of the round.

mod blockers;

use std::ops::ControlFlow;

use mete_model::quota::Kind;
use mete_model::{AgentId, Code, Miss, Resources, fit_on};

use self::blockers::Blockers;
use crate::fill::{ExaminedClaim, Fill};
use crate::nearest::nearest_when_empty;
use crate::place;
use crate::quota::Budget;
use crate::round::{Pass, Short, Waiting};
use crate::scratch::{Exclusions, Refused, Scratch, ShapeState};
use crate::view::{View, Want, fits, runs_when_empty};

/// Findings about a shape that hold for all its claims. They are computed once.
#[derive(Clone, Debug, Default)]
struct Verdict {
    /// It still fits somewhere.
    fits: bool,
    /// Set if it fits no agent even when that is empty.
    infeasible: Option<Short>,
    /// Up to two claims that were booked where this shape fitted before the round.
    bookers: Vec<usize>,
    /// Set if too little is free in total, or on any one agent.
    short: Option<(Code, Short)>,
}

impl<'a> Fill<'a> {
    pub(crate) fn reasons(&mut self) -> Vec<Waiting> {
        let mut verdicts: Vec<Option<Verdict>> = vec![None; self.shapes.len()];
        let (mut waiting, mut blockers) = (Vec::new(), Blockers::default());
        for index in 0..self.examined.len() {
            let Some(examined) = self.examined.get(index) else {
                continue;
            };
            if !examined.done
                || examined.placed >= examined.claim.remaining
                || examined.meets_cap && self.caps.room(examined.framework, examined.id) == 0
            {
                continue;
            }
            let Some(shape) = self.shapes.get(examined.shape) else {
                continue;
            };
            let Some(verdict) = verdicts.get_mut(examined.shape) else {
                continue;
            };
            let verdict =
                &*verdict.get_or_insert_with(|| evaluate(self.view, &mut self.scratch, shape));
            let exclusions = examined.exclusions(self.view, Pass::Spill);
            let mut entry = Waiting {
                framework: examined.framework,
                claim: examined.id.clone(),
                remaining: examined.claim.remaining.saturating_sub(examined.placed),
                pass: Pass::Spill,
                reason: Code::NotDecided,
                short: None,
                bound: None,
                behind: None,
            };
            let behind = decide(
                &self.scratch,
                examined,
                (index, shape, verdict),
                exclusions.refused,
                &mut entry,
            );
            entry.behind = behind
                .and_then(|behind| self.examined.get(behind))
                .map(|behind| (behind.framework, behind.id.clone()));
            if may_be_reserved(entry.reason)
                && let Some(first) = blockers.find(
                    &mut self.scratch,
                    shape,
                    (examined, verdict.fits),
                    exclusions,
                )
            {
                entry.reason = Code::Order;
                (entry.short, entry.behind) = (None, Some(first));
            }
            self.add_quota(examined, shape, (verdict.fits, false), &mut entry);
            if verdict.fits && (may_be_reserved(entry.reason) || entry.reason == Code::Order) {
                self.add_budget(index, &mut entry);
            }
            self.add_kept_room(index, &mut entry);
            waiting.push(entry);
        }
        waiting
    }
}

impl Fill<'_> {
    /// Sets the pass of the next task, and replaces the reason if quota is the dominant one.
    fn add_quota(
        &self,
        examined: &ExaminedClaim<'_>,
        shape: &ShapeState<'_>,
        (fits, is_kept_off): (bool, bool),
        entry: &mut Waiting,
    ) {
        let (view, task) = (self.view, shape.entry.charge.as_slice());
        let role = view.role_entries.find(&examined.claim.role);
        let (Some(role_table), Some((_, role))) = (&self.role_table, role) else {
            return;
        };
        let min_tasks = min_tasks_of(view, examined);
        let (terms, taken) = (&*examined.claim.terms, &self.scratch.taken);
        entry.pass = role_table.pass((role, task), terms, min_tasks);
        if !terms.no_reclaim && role_table.has_node_room(view, (role, task), min_tasks) {
            entry.pass = Pass::Owned;
        }
        let final_reasons = [Code::FrameworkAway, Code::NoAgents, Code::Infeasible];
        if final_reasons.contains(&entry.reason) {
            return;
        }
        let under_limit = role_table.allowance(role, task, Pass::Spill);
        let (code, tightest) = if under_limit.tasks < min_tasks {
            (Code::QuotaLimit, under_limit.tightest)
        } else {
            let spare = role_table.spare((view, taken), (role, task), terms, entry.pass);
            let mut is_withheld = is_kept_off || fits && spare < min_tasks;
            // Reserves are to blame only if the cluster has enough without them.
            let free = |kind| view.free.get(kind).saturating_sub(taken.get(kind));
            if is_withheld
                && entry.reason != Code::Offered
                && let Some(short) = self.shortage((task, min_tasks), free)
            {
                (entry.reason, entry.short) = (Code::NoCapacity, Some(short));
                is_withheld = false;
            }
            let is_managed = |kind| role_table.is_managed(kind);
            let lacks_capacity = entry.reason == Code::Order && !self.is_same_role(examined, entry)
                || entry.reason == Code::NoCapacity
                    && (self.is_short(task, is_managed)
                        || self.is_short(&multiply(&shape.entry.counted, min_tasks), is_managed));
            let is_contested = role_table.is_shared(role, task);
            if entry.reason == Code::Offered || !(is_withheld || lacks_capacity && is_contested) {
                return;
            }
            match entry.pass {
                Pass::Owned => {
                    if is_withheld {
                        // The free capacity is another role's reserve.
                        let left =
                            |kind| role_table.unreserved(view, taken, (role, kind), entry.pass);
                        entry.reason = Code::NoCapacity;
                        entry.short = self.shortage((task, min_tasks), left);
                        if entry.short.is_none() {
                            // Its guarantee does not cover the nodes or models that are free.
                            (entry.reason, entry.short) = (Code::NoShape, Some(no_eligible_node()));
                        }
                    }
                    return;
                }
                Pass::Spill
                    if !role_table.is_within_target((role, task), min_tasks) || is_withheld =>
                {
                    let shared = role_table.allowance(role, task, Pass::Shared);
                    (Code::QuotaBorrowExhausted, shared.tightest)
                }
                Pass::Shared | Pass::Spill => {
                    let owned = role_table.allowance(role, task, Pass::Owned);
                    let tightest = owned.tightest;
                    let tightest = tightest.or_else(|| role_table.owns_nothing(role, task));
                    (Code::FairWait, tightest)
                }
            }
        };
        entry.reason = code;
        (entry.short, entry.behind) = (None, None);
        entry.bound =
            tightest.and_then(|tightest| role_table.bound(view, tightest.times(min_tasks)));
    }

    /// Gives a quota reason to a claim that fits only where it may not go: into a reserve, onto a
    /// waiting owner's nodes or, with `no_reclaim`, where it would borrow.
    fn add_kept_room(&mut self, index: usize, entry: &mut Waiting) -> Option<()> {
        let table = self
            .role_table
            .as_ref()
            .filter(|_| may_be_reserved(entry.reason))?;
        let examined = self.examined.get(index)?;
        let shape = self.shapes.get(examined.shape)?;
        let exclusions = examined.exclusions(self.view, Pass::Spill);
        let is_kept_off = examined.is_kept_off
            || entry.reason == Code::Declined
                && (table.depends_on_agent(self.view) || examined.claim.terms.no_reclaim)
                && self.scratch.search(shape, exclusions).is_some();
        is_kept_off.then(|| self.add_quota(examined, shape, (true, true), entry))
    }

    /// Names the limit or reserve of a device subclass, if it keeps the claim off idle devices.
    fn add_budget(&mut self, index: usize, entry: &mut Waiting) -> Option<()> {
        let (view, budget) = (self.view, self.budget(index)?);
        let examined = self.examined.get(index)?;
        let shape = self.shapes.get(examined.shape)?;
        let within = Exclusions {
            budget: Some(&budget),
            ..Exclusions::NOTHING
        };
        if !examined.over_budget && self.scratch.search(shape, within).is_some() {
            return None;
        }
        let found = self.scratch.search(shape, Exclusions::NOTHING)?;
        let idle = self.scratch.suitable(shape, &found.entry)?;
        let min_tasks = u64::from(min_tasks_of(view, examined));
        let exceeded = budget.0.iter().filter_map(|(class, left)| {
            let wants = shape
                .shape
                .devices
                .iter()
                .filter(|it| class.is_within(&it.class));
            let each = wants.map(|it| u64::from(it.count).saturating_mul(it.milli.into()));
            let want = each.sum::<u64>().saturating_mul(min_tasks);
            (want > *left).then_some((class, want, *left))
        });
        let (class, want, left) = exceeded.max_by_key(|it| Budget::amount(&idle, it.0))?;
        let kind = Kind::Device(class.clone());
        let (_, role) = view.role_entries.find(&examined.claim.role)?;
        let role_table = self.role_table.as_ref()?;
        let allowance = role_table.allowance(role, &[(view.number(&kind)?, want)], Pass::Spill);
        let limit = allowance.tightest.filter(|_| allowance.tasks == 0);
        entry.bound = limit.and_then(|limit| role_table.bound(view, limit));
        entry.behind = None;
        (entry.reason, entry.short) = match limit {
            Some(_) => (Code::QuotaLimit, None),
            None => (Code::NoCapacity, Some(Short::of(&kind, want, left))),
        };
        Some(())
    }

    /// The first kind of which `min_tasks` tasks need more than is left.
    fn shortage(
        &self,
        (task, min_tasks): (&[(usize, u64)], u32),
        left: impl Fn(usize) -> u64,
    ) -> Option<Short> {
        let mut wanted = multiply(task, min_tasks).into_iter();
        let (kind, want) = wanted.find(|(kind, want)| left(*kind) < *want)?;
        Some(Short::of(self.view.kind_name(kind)?, want, left(kind)))
    }

    /// Whether the claim that went first is of the same role.
    fn is_same_role(&self, examined: &ExaminedClaim<'_>, entry: &Waiting) -> bool {
        let first = entry.behind.as_ref();
        let first = first.and_then(|(framework, claim)| self.view.claim(*framework, claim));
        first.is_some_and(|first| first.role == examined.claim.role)
    }

    /// Whether less than one task is free of some kind that `of` selects.
    fn is_short(&self, task: &[(usize, u64)], of: impl Fn(usize) -> bool) -> bool {
        let taken = &self.scratch.taken;
        task.iter().any(|(kind, want)| {
            of(*kind) && self.view.free.get(*kind).saturating_sub(taken.get(*kind)) < *want
        })
    }
}

fn multiply(task: &[(usize, u64)], tasks: u32) -> Vec<(usize, u64)> {
    let task = task.iter();
    task.map(|(kind, want)| (*kind, want.saturating_mul(u64::from(tasks))))
        .collect()
}

/// Whether another claim's reservation could be the real cause.
fn may_be_reserved(reason: Code) -> bool {
    matches!(reason, Code::Declined | Code::NoShape)
}

/// Sets the reason and shortage. For `ORDER`, returns the index of the claim that went first.
fn decide(
    scratch: &Scratch<'_>,
    examined: &ExaminedClaim<'_>,
    (index, shape, verdict): (usize, &ShapeState<'_>, &Verdict),
    refusals: Refused<'_>,
    entry: &mut Waiting,
) -> Option<usize> {
    let view = scratch.view;
    if examined.inactive {
        entry.reason = Code::FrameworkAway;
    } else if view.schedulable == 0 {
        entry.reason = Code::NoAgents;
    } else if let Some(short) = &verdict.infeasible {
        entry.reason = Code::Infeasible;
        entry.short = Some(short.clone());
    } else if examined.capped {
        // Its framework is at the offer cap and must answer an offer first.
        entry.reason = Code::Offered;
    } else if let Some(short) = counted_shortage(scratch, examined, shape) {
        entry.reason = Code::NoCapacity;
        entry.short = Some(short);
    } else if let Some(shortfall) = examined.shortfall {
        entry.reason = Code::NoShape;
        entry.short = Some(shortfall.short());
    } else if verdict.fits {
        // It fits, but its framework has declined every such agent.
        entry.reason = Code::Declined;
    } else if let Some(behind) = behind(scratch, index, shape, verdict, refusals) {
        entry.reason = Code::Order;
        return Some(behind);
    } else if let Some((code, short)) = &verdict.short {
        entry.reason = *code;
        entry.short = Some(short.clone());
    }
    None
}

/// The counted resource that the next task or gang lacks.
fn counted_shortage(
    scratch: &Scratch<'_>,
    examined: &ExaminedClaim<'_>,
    shape: &ShapeState<'_>,
) -> Option<Short> {
    let view = scratch.view;
    let free = |kind| {
        let free = view.free.get(kind);
        free.saturating_sub(scratch.taken.get(kind))
    };
    let (kind, want, have) =
        view.counted_shortage(shape.entry, min_tasks_of(view, examined), free)?;
    Some(Short { kind, want, have })
}

/// How many tasks have to start together next.
fn min_tasks_of(view: &View, examined: &ExaminedClaim<'_>) -> u32 {
    if !examined.claim.terms.mind_others() || examined.placed > 0 {
        return 1;
    }
    let members = view.members(examined.framework, examined.id);
    place::min_tasks(examined.claim, members).max(1)
}

/// A claim, other than this one, that was booked where this one fitted before the round.
fn behind(
    scratch: &Scratch<'_>,
    index: usize,
    shape: &ShapeState<'_>,
    verdict: &Verdict,
    refusals: Refused<'_>,
) -> Option<usize> {
    match refusals {
        None => verdict
            .bookers
            .iter()
            .copied()
            .find(|booker| *booker != index),
        Some(_) => {
            let mut found = None;
            each_fit_before(scratch, shape, refusals, |booker| {
                if booker == index {
                    return ControlFlow::Continue(());
                }
                found = Some(booker);
                ControlFlow::Break(())
            });
            found
        }
    }
}

/// Visits the claims booked on undeclined agents that fitted the shape before the round.
fn each_fit_before(
    scratch: &Scratch<'_>,
    shape: &ShapeState<'_>,
    refusals: Refused<'_>,
    mut each: impl FnMut(usize) -> ControlFlow<()>,
) {
    if scratch.drafts.is_empty() {
        return;
    }
    let view = scratch.view;
    for at in shape.groups.iter() {
        let Some(group) = view.groups.values().nth(*at) else {
            continue;
        };
        let mut is_done = false;
        group.free.scan(&shape.entry.need, |entry| {
            let agent = entry.agent;
            let mut bookers = scratch.bookers(entry.slot).peekable();
            if bookers.peek().is_none() {
                return ControlFlow::Continue(());
            }
            let Some(free) = view.agent(agent).map(|agent| &agent.free) else {
                return ControlFlow::Continue(());
            };
            if !fits(view, shape.want, agent, free) {
                return ControlFlow::Continue(());
            }
            let refused = refusals.and_then(|refused| refused.get(&agent));
            if refused
                .is_some_and(|refused| refused.hides(Some(shape.shape), free, view.topology(agent)))
            {
                return ControlFlow::Continue(());
            }
            for booker in bookers {
                if each(booker).is_break() {
                    is_done = true;
                    return ControlFlow::Break(());
                }
            }
            ControlFlow::Continue(())
        });
        if is_done {
            return;
        }
    }
}

fn evaluate(view: &View, scratch: &mut Scratch<'_>, shape: &ShapeState<'_>) -> Verdict {
    let fits = !shape.dead && scratch.search(shape, Exclusions::NOTHING).is_some();
    let mut bookers = Vec::new();
    each_fit_before(scratch, shape, None, |booker| {
        if !bookers.contains(&booker) {
            bookers.push(booker);
        }
        if bookers.len() < 2 {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    });
    Verdict {
        fits,
        infeasible: infeasible(view, shape).or_else(|| gang_infeasible(view, shape)),
        bookers,
        short: short(view, scratch, shape),
    }
}

/// The shortage, if no empty agent could run the shape or a counted resource's total is too low.
pub(crate) fn infeasible(view: &View, shape: &ShapeState<'_>) -> Option<Short> {
    let min_tasks = shape.want.terms.min;
    let counted = view.counted_shortage(shape.entry, min_tasks, |kind| view.active.get(kind));
    if let Some((kind, want, have)) = counted {
        return Some(Short { kind, want, have });
    }
    if runs_when_empty(view, shape.want, &shape.entry.need) {
        return None;
    }
    let closest = nearest_when_empty(view, shape);
    let closest = closest.and_then(|entry| Some((entry.agent, view.agent(entry.agent)?)));
    let empty = Resources::default();
    let total = closest.map_or(&empty, |(_, agent)| &agent.total);
    let topology = closest.and_then(|(id, _)| view.topology(id));
    let miss = fit_on(shape.shape, total, topology).err();
    let kept = || kept_for_gpus(view, shape.want, closest?.0, total);
    Some(
        miss.as_ref()
            .map(short_of)
            .or_else(kept)
            .unwrap_or_else(no_eligible_node),
    )
}

/// The shortage, if a gang's minimum would not fit even in an empty cluster.
fn gang_infeasible(view: &View, shape: &ShapeState<'_>) -> Option<Short> {
    if !shape.want.terms.mind_others() {
        return None;
    }
    let shortfall = place::starts_when_empty(view, shape).err()?;
    Some(shortfall.short())
}

/// What a task that fits an agent lacks beside the room that is kept for GPUs.
pub(crate) fn kept_for_gpus(
    view: &View,
    want: &Want,
    agent: AgentId,
    free: &Resources,
) -> Option<Short> {
    let free = view
        .gpu_room(agent, want.yields)?
        .limit(&want.shape, std::borrow::Cow::Borrowed(free));
    Some(short_of(
        &fit_on(&want.shape, &free, view.topology(agent)).err()?,
    ))
}

/// Every node that is large enough is ruled out by a constraint.
fn no_eligible_node() -> Short {
    Short {
        kind: "nodes".to_owned(),
        want: 1,
        have: 0,
    }
}

/// `NO_CAPACITY` or `NO_SHAPE`, with the failing number.
pub(crate) fn short(
    view: &View,
    scratch: &Scratch<'_>,
    shape: &ShapeState<'_>,
) -> Option<(Code, Short)> {
    if let Some((kind, want, have)) =
        view.short_sum(shape.entry, &scratch.taken, scratch.taken_cores)
    {
        return Some((Code::NoCapacity, Short { kind, want, have }));
    }
    let closest = scratch.nearest(shape)?;
    let free = scratch.resources(&closest)?;
    let miss = fit_on(shape.shape, &free, view.topology(closest.agent)).err();
    let kept = || kept_for_gpus(view, shape.want, closest.agent, &free);
    let short = miss
        .as_ref()
        .map(short_of)
        .or_else(kept)
        .unwrap_or_else(no_eligible_node);
    Some((Code::NoShape, short))
}

pub(crate) fn short_of(miss: &Miss) -> Short {
    let (kind, want, have) = miss.amounts();
    Short { kind, want, have }
}
