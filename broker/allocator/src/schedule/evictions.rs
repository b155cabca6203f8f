//! Ends tasks for which no claim waits: those above a lowered limit, and those on an overcommitted node.

use mete_model::quota::{Charge, RoleQuota};
use mete_model::{RolePath, Span};

use super::cluster::{Cluster, Fate, Task};
use super::input::{Overcommit, Rule, Ticket};
use super::ledger::ROOT;

impl<'a> Cluster<'a> {
    /// The new tickets for these causes.
    pub(super) fn evict_named(&mut self) -> Vec<Ticket> {
        let work = self.work;
        let mut tickets: Vec<Ticket> = work
            .overcommitted
            .iter()
            .filter_map(|it| self.relieve(it))
            .collect();
        tickets.extend(
            work.over_limit
                .iter()
                .filter_map(|it| self.enforce_limit(it)),
        );
        tickets
    }

    /// Frees a node's excess: tasks before pods, gangs last, and owned tasks only if they lost a race.
    fn relieve(&mut self, overcommit: &Overcommit) -> Option<Ticket> {
        let node = self.node_of(overcommit.agent)?;
        let may_go = |task: &Task<'_>| {
            task.running().is_some_and(|it| {
                let has_lost_race = overcommit.lost_race.contains(&(it.key.0, it.key.1.clone()));
                !it.no_reclaim && (task.cover == ROOT || has_lost_race)
            })
        };
        let mut order = self.nodes[node].tasks.clone();
        order.sort_by_cached_key(|index| {
            let task = &self.tasks[*index];
            let is_pod = task.running().is_some_and(|it| it.is_pod);
            (
                task.cover != ROOT,
                task.gang.is_some(),
                is_pod,
                self.price(&[*index], ROOT),
            )
        });
        let excess = |cluster: &Self, victims: &[usize]| {
            let mut excess = overcommit.excess.clone();
            let here = victims
                .iter()
                .map(|it| &cluster.tasks[*it])
                .filter(|it| it.node == node);
            here.for_each(|it| excess.subtract(&it.charge));
            excess
        };
        self.evict(order, may_go, excess, overcommit.grace)
    }

    /// Brings a role back under its limit. What its children borrow goes first, and `no_reclaim` work last.
    fn enforce_limit(&mut self, path: &RolePath) -> Option<Ticket> {
        let top = self.ledger.row(path)?;
        let mut order: Vec<usize> = (0..self.tasks.len()).collect();
        order.retain(|it| self.ledger.is_within(self.tasks[*it].role, top));
        // A victim on an unreachable node keeps its quota, but nothing more need end in its place.
        let mut leaving = Charge::default();
        order.retain(|index| {
            let task = &self.tasks[*index];
            let is_leaving = task
                .running()
                .is_some_and(|it| it.is_lost && (it.is_stopping || it.notice.is_some()));
            if is_leaving {
                leaving.add(&task.charge);
            }
            !is_leaving
        });
        order.sort_by_cached_key(|index| {
            let (task, unit) = (&self.tasks[*index], self.ending_with(*index));
            let price = self.price(&[*index], task.role);
            (
                task.running().map(|it| it.no_reclaim),
                price.severity,
                unit.len() > 1,
                price,
            )
        });
        let excess = |cluster: &Self, _: &[usize]| {
            let role = &cluster.ledger.roles[top];
            let excess = role.limit.iter().map(|(kind, limit)| {
                let staying = role.used.get(kind).saturating_sub(leaving.get(kind));
                (kind.clone(), staying.saturating_sub(*limit))
            });
            excess.collect()
        };
        let grace = self.ledger.roles[top].quota(self.view).map(|it| it.grace);
        let grace = grace.unwrap_or_else(|| RoleQuota::default().grace);
        let ticket = self.evict(order, |_| true, excess, grace)?;
        let role = Some(path.clone());
        Some(Ticket { role, ..ticket })
    }

    /// Ends tasks in order while that lowers an excess, and spares those that a later one made needless.
    fn evict(
        &mut self,
        order: Vec<usize>,
        may_go: impl Fn(&Task<'a>) -> bool,
        excess: impl Fn(&Self, &[usize]) -> Charge,
        grace: Span,
    ) -> Option<Ticket> {
        let deadline = self.view.now().after(grace);
        let mut units: Vec<Vec<usize>> = Vec::new();
        for index in order {
            let (unit, before) = (self.ending_with(index), excess(self, &units.concat()));
            let can_go =
                |task: &Task<'a>| task.running().is_some_and(|it| !it.is_fixed) && may_go(task);
            if before.is_zero() {
                break;
            }
            if self.tasks[index].stays() && unit.iter().all(|it| can_go(&self.tasks[*it])) {
                let with_unit = [units.concat(), unit.clone()].concat();
                if self.attempt(|cluster| {
                    cluster.end(&unit, deadline, None);
                    excess(cluster, &with_unit) != before
                }) {
                    units.push(unit);
                }
            }
        }
        for at in (0..units.len()).rev() {
            let (before, unit) = (excess(self, &units.concat()), units.remove(at));
            let others = units.concat();
            let is_spared = self.attempt(|cluster| {
                unit.iter()
                    .for_each(|it| cluster.set_fate(*it, Fate::Stays));
                // One member cannot stay if the rest of its gang has ended since.
                let gang = cluster.tasks[unit[0]].gang;
                let is_alone = gang.is_some()
                    && unit.len() == 1
                    && others.iter().any(|it| cluster.tasks[*it].gang == gang);
                !is_alone && excess(cluster, &others) == before
            });
            if !is_spared {
                units.insert(at, unit);
            }
        }
        let victims = self.keys(units.concat());
        (!victims.is_empty()).then(|| Ticket {
            victims,
            ..Ticket::new(Rule::Limit, deadline)
        })
    }
}
