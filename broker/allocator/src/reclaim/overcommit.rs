//! Chooses the victims on an agent whose grants exceed its total.

use std::collections::BTreeMap;

use mete_model::quota::{Charge, Kind};

use super::planner::{Planner, Tenure};
use crate::quota::ownership::{leading_kinds, owned};

impl Planner<'_> {
    /// Indexes of borrowed units that free `excess` on an agent, or as much of it as they can.
    ///
    /// Gangs go last, and whole. Before them go the units that `is_late` names; otherwise the lowest
    /// band and the youngest go first. If that is not enough, units that `lost_race` go even if they
    /// are owned.
    #[must_use]
    pub fn relieve(
        &self,
        agent: usize,
        excess: &Charge,
        is_late: impl Fn(usize) -> bool,
        lost_race: impl Fn(usize) -> bool,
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
            (
                unit.gang.is_some(),
                is_late(*index),
                unit.band,
                unit.protected,
                unit.age,
            )
        });
        let mut victims = Vec::new();
        let borrowed = order.iter().map(|index| (*index, false));
        for (index, is_new) in borrowed.chain(order.iter().map(|index| (*index, true))) {
            let pick = self.ending_with(index, &victims);
            let with_pick = [&victims[..], &pick].concat();
            let may_go = || match is_new {
                true => pick.iter().all(|unit| lost_race(*unit)),
                false => self.are_borrowed(&with_pick),
            };
            if missing(&with_pick) != missing(&victims) && may_go() {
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

    /// Whether the victims' roles and their ancestors keep their guarantees.
    fn are_borrowed(&self, victims: &[usize]) -> bool {
        let mut losses: BTreeMap<usize, Charge> = BTreeMap::new();
        for &unit in victims
            .iter()
            .filter(|it| self.tenure(**it) == Tenure::Counted)
        {
            for role in self.up(self.unit(unit).role) {
                losses.entry(role).or_default().add(self.charge(unit));
            }
        }
        let keeps = |role: usize, unit: usize| {
            let guarantee = &self.cluster().roles[role].guarantee;
            let before = |kind: &Kind| {
                self.used(role)
                    .get(kind)
                    .saturating_sub(self.uncounted(role, kind, false))
            };
            let after = |kind: &Kind| before(kind).saturating_sub(losses[&role].get(kind));
            let mut leads = leading_kinds(guarantee, self.charge(unit)).into_iter();
            leads.all(|kind| owned(guarantee, kind, &before) == owned(guarantee, kind, &after))
        };
        victims.iter().all(|&unit| {
            !self.unit(unit).no_reclaim
                && match self.tenure(unit) {
                    Tenure::Counted => self.up(self.unit(unit).role).all(|role| keeps(role, unit)),
                    Tenure::Resident(_) => false,
                    Tenure::Guest => true,
                }
        })
    }
}
