//! What a claim takes from a booking that it displaces, and what that booking keeps.

use mete_model::Resources;
use mete_model::quota::{Cause, Charge, Kind};

use super::agent_search::agents_for;
use super::judge::Judge;
use super::planner::Tenure;
use super::problem::Claimant;
use super::schedule::Schedule;
use super::shortage::short_at;
use super::trial::Trial;
use crate::quota::ownership::{leading_kinds, unused};

impl Judge<'_> {
    /// Whether an owned claim may keep a victim of its own role that another ticket chose.
    pub(super) fn takes_over(&self, index: usize) -> bool {
        let (planner, role) = (self.planner, self.claim.role);
        planner.unit(index).role == role
            && planner.unit(index).band <= self.claim.band
            && !matches!(planner.tenure(index), Tenure::Resident(_))
            && self
                .leads(role, planner.charge(index))
                .all(|kind| self.borrows(role, kind))
    }
}

impl Schedule<'_> {
    /// Whether the victims that a booking names first make all its room.
    #[must_use]
    pub fn frees_own_room(&self, index: usize) -> bool {
        let booking = &self.bookings[index];
        booking
            .slots
            .chunk_by(|one, other| one.0 == other.0)
            .all(|slots| {
                let (agent, mut freed) = (slots[0].0, Resources::default());
                for &victim in &booking.victims {
                    let unit = self.planner.unit(victim);
                    if unit.agent == agent && self.bookings_of(victim).min() == Some(index) {
                        freed.add(&unit.resources);
                    }
                }
                freed.contains(&booking.need_on(agent))
            })
    }

    /// The slots that their role's own guarantee covers. One that it covers in part counts too, unless
    /// the role `rival` owns that kind.
    #[must_use]
    pub fn owned_slots(&self, index: usize, rival: usize) -> Vec<(usize, Resources)> {
        let (planner, booking) = (&self.planner, &self.bookings[index]);
        let guarantee = |role: usize| &planner.cluster().roles[role].guarantee;
        let (mut slots, mut rest) = (booking.slots.clone(), Charge::default());
        slots.retain(|it| planner.owner(it.0).is_none());
        slots.iter().for_each(|it| rest.add(&Charge::of(&it.1)));
        slots.retain(|(_, slot)| {
            let (own, task) = (guarantee(booking.role), Charge::of(slot));
            let usage = |kind: &Kind| {
                planner
                    .counted(booking.role, kind)
                    .saturating_sub(rest.get(kind))
            };
            let is_owned = leading_kinds(own, &task).into_iter().any(|lead| {
                let left = unused(own, lead, |it| task.get(it) > 0, &usage);
                left >= task.get(lead)
                    || left > 0 && planner.up(rival).all(|it| guarantee(it).get(lead) == 0)
            });
            rest.subtract(&task);
            is_owned
        });
        slots
    }

    /// Those of the bookings whose owned tasks would yield to an owner, for a kind that they borrow. Each
    /// comes with its other slots.
    #[must_use]
    pub fn yielding(
        &self,
        claim: &Claimant,
        indexes: &[usize],
    ) -> Vec<(usize, Vec<(usize, Resources)>)> {
        let planner = &self.planner;
        let Ok(mut judge) = Judge::new(planner, claim) else {
            return Vec::new();
        };
        judge.padding = judge.find_padding();
        judge.scope = judge.scopes().into_iter().next();
        let (agents, rule) = (agents_for(&judge), Trial::new(&judge, Cause::R1L).contest);
        let yielding = indexes.iter().filter_map(|&index| {
            let booking = &self.bookings[index];
            if judge.scope.is_none() || !judge.reaches(booking.role, &rule) {
                return None;
            }
            let all = booking.charge();
            let can_give = |role: usize, kind: usize| {
                let usage = |kind: usize| planner.counted(role, &judge.kinds[kind]);
                usage(kind).saturating_sub(judge.owned(role, kind, usage))
                    >= all.get(&judge.kinds[kind])
            };
            let by_agent = booking.slots.chunk_by(|one, other| one.0 == other.0);
            let firm = by_agent.filter(|slots| {
                let (agent, slot) = (slots[0].0, &slots[0].1);
                planner.owner(agent).is_some() || agents.binary_search(&agent).is_err() || {
                    let contest = judge.contest(&rule, 1, short_at(&judge, agent, 1));
                    !judge.task_yields((booking.role, agent, &Charge::of(slot)), &contest, can_give)
                }
            });
            let firm: Vec<_> = firm.flatten().cloned().collect();
            (firm.len() < booking.slots.len()).then_some((index, firm))
        });
        yielding.collect()
    }
}
