//! Computes why each examined claim still waits, from what is free at the end of the round.

use std::borrow::Cow;
use std::ops::ControlFlow;

use mete_model::quota::Kind;
use mete_model::{ClaimId, Code, FrameworkId, Miss, Resources, fit_on};

use crate::fill::{ExaminedClaim, Fill};
use crate::nearest::nearest_when_empty;
use crate::place;
use crate::quota::Budget;
use crate::round::{Pass, Short, Waiting};
use crate::scratch::{Exclusions, Refused, Scratch, ShapeState};
use crate::view::{View, fits, runs_when_empty};

/// What holds for a shape whoever asks for it; worked out once.
#[derive(Clone, Debug, Default)]
struct Verdict {
    /// It still fits somewhere.
    fits: bool,
    /// No agent has it even when empty.
    infeasible: Option<Short>,
    /// Claims that were booked where this shape fitted before the round, two at the most.
    bookers: Vec<usize>,
    /// Too little free, or nowhere together.
    short: Option<(Code, Short)>,
}

impl<'a> Fill<'a> {
    pub(crate) fn reasons(&mut self) -> Vec<Waiting> {
        let mut verdicts: Vec<Option<Verdict>> = vec![None; self.shapes.len()];
        let mut waiting = Vec::new();
        for number in 0..self.looked.len() {
            let Some(looked) = self.looked.get(number) else {
                continue;
            };
            if !looked.done || looked.placed >= looked.claim.remaining {
                continue;
            }
            let Some(shape) = self.shapes.get(looked.shape) else {
                continue;
            };
            let Some(verdict) = verdicts.get_mut(looked.shape) else {
                continue;
            };
            let verdict =
                &*verdict.get_or_insert_with(|| judge(self.view, &mut self.scratch, shape));
            let hidden = looked.hidden(self.view, Pass::Spill);
            let kept_for = kept_for(&mut self.scratch, shape, (looked, verdict.fits), hidden);
            let mut entry = Waiting {
                framework: looked.framework,
                claim: looked.id.clone(),
                remaining: looked.claim.remaining.saturating_sub(looked.placed),
                pass: Pass::Spill,
                reason: Code::NotDecided,
                short: None,
                bound: None,
                behind: None,
            };
            let behind = decide(
                &self.scratch,
                looked,
                (number, shape, verdict),
                hidden.refused,
                &mut entry,
            );
            entry.behind = behind
                .and_then(|behind| self.looked.get(behind))
                .map(|behind| (behind.framework, behind.id.clone()));
            if let Some(first) = kept_for.filter(|_| lacks_room(entry.reason)) {
                entry.reason = Code::Order;
                (entry.short, entry.behind) = (None, Some(first));
            }
            self.add_quota(looked, shape, verdict.fits, &mut entry);
            if verdict.fits && (lacks_room(entry.reason) || entry.reason == Code::Order) {
                self.add_budget(number, &mut entry);
            }
            waiting.push(entry);
        }
        waiting
    }
}

impl Fill<'_> {
    /// Says in which pass the next task would come, and puts the reason of the quota in place of
    /// another where it is the dominant one.
    fn add_quota(
        &self,
        looked: &ExaminedClaim<'_>,
        shape: &ShapeState<'_>,
        fits: bool,
        entry: &mut Waiting,
    ) {
        let (view, task) = (self.view, shape.entry.charge.as_slice());
        let role = view.role_entries.find(&looked.claim.role);
        let (Some(role_table), Some((_, role))) = (&self.role_table, role) else {
            return;
        };
        let least = least_of(view, looked);
        let (terms, taken) = (&*looked.claim.terms, &self.scratch.taken);
        entry.pass = role_table.pass((role, task), terms, least);
        let firm = [Code::FrameworkAway, Code::NoAgents, Code::Infeasible];
        if firm.contains(&entry.reason) {
            return;
        }
        let under_limit = role_table.room(role, task, Pass::Spill);
        let (code, tight) = if under_limit.tasks < least {
            (Code::QuotaLimit, under_limit.tight)
        } else {
            let spare = role_table.spare((view, taken), (role, task), terms, entry.pass);
            let mut is_kept_off = fits && spare < least;
            // Reserves are to blame only if the cluster has enough without them.
            let free = |kind| view.free.get(kind).saturating_sub(taken.get(kind));
            if is_kept_off
                && entry.reason != Code::Offered
                && let Some(short) = self.shortage((task, least), free)
            {
                (entry.reason, entry.short) = (Code::NoCapacity, Some(short));
                is_kept_off = false;
            }
            let is_managed = |kind| role_table.is_managed(kind);
            let wants_room = entry.reason == Code::Order && !self.is_same_role(looked, entry)
                || entry.reason == Code::NoCapacity
                    && (self.is_short(task, is_managed)
                        || self.is_short(&together(&shape.entry.counted, least), is_managed));
            let has_say = role_table.is_shared(role, task);
            if entry.reason == Code::Offered || !(is_kept_off || wants_room && has_say) {
                return;
            }
            match entry.pass {
                Pass::Owned => {
                    if is_kept_off {
                        // What is free is the reserve of another role.
                        let left =
                            |kind| role_table.unreserved(view, taken, (role, kind), entry.pass);
                        entry.reason = Code::NoCapacity;
                        entry.short = self.shortage((task, least), left);
                    }
                    return;
                }
                Pass::Spill if !role_table.is_within_target((role, task), least) || is_kept_off => {
                    let shared = role_table.room(role, task, Pass::Shared);
                    (Code::QuotaBorrowExhausted, shared.tight)
                }
                Pass::Shared | Pass::Spill => {
                    let owned = role_table.room(role, task, Pass::Owned);
                    let tight = owned.tight;
                    let tight = tight.or_else(|| role_table.owns_nothing(role, task));
                    (Code::FairWait, tight)
                }
            }
        };
        entry.reason = code;
        (entry.short, entry.behind) = (None, None);
        entry.bound = tight.and_then(|tight| role_table.bound(view, tight.times(least)));
    }

    /// Names the limit or reserve of a device subclass, if it keeps the claim off idle devices.
    fn add_budget(&mut self, number: usize, entry: &mut Waiting) -> Option<()> {
        let (view, budget) = (self.view, self.budget(number)?);
        let looked = self.looked.get(number)?;
        let shape = self.shapes.get(looked.shape)?;
        let within = Exclusions {
            budget: Some(&budget),
            ..Exclusions::NOTHING
        };
        if !looked.over_budget && self.scratch.search(shape, within).is_some() {
            return None;
        }
        let found = self.scratch.search(shape, Exclusions::NOTHING)?;
        let idle = self.scratch.suitable(shape, &found.entry)?;
        let least = u64::from(least_of(view, looked));
        let exceeded = budget.0.iter().filter_map(|(class, left)| {
            let wants = shape
                .shape
                .devices
                .iter()
                .filter(|it| class.is_within(&it.class));
            let each = wants.map(|it| u64::from(it.count).saturating_mul(it.milli.into()));
            let want = each.sum::<u64>().saturating_mul(least);
            (want > *left).then_some((class, want, *left))
        });
        let (class, want, left) = exceeded.max_by_key(|it| Budget::amount(&idle, it.0))?;
        let kind = Kind::Device(class.clone());
        let (_, role) = view.role_entries.find(&looked.claim.role)?;
        let role_table = self.role_table.as_ref()?;
        let room = role_table.room(role, &[(view.number(&kind)?, want)], Pass::Spill);
        let limit = room.tight.filter(|_| room.tasks == 0);
        entry.bound = limit.and_then(|limit| role_table.bound(view, limit));
        entry.behind = None;
        (entry.reason, entry.short) = match limit {
            Some(_) => (Code::QuotaLimit, None),
            None => (Code::NoCapacity, Some(Short::of(&kind, want, left))),
        };
        Some(())
    }

    /// The first kind of which `least` tasks need more than is left.
    fn shortage(
        &self,
        (task, least): (&[(usize, u64)], u32),
        left: impl Fn(usize) -> u64,
    ) -> Option<Short> {
        let mut wanted = together(task, least).into_iter();
        let (kind, want) = wanted.find(|(kind, want)| left(*kind) < *want)?;
        Some(Short::of(self.view.kind_name(kind)?, want, left(kind)))
    }

    /// Whether the claim that went first is of the same role.
    fn is_same_role(&self, looked: &ExaminedClaim<'_>, entry: &Waiting) -> bool {
        let first = entry.behind.as_ref();
        let first = first.and_then(|(framework, claim)| self.view.claim(*framework, claim));
        first.is_some_and(|first| first.role == looked.claim.role)
    }

    /// Whether less than one task is free of some kind for which this holds.
    fn is_short(&self, task: &[(usize, u64)], of: impl Fn(usize) -> bool) -> bool {
        let taken = &self.scratch.taken;
        task.iter().any(|(kind, want)| {
            of(*kind) && self.view.free.get(*kind).saturating_sub(taken.get(*kind)) < *want
        })
    }
}

fn together(task: &[(usize, u64)], tasks: u32) -> Vec<(usize, u64)> {
    let task = task.iter();
    task.map(|(kind, want)| (*kind, want.saturating_mul(u64::from(tasks))))
        .collect()
}

/// Whether room that is kept for another could be what is missing.
fn lacks_room(reason: Code) -> bool {
    matches!(reason, Code::Declined | Code::NoShape)
}

/// The claim for which that is kept on which this one would fit.
fn kept_for(
    scratch: &mut Scratch<'_>,
    shape: &ShapeState<'_>,
    (looked, fits): (&ExaminedClaim<'_>, bool),
    mut hidden: Exclusions<'_>,
) -> Option<(FrameworkId, ClaimId)> {
    let requester = hidden.requester.take()?;
    let view = scratch.view;
    if looked.kept {
        return view.any_in_the_way_of(&requester).cloned();
    }
    let found = scratch.search(shape, hidden).filter(|_| fits)?;
    let now = scratch.resources(&found.entry)?;
    let agent = found.entry.agent;
    let suitable = view.suitable(&shape.want.terms, agent, Cow::Borrowed(&*now));
    let task = fit_on(shape.shape, &suitable, view.topology(agent)).ok()?;
    let mut left = now.into_owned();
    left.saturating_subtract(&task);
    view.in_the_way_of(&requester, agent, &left).cloned()
}

/// Sets reason and arithmetic; gives the number of the claim that went first, for `ORDER`.
fn decide(
    scratch: &Scratch<'_>,
    looked: &ExaminedClaim<'_>,
    (number, shape, verdict): (usize, &ShapeState<'_>, &Verdict),
    hidden: Refused<'_>,
    entry: &mut Waiting,
) -> Option<usize> {
    let view = scratch.view;
    if looked.away {
        entry.reason = Code::FrameworkAway;
    } else if view.schedulable == 0 {
        entry.reason = Code::NoAgents;
    } else if let Some(short) = &verdict.infeasible {
        entry.reason = Code::Infeasible;
        entry.short = Some(short.clone());
    } else if looked.capped {
        // Its framework has as much out as it may: it waits for the answer to an offer.
        entry.reason = Code::Offered;
    } else if let Some(short) = short_of_pieces(scratch, looked, shape) {
        entry.reason = Code::NoCapacity;
        entry.short = Some(short);
    } else if let Some(apart) = looked.apart {
        entry.reason = Code::NoShape;
        entry.short = Some(apart.short());
    } else if verdict.fits {
        // It fits, but it was passed: every such agent is hidden from it.
        entry.reason = Code::Declined;
    } else if let Some(behind) = behind(scratch, number, shape, verdict, hidden) {
        entry.reason = Code::Order;
        return Some(behind);
    } else if let Some((code, short)) = &verdict.short {
        entry.reason = *code;
        entry.short = Some(short.clone());
    }
    None
}

/// The counted resource that the next task or gang lacks.
fn short_of_pieces(
    scratch: &Scratch<'_>,
    looked: &ExaminedClaim<'_>,
    shape: &ShapeState<'_>,
) -> Option<Short> {
    let view = scratch.view;
    let free = |kind| {
        let free = view.free.get(kind);
        free.saturating_sub(scratch.taken.get(kind))
    };
    let (kind, want, have) = view.short_of_pieces(shape.entry, least_of(view, looked), free)?;
    Some(Short { kind, want, have })
}

/// How many tasks have to start together next.
fn least_of(view: &View, looked: &ExaminedClaim<'_>) -> u32 {
    if !looked.claim.terms.mind_others() || looked.placed > 0 {
        return 1;
    }
    let members = view.members(looked.framework, looked.id);
    place::least(looked.claim, members).max(1)
}

/// A claim, other than this one, that was booked where this one fitted before the round.
fn behind(
    scratch: &Scratch<'_>,
    number: usize,
    shape: &ShapeState<'_>,
    verdict: &Verdict,
    hidden: Refused<'_>,
) -> Option<usize> {
    match hidden {
        None => verdict
            .bookers
            .iter()
            .copied()
            .find(|booker| *booker != number),
        Some(_) => {
            let mut found = None;
            each_fit_before(scratch, shape, hidden, |booker| {
                if booker == number {
                    return ControlFlow::Continue(());
                }
                found = Some(booker);
                ControlFlow::Break(())
            });
            found
        }
    }
}

/// Shows who was booked on the agents that fitted the shape before the round and were not hidden.
fn each_fit_before(
    scratch: &Scratch<'_>,
    shape: &ShapeState<'_>,
    hidden: Refused<'_>,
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
        let mut over = false;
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
            let refused = hidden.and_then(|refused| refused.get(&agent));
            if refused
                .is_some_and(|refused| refused.hides(Some(shape.shape), free, view.topology(agent)))
            {
                return ControlFlow::Continue(());
            }
            for booker in bookers {
                if each(booker).is_break() {
                    over = true;
                    return ControlFlow::Break(());
                }
            }
            ControlFlow::Continue(())
        });
        if over {
            return;
        }
    }
}

fn judge(view: &View, scratch: &mut Scratch<'_>, shape: &ShapeState<'_>) -> Verdict {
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
        infeasible: infeasible(view, shape).or_else(|| never_together(view, shape)),
        bookers,
        short: short(view, scratch, shape),
    }
}

/// The shortage, if no empty agent could run the shape or a counted resource's total is too low.
pub(crate) fn infeasible(view: &View, shape: &ShapeState<'_>) -> Option<Short> {
    let least = shape.want.terms.min;
    let pieces = view.short_of_pieces(shape.entry, least, |kind| view.active.get(kind));
    if let Some((kind, want, have)) = pieces {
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
    Some(miss.map_or_else(no_place, |miss| short_of(&miss)))
}

/// The tasks that would start together if nothing else ran, where those are too few.
fn never_together(view: &View, shape: &ShapeState<'_>) -> Option<Short> {
    if !shape.want.terms.mind_others() {
        return None;
    }
    let apart = place::starts_when_empty(view, shape).err()?;
    Some(apart.short())
}

/// Every node that is large enough is ruled out by a constraint.
fn no_place() -> Short {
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
    let now = scratch.resources(&closest)?;
    let miss = fit_on(shape.shape, &now, view.topology(closest.agent)).err();
    let short = miss.map_or_else(no_place, |miss| short_of(&miss));
    Some((Code::NoShape, short))
}

pub(crate) fn short_of(miss: &Miss) -> Short {
    let (kind, want, have) = miss.amounts();
    Short { kind, want, have }
}
