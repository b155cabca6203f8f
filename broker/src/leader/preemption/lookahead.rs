//! Plans as if the offers that are held back had started, to find the tasks that would be preempted at
//! once. Their units follow those of the runs in the working copy.

use std::borrow::Cow;
use std::collections::BTreeMap;

use mete_allocator::Placement;
use mete_allocator::reclaim::{Cluster, Unit};
use mete_model::fit_on;
use mete_model::quota::{Cause, Charge};
use mete_state::Command;

use super::candidates::Candidate;
use super::passes::Passes;
use super::planning::Planning;
use super::snapshot::{Snapshot, Sources};

/// Returns tickets that earmark the room of such tasks for the claims that need no other victim, and
/// the placements of all such tasks.
pub(super) fn plan<'a>(
    sources: Sources<'a>,
    mut queue: Vec<Candidate<'a>>,
    max_classes: usize,
) -> (Vec<Command>, Vec<Placement>) {
    let mut placed = BTreeMap::<_, u32>::new();
    for it in sources.assumed {
        *placed.entry((it.framework, it.claim.as_ref())).or_default() += it.slots;
    }
    queue.retain_mut(|candidate| {
        candidate.claims.retain_mut(|(record, tasks)| {
            let placed = placed.get(&(record.framework, Some(&record.claim.id)));
            *tasks = tasks.saturating_sub(placed.copied().unwrap_or(0));
            *tasks > 0 && !(placed.is_some() && record.claim.terms.mind_others())
        });
        !candidate.is_set && !candidate.claims.is_empty()
    });
    if queue.is_empty() {
        return (Vec::new(), Vec::new());
    }
    let mut passes = Passes::new(Planning::of(sources), BTreeMap::new(), max_classes);
    passes.serve_guarantees(&mut queue);
    passes.serve_bands(&mut queue);
    let mut planning = passes.planning;
    let runs = planning.snapshot.runs.len();
    let futile = (runs..)
        .zip(&planning.snapshot.assumed)
        .filter(|(unit, _)| planning.schedule.bookings_of(*unit).next().is_some())
        .map(|(_, it)| (*it).clone())
        .collect();
    for (index, mut draft) in std::mem::take(&mut planning.drafts) {
        let mut booking = planning.schedule.bookings()[index].clone();
        if booking.victims.iter().min().is_some_and(|it| *it >= runs) {
            booking.victims.clear();
            booking.frees_quota.clear();
            if draft.cause == Cause::R1L {
                draft.cause = Cause::R1;
            }
            planning.schedule.replace(index, booking);
            planning.drafts.insert(index, draft);
            planning.displacing.insert(index);
        }
    }
    (planning.commands(), futile)
}

impl<'a> Snapshot<'a> {
    /// Adds a unit for each task of the assumed placements.
    pub(super) fn add_assumed(&mut self, sources: Sources<'a>, cluster: &mut Cluster<'a>) {
        let (state, mut gangs) = (sources.state, BTreeMap::new());
        for it in sources.assumed {
            let (Some(record), Some(role), Ok(agent)) = (
                it.claim
                    .as_ref()
                    .and_then(|id| state.claim(it.framework, id)),
                self.roles.leaf(&it.role),
                self.agents.binary_search(&it.agent),
            ) else {
                continue;
            };
            let (claim, together) = (&record.claim, state.start_together(record));
            let gang = (together > 1).then(|| {
                *gangs.entry((it.framework, &claim.id)).or_insert_with(|| {
                    cluster.gangs.push(together);
                    cluster.gangs.len() - 1
                })
            });
            let mut next = Some(role);
            while let Some(index) = next {
                cluster.roles[index].used.add(&Charge::of(&it.resources));
                next = cluster.roles[index].parent;
            }
            let (node, mut rest) = (&mut cluster.agents[agent], it.resources.clone());
            node.free.saturating_subtract(&rest);
            for _ in 0..it.slots {
                let Ok(task) = fit_on(&claim.shape, &rest, node.topology.as_deref()) else {
                    break;
                };
                rest.saturating_subtract(&task);
                cluster.units.push(Unit {
                    role,
                    agent,
                    resources: Cow::Owned(task),
                    band: state.terms_of(it.framework, claim).band,
                    gang,
                    states_cost: true,
                    host: node.owner,
                    no_reclaim: claim.terms.no_reclaim,
                    ..Unit::default()
                });
                self.assumed.push(it);
            }
        }
    }
}
