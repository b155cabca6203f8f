//! Places super-gangs: enough of their sets get their minimum in one turn, or all are rolled back.

use mete_model::AgentId;

use super::Fill;
use super::booking::Part;
use crate::contend::Domain;
use crate::gpu_room::wanted_gpus;
use crate::place::{self, GangShortfall, PlacementRequest};
use crate::round::Pass;
use crate::view::{ClaimView, QueueKey};

impl Fill<'_> {
    /// Places a gang together with the other sets that it needs to start.
    pub(super) fn place_sets(&mut self, index: usize, head: usize) {
        let examined = self.examined.get(head);
        let missing = examined.map_or(0, |it| self.view.missing_sets(it.framework, it.id));
        if missing > 1 {
            self.try_sets(index, head, missing);
        } else {
            self.place_together(index, head, Part::All);
        }
    }

    /// Books each set in turn, so that the next sees what remains. Rolls back if too few fit.
    fn try_sets(&mut self, index: usize, head: usize, missing: usize) -> Option<()> {
        let sets = self.examine_sets(index, head)?;
        let contender = self.contenders.get(index)?;
        let (role, outstanding) = (contender.role, contender.outstanding);
        let booked = (
            self.scratch.clone(),
            self.role_table.clone(),
            self.served.clone(),
        );
        let counted = (
            contender.held.clone(),
            self.roles.get(role)?.held.clone(),
            self.outstanding.get(outstanding)?.amounts.clone(),
            self.outstanding.get(outstanding)?.room,
        );
        let saved_claims = sets.iter().map(|at| self.examined.get(*at).cloned());
        let saved_claims: Vec<_> = saved_claims.collect::<Option<_>>()?;

        self.place_together(index, head, Part::FirstSet);
        if self.examined.get(head)?.placed == 0 {
            return None;
        }
        let mut have: usize = 0;
        for set in &sets {
            if self.examined.get(*set)?.placed == 0 {
                self.place_together(index, *set, Part::FurtherSet);
            }
            have = have.saturating_add(usize::from(self.examined.get(*set)?.placed > 0));
        }
        if have >= missing {
            return Some(());
        }

        let agents_examined = self.scratch.agents_examined;
        (self.scratch, self.role_table, self.served) = booked;
        // The copy counts against the round's work limit.
        self.scratch.agents_examined = agents_examined.saturating_add(self.scratch.drafts.len());
        (
            self.contenders.get_mut(index)?.held,
            self.roles.get_mut(role)?.held,
            self.outstanding.get_mut(outstanding)?.amounts,
            self.outstanding.get_mut(outstanding)?.room,
        ) = counted;
        for (set, saved) in sets.into_iter().zip(saved_claims) {
            self.caps
                .set_placed(saved.framework, saved.id, saved.placed);
            self.caps
                .set_nodes(saved.framework, saved.id, &mut self.scratch.agents_of(set));
            *self.examined.get_mut(set)? = saved;
        }
        // In an earlier pass the cause may be the quota, which the next pass relaxes.
        if self.pass == Pass::Spill {
            self.examined.get_mut(head)?.shortfall = Some(GangShortfall::sets(missing, have));
        }
        None
    }

    /// The agents that a set of a super-gang should be close to: those of the sets that have a place,
    /// or else some that could hold all sets.
    pub(super) fn agents_of_sets(&mut self, head: usize) -> Vec<AgentId> {
        let own = self.examined.get(head);
        let Some((framework, sets)) =
            own.and_then(|it| Some((it.framework, it.claim.terms.sets.as_ref()?)))
        else {
            return Vec::new();
        };
        let running = sets
            .claims
            .iter()
            .filter_map(|id| self.view.members(framework, id));
        let booked = self.scratch.drafts.iter().filter(|draft| {
            let claim = self.examined.get(draft.to);
            claim.is_some_and(|it| it.framework == framework && sets.claims.contains(it.id))
        });
        let agents: Vec<_> = running
            .flat_map(|it| it.keys().copied())
            .chain(booked.map(|it| it.agent))
            .collect();
        if agents.is_empty() {
            self.room_for_sets(head).unwrap_or_default()
        } else {
            agents
        }
    }

    /// Where the waiting sets would go if all their tasks were counted in those of the largest set.
    fn room_for_sets(&mut self, head: usize) -> Option<Vec<AgentId>> {
        let (view, own) = (self.view, self.examined.get(head)?);
        let sets = || view.waiting_sets(own.framework, own.id).map(|it| it.1);
        let has_gpus = sets().any(|it| wanted_gpus(&it.shape) > 0);
        let task = |it: &ClaimView| {
            if has_gpus {
                wanted_gpus(&it.shape)
            } else {
                it.shape.cpu_in_all().0
            }
        };
        let size = |it: &ClaimView| task(it).saturating_mul(it.terms.min.into());
        let largest = sets().max_by_key(|it| size(it))?;
        let tasks = sets()
            .map(size)
            .fold(0, u64::saturating_add)
            .div_ceil(task(largest).max(1));
        let (want, entry) = view.want(largest)?;
        let tasks = u32::try_from(tasks).ok()?;
        let request = PlacementRequest {
            shape: &self.scratch.shape(want, entry),
            exclusions: own.exclusions(view, self.stage.precedence(self.pass)),
            members: None,
            min_tasks: largest.terms.min,
            max_tasks: tasks,
            goal: Some(tasks),
            near: &[],
            max_switches: view.max_switches(largest),
        };
        let chosen = place::choose(&mut self.scratch, &request).ok()?;
        Some(chosen.iter().map(|it| it.0.entry.agent).collect())
    }

    /// The indexes among the examined claims of this set and all that wait with it.
    fn examine_sets(&mut self, index: usize, head: usize) -> Option<Vec<usize>> {
        let (view, examined) = (self.view, self.examined.get(head)?);
        let (framework, own) = (examined.framework, examined.id);
        let mut sets = vec![head];
        for (id, claim) in view.waiting_sets(framework, own).filter(|it| it.0 != own) {
            let contender = self.contenders.get(index)?;
            let (queue, key) = (contender.queue, QueueKey::of(id, claim));
            let key = queue.sources.iter().find_map(|it| it.keys.get(&key))?;
            let existing = contender.examined_by_key.get(key).copied();
            let set = existing
                .or_else(|| self.add_examined(framework, key, (Domain::All, None), false))?;
            self.contenders
                .get_mut(index)?
                .examined_by_key
                .insert(key, set);
            sets.push(set);
        }
        Some(sets)
    }
}
