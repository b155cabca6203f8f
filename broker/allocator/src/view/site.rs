//! Each agent's labels, device attributes and topology (its *site*), and the constraint checks on
//! them. Sites rarely change, so they are patched separately from free resources.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::constraints::TAINT;
use mete_model::{
    AgentId, ClaimId, ClaimTerms, DeviceShare, FrameworkId, Resources, Shape, Topology,
};

use super::records::Attributes;
use super::{Change, ClaimView, Site, View};
use crate::round::Placement;

static NONE: Attributes = BTreeMap::new();

impl View {
    /// The part of [`View::audit`] that is about sites and members.
    pub(super) fn audit_of_sites(&self) -> String {
        let (sites, members) = (&self.sites, &self.members);
        format!(
            "sites {sites:?}
members {members:?}
"
        ) + &self.audit_of_taints()
    }

    /// The site of an agent.
    #[must_use]
    pub fn site(&self, agent: AgentId) -> Option<&Site> {
        self.sites.get(&agent)
    }

    /// The topology by which an agent's cores and devices are picked.
    #[must_use]
    pub fn topology(&self, agent: AgentId) -> Option<&Topology> {
        self.sites.get(&agent)?.for_picking().map(Arc::as_ref)
    }

    /// The topology for counting the tasks that fit. It has no weighted links if they cannot change
    /// the count, so that only the agent that gets a task pays for the search among its GPUs.
    pub(crate) fn topology_to_count(&self, shape: &Shape, agent: AgentId) -> Option<&Topology> {
        if shape.devices.len() > 1 || !shape.layout.is_any() || self.depends_on_counters(shape) {
            return self.topology(agent);
        }
        self.sites.get(&agent)?.topology.as_deref()
    }

    /// Adds a placement to its claim's members, if the claim has gang, affinity or spread terms.
    pub(crate) fn join(&mut self, placement: &Placement) {
        let framework = placement.framework;
        let Some(id) = &placement.claim else {
            return;
        };
        let claim = self.claim(framework, id);
        if !claim.is_some_and(|claim| claim.terms.mind_others()) {
            return;
        }
        let mut members = self.members(framework, id).cloned().unwrap_or_default();
        let on_agent = members.entry(placement.agent).or_default();
        *on_agent = on_agent.saturating_add(placement.slots);
        self.patch(Change::Members(framework, id.clone(), members));
    }

    /// How many sets of its super-gang must start together for a claim to start; 0 if it has tasks
    /// or no super-gang.
    pub(crate) fn missing_sets(&self, framework: FrameworkId, id: &ClaimId) -> usize {
        let has_members = |id: &ClaimId| self.members(framework, id).is_some();
        let sets = self
            .claim(framework, id)
            .and_then(|it| it.terms.sets.as_ref());
        sets.filter(|_| !has_members(id))
            .map_or(0, |sets| sets.missing(has_members))
    }

    /// The sets of a claim's super-gang that have no task, and wait for at least their minimum.
    pub(crate) fn waiting_sets(
        &self,
        framework: FrameworkId,
        id: &ClaimId,
    ) -> impl Iterator<Item = (&ClaimId, &ClaimView)> {
        self.claim(framework, id).into_iter().flat_map(move |own| {
            let ids = own.terms.sets.iter().flat_map(|sets| &sets.claims);
            ids.filter(move |id| self.members(framework, id).is_none())
                .filter_map(move |id| Some((id, self.claim(framework, id)?)))
                .filter(|(_, it)| it.role == own.role && it.terms.sets == own.terms.sets)
                .filter(|(_, it)| it.remaining >= it.terms.min)
        })
    }

    /// Whether some agent has CPUs on which no shared task runs.
    pub(crate) fn has_isolated(&self) -> bool {
        !self.isolated.is_empty()
    }

    /// Whether shared counters may prevent an agent from granting all devices of a shape at once.
    pub(crate) fn depends_on_counters(&self, shape: &Shape) -> bool {
        self.with_counters > 0 && shape.devices.iter().any(|want| want.count > 1)
    }

    pub(crate) fn has_no_taints(&self) -> bool {
        self.tainted.is_empty()
    }

    /// The value of a label of an agent.
    #[must_use]
    pub fn label(&self, agent: AgentId, label: &str) -> Option<&str> {
        let site = self.sites.get(&agent)?;
        site.labels.get(label).map(String::as_str)
    }

    /// Whether a claim's node constraints and tolerations admit an agent.
    #[must_use]
    pub fn admits(&self, terms: &ClaimTerms, agent: AgentId) -> bool {
        let constraints = &terms.constraints;
        if constraints.nodes.is_empty() && !self.tainted.contains(&agent) {
            return true;
        }
        let site = self.sites.get(&agent);
        constraints.admit(site.map_or(&NONE, |site| &site.labels))
    }

    /// Whether an agent has devices that only some claims may use.
    pub(crate) fn has_restricted_devices(&self, agent: AgentId) -> bool {
        let mut devices = self
            .agent(agent)
            .into_iter()
            .flat_map(|it| &it.total.devices);
        devices.any(|it| it.id.is_pod_only() || it.is_mig_instance())
    }

    /// Resources of an agent without the devices that a claim may not get.
    pub(crate) fn suitable<'r>(
        &self,
        (shape, terms): (&Shape, &ClaimTerms),
        agent: AgentId,
        resources: Cow<'r, Resources>,
    ) -> Cow<'r, Resources> {
        if !terms.constraints.may_exclude(shape, &resources) {
            return resources;
        }
        let site = self.sites.get(&agent);
        let is_admitted = |share: &DeviceShare| {
            let known = site.and_then(|site| site.devices.get(&share.id));
            let constraints = &terms.constraints;
            constraints.is_open_to(shape, share)
                && constraints.admit_device(&share.class, known.unwrap_or(&NONE))
        };
        if resources.devices.iter().all(is_admitted) {
            return resources;
        }
        let mut suitable = resources.into_owned();
        suitable.devices.retain(is_admitted);
        Cow::Owned(suitable)
    }

    /// The first constraint that keeps a claim's tasks off an agent, and whether it is a taint.
    pub(crate) fn ruled_out_by(
        &self,
        terms: &ClaimTerms,
        agent: AgentId,
    ) -> Option<(String, bool)> {
        let labels = self.sites.get(&agent).map_or(&NONE, |site| &site.labels);
        let constraints = &terms.constraints;
        let failed = constraints.nodes.iter().find(|test| !test.holds(labels));
        if let Some(failed) = failed {
            return Some((failed.to_string(), false));
        }
        let taints = labels.iter().filter_map(|(name, value)| {
            let name = name.strip_prefix(TAINT)?;
            let mut tolerated = constraints.tolerates.iter();
            let tolerated = tolerated.any(|one| one.covers(name, value));
            (!tolerated).then_some((name, value))
        });
        let (name, value) = taints.into_iter().next()?;
        let taint = if value.is_empty() {
            name.to_owned()
        } else {
            format!("{name}={value}")
        };
        Some((taint, true))
    }
}
