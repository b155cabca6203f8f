//! Chooses the victims on an agent whose grants exceed its total.

use std::collections::BTreeMap;

use mete_model::quota::{Charge, Kind};

use super::planner::Planner;
use crate::quota::companions::{brings, rank};

impl Planner<'_> {
    /// Indexes of borrowed units that free `excess` on an agent, or as much of it as they can.
    ///
    /// Gangs go last, and whole. Before them go the units that `is_late` names; otherwise the lowest
    /// band and the youngest go first.
    #[must_use]
    pub fn relieve(
        &self,
        agent: usize,
        excess: &Charge,
        is_late: impl Fn(usize) -> bool,
    ) -> Vec<usize> {
        let missing = |victims: &[usize]| {
            let mut missing = excess.clone();
            let here = victims.iter().filter(|it| self.unit(**it).agent == agent);
            here.for_each(|unit| missing.subtract(self.charge(*unit)));
            missing
        };
        let mut order = self.on_agent.get(agent).cloned().unwrap_or_default();
        order.sort_by_key(|index| {
            let unit = self.unit(*index);
            (unit.gang.is_some(), is_late(*index), unit.band, unit.age)
        });
        let mut victims = Vec::new();
        for index in order {
            let pick = self.ending_with(index, &victims);
            let with_pick = [&victims[..], &pick].concat();
            if missing(&with_pick) != missing(&victims) && self.are_borrowed(&with_pick, excess) {
                victims = with_pick;
            }
        }
        // A large victim may have made earlier ones unnecessary.
        let is_single = |unit: &usize| self.unit(*unit).gang.is_none();
        for unit in victims.clone().into_iter().rev().filter(is_single) {
            let without: Vec<usize> = victims.iter().copied().filter(|it| *it != unit).collect();
            if missing(&without) == missing(&victims) {
                victims = without;
            }
        }
        victims
    }

    /// The units that end with this one, beyond `victims`: all of a gang that is at its minimum.
    fn ending_with(&self, index: usize, victims: &[usize]) -> Vec<usize> {
        let stays = |unit: &usize| !self.unit(*unit).leaving && !victims.contains(unit);
        if !stays(&index) {
            return Vec::new();
        }
        let whole = self.unit(index).gang.and_then(|gang| {
            let members: Vec<usize> = self.of_gang[gang].iter().copied().filter(stays).collect();
            (members.len() <= self.cluster().gangs[gang] as usize).then_some(members)
        });
        whole.unwrap_or_else(|| vec![index])
    }

    /// Whether the victims' roles and their ancestors keep their guarantees of the kinds in
    /// `excess`, and of the kinds that bring those along.
    fn are_borrowed(&self, victims: &[usize], excess: &Charge) -> bool {
        let mut losses: BTreeMap<usize, Charge> = BTreeMap::new();
        for &unit in victims {
            for role in self.up(self.unit(unit).role) {
                losses.entry(role).or_default().add(self.charge(unit));
            }
        }
        let counts = |kind: &Kind| {
            let mut short = excess.iter();
            short.any(|(short, _)| short == kind || brings(rank(kind), rank(short)))
        };
        let keeps = |(role, loss): (&usize, &Charge)| {
            let (used, owned) = (self.used(*role), &self.cluster().roles[*role].guarantee);
            let mut kinds = loss.iter().filter(|(kind, _)| counts(kind));
            kinds.all(|(kind, lost)| used.get(kind).saturating_sub(lost) >= owned.get(kind))
        };
        victims.iter().all(|unit| !self.unit(*unit).no_reclaim) && losses.iter().all(keeps)
    }
}
