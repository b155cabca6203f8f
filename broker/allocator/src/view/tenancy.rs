//! Owned agents. Work on them does not count against guaranteed amounts.

use std::collections::BTreeMap;

use mete_model::quota::Charge;
use mete_model::{AgentId, RolePath};

use super::indexes::OwnedNodes;
use super::{Tenancy, View};

impl View {
    /// Whether any role owns nodes or sets more than a weight.
    pub(crate) fn has_quota(&self) -> bool {
        self.roles_with_quota > 0 || self.has_owned_nodes()
    }

    pub(crate) fn has_owned_nodes(&self) -> bool {
        !self.tenancies.owners.is_empty()
    }

    pub(crate) fn owner(&self, agent: AgentId) -> Option<&RolePath> {
        self.tenancies.of_agent.get(&agent)?.owner.as_ref()
    }

    /// Whether the role or an ancestor owns the agent.
    pub(crate) fn is_own_node(&self, role: &RolePath, agent: AgentId) -> bool {
        self.owner(agent).is_some_and(|it| role.is_within(it))
    }

    /// The owners of nodes among a role and its ancestors, nearest first.
    pub(crate) fn owners_above(
        &self,
        role: usize,
    ) -> impl Iterator<Item = (&RolePath, &OwnedNodes)> {
        let first = self.has_owned_nodes().then_some(role);
        std::iter::successors(first, |it| self.role_entries.at(*it)?.parent).filter_map(|it| {
            self.tenancies
                .owners
                .get_key_value(self.role_entries.key(it)?)
        })
    }

    pub(crate) fn is_tainted(&self, agent: AgentId) -> bool {
        self.tainted.contains(&agent)
    }

    pub(super) fn patch_tenancy(&mut self, id: AgentId, tenancy: Option<Tenancy>) {
        self.count_tenancy(id, false);
        match tenancy {
            Some(tenancy) => self.tenancies.of_agent.insert(id, tenancy),
            None => self.tenancies.of_agent.remove(&id),
        };
        self.count_tenancy(id, true);
    }

    /// Adds an agent to the sums, or removes it.
    pub(super) fn count_tenancy(&mut self, id: AgentId, is_added: bool) {
        let all = &mut self.tenancies;
        let Some(tenancy) = all.of_agent.get(&id) else {
            return;
        };
        let apply = if is_added {
            Charge::add
        } else {
            Charge::subtract
        };
        let count = |sums: &mut BTreeMap<RolePath, Charge>, role: &RolePath, held: &Charge| {
            let sum = sums.entry(role.clone()).or_default();
            apply(sum, held);
            if sum.is_zero() {
                sums.remove(role);
            }
        };
        for (role, held) in &tenancy.uncounted {
            count(&mut all.uncounted, role, held);
        }
        let agent = self
            .agents
            .get(&id)
            .map(|it| &it.view)
            .filter(|it| it.active);
        let Some((owner, agent)) = tenancy.owner.as_ref().zip(agent) else {
            return;
        };
        let nodes = all.owners.entry(owner.clone()).or_default();
        apply(&mut nodes.capacity, &Charge::of(&agent.total));
        if agent.schedulable {
            apply(&mut nodes.free, &Charge::of(&agent.free));
        }
        for (role, held) in tenancy.uncounted.iter().filter(|it| it.0.is_within(owner)) {
            apply(&mut nodes.used, held);
            count(&mut all.resident, role, held);
        }
        if is_added {
            nodes.agents.insert(id);
        } else if nodes.agents.remove(&id) && nodes.agents.is_empty() {
            all.owners.remove(owner);
        }
    }
}
