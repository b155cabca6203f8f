//! The room that the caps of the site policy leave for new tasks.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::policy::{Cap, CapExcess, Key, Limits, Measure};
use mete_model::quota::{Charge, Kind, RoleQuota};
use mete_model::{AgentId, ClassPath, RolePath, Terms};

pub use crate::cap_ledger::{CapCharge, GangId};
use crate::cap_ledger::{Counter, caps_of};
use crate::state::State;

/// A role's share of one kind, as far as work that cannot be preempted is concerned.
#[derive(Clone, Copy, Default)]
struct Commitment {
    /// Its own such work, and what its children own or hold in that way.
    below: u64,
    guarantee: u64,
    /// The owned nodes of its subtree, which come on top of the guarantee.
    nodes: u64,
}

impl State {
    /// The caps that count work with these effective terms. The limits of work that cannot be
    /// preempted are left empty; see [`Self::non_preemptible_limits`].
    #[must_use]
    pub fn caps_of(&self, role: &RolePath, terms: &Terms) -> Vec<(Cap, Limits)> {
        let mut caps = caps_of(self.policy(), role, terms);
        if self.has_budgets() {
            caps.extend(self.rules_of(role, terms).budget_caps());
        }
        caps
    }

    /// What live runs use of a cap.
    #[must_use]
    pub fn cap_usage(&self, cap: &Cap, measure: &Measure) -> u64 {
        if cap.key == Key::Budget {
            return self
                .balance(&cap.scope, self.clock())
                .map_or(0, |it| it.used());
        }
        if self.is_distinct(measure) {
            return self.cap_nodes(cap).len() as u64;
        }
        let counter = self.ledger.caps.counters.get(cap);
        counter.map_or(0, |it| it.get(measure))
    }

    /// Whether caps count distinct nodes in this measure. At older levels, each task counts as a node.
    #[must_use]
    pub fn is_distinct(&self, measure: &Measure) -> bool {
        *measure == Measure::Nodes && self.level() >= crate::SITE_LEVEL
    }

    /// What the jobs under a cap on nodes hold on each of theirs.
    #[must_use]
    pub fn cap_nodes(&self, cap: &Cap) -> &BTreeMap<AgentId, Limits> {
        static NONE: BTreeMap<AgentId, Limits> = BTreeMap::new();
        self.ledger
            .caps
            .counters
            .get(cap)
            .map_or(&NONE, |it| &it.nodes)
    }

    /// Whether a cap already counts the gang as a running job.
    #[must_use]
    pub fn counts_gang(&self, cap: &Cap, gang: &GangId) -> bool {
        let counter = self.ledger.caps.counters.get(cap);
        counter.is_some_and(|it| it.gangs.contains_key(gang))
    }

    /// The caps that count any run.
    pub fn used_caps(&self) -> impl Iterator<Item = &Cap> {
        self.ledger.caps.counters.keys()
    }

    /// The most that a role may hold in work that cannot be preempted: what it and its ancestors
    /// own, and what nobody owns, less such work of others. `pending` adds to the runs' use of a cap.
    #[must_use]
    pub fn non_preemptible_limits(
        &self,
        role: &str,
        pending: &dyn Fn(&Cap, &Measure) -> u64,
    ) -> Limits {
        let guaranteed = self
            .roles()
            .flat_map(|it| self.quota_of(it).guarantee.keys());
        let kinds: BTreeSet<Kind> = guaranteed.flat_map(with_top_class).collect();
        let limit = |kind: Kind| {
            let measure = Measure::Resource(kind.clone());
            let used = |path: &str| {
                let cap = Cap::non_preemptible(path);
                self.cap_usage(&cap, &measure)
                    .saturating_add(pending(&cap, &measure))
            };
            let limit = used(role).saturating_add(self.uncommitted(
                role,
                &kind,
                &used,
                &self.calendar.quotas,
            ));
            (measure, limit)
        };
        kinds.into_iter().map(limit).collect()
    }

    /// How much more of a kind the role can hold for good without touching another's guarantee.
    /// `booked` has the quotas that bookings change.
    pub fn uncommitted(
        &self,
        role: &str,
        kind: &Kind,
        used: &dyn Fn(&str) -> u64,
        booked: &BTreeMap<RolePath, RoleQuota>,
    ) -> u64 {
        let (committed, unused) = self.commitments(role, kind, used, booked);
        self.capacity_of(kind)
            .saturating_sub(committed)
            .saturating_add(unused)
    }

    /// What all roles own or hold for good, and the unused part of what this one and its ancestors own.
    pub(crate) fn commitments(
        &self,
        role: &str,
        kind: &Kind,
        used: &dyn Fn(&str) -> u64,
        booked: &BTreeMap<RolePath, RoleQuota>,
    ) -> (u64, u64) {
        let mut open: BTreeMap<&str, Commitment> = BTreeMap::new();
        for record in self.roles() {
            let guarantee = &booked.get(&record.path).unwrap_or(&record.quota).guarantee;
            let parts = guarantee.iter().filter(|(it, _)| *it != kind);
            let parts = parts.filter(|(it, _)| with_top_class(it).any(|top| top == *kind));
            let parts = parts.fold(0, |sum: u64, (_, it)| sum.saturating_add(*it));
            let commitment = Commitment {
                below: used(record.path.as_str()),
                guarantee: guarantee.get(kind).copied().unwrap_or(0).max(parts),
                nodes: 0,
            };
            open.insert(record.path.as_str(), commitment);
        }
        for (agent, owner) in self.owned_nodes() {
            let total = self
                .inventory(agent)
                .map(|it| Charge::of(&it.total).get(kind));
            let nodes = &mut open.entry(owner.as_str()).or_default().nodes;
            *nodes = nodes.saturating_add(total.unwrap_or(0));
        }
        let mut total: u64 = 0;
        let mut unused: u64 = 0;
        // Children sort after their parents.
        while let Some((path, it)) = open.pop_last() {
            let owned = it.guarantee.saturating_add(it.nodes);
            if role
                .strip_prefix(path)
                .is_some_and(|it| it.is_empty() || it.starts_with('/'))
            {
                unused = unused.saturating_add(owned.saturating_sub(it.below));
            }
            let committed = owned.max(it.below);
            if let Some((parent, _)) = path.rsplit_once('/') {
                let parent = open.entry(parent).or_default();
                parent.below = parent.below.saturating_add(committed);
                parent.nodes = parent.nodes.saturating_add(it.nodes);
            } else {
                total = total.saturating_add(committed);
            }
        }
        (total, unused)
    }
}

/// A kind and, for a subclass of devices, its top class.
fn with_top_class(kind: &Kind) -> impl Iterator<Item = Kind> {
    let top = if let Kind::Device(class) = kind {
        let top = class.as_str().split_once('/');
        top.and_then(|(top, _)| ClassPath::new(top).ok())
    } else {
        None
    };
    std::iter::once(kind.clone()).chain(top.map(Kind::Device))
}

/// What the earlier tasks of one launch add to the caps.
#[derive(Debug, Default)]
pub(crate) struct LaunchCaps(BTreeMap<Cap, Counter>);

impl LaunchCaps {
    /// Checks that one more task fits under its caps.
    pub(crate) fn check(
        &self,
        state: &State,
        caps: &[(Cap, Limits)],
        charge: &CapCharge,
    ) -> Result<(), Box<CapExcess>> {
        let pending =
            |cap: &Cap, measure: &Measure| self.0.get(cap).map_or(0, |it| it.get(measure));
        for (cap, limits) in caps {
            let computed = (cap.key == Key::Preemptible)
                .then(|| state.non_preemptible_limits(&cap.scope.name, &pending));
            let starts_job = charge.gang.as_ref().is_some_and(|gang| {
                let earlier = self.0.get(cap);
                !state.counts_gang(cap, gang)
                    && earlier.is_none_or(|it| !it.gangs.contains_key(gang))
            });
            for (measure, limit) in computed.as_ref().unwrap_or(limits) {
                let wanted = charge.task.get(measure).copied();
                let wanted = wanted.unwrap_or((starts_job && *measure == Measure::Jobs).into());
                let used = state
                    .cap_usage(cap, measure)
                    .saturating_add(pending(cap, measure));
                let (used, wanted) = if state.is_distinct(measure) {
                    self.nodes(state, cap, charge)
                } else {
                    (used, wanted)
                };
                if wanted > limit.saturating_sub(used) {
                    return Err(Box::new(CapExcess {
                        cap: cap.clone(),
                        measure: measure.clone(),
                        limit: *limit,
                        used,
                        wanted,
                    }));
                }
            }
        }
        Ok(())
    }

    /// The nodes that a cap counts, and those that a task would add.
    fn nodes(&self, state: &State, cap: &Cap, charge: &CapCharge) -> (u64, u64) {
        let running = state.cap_nodes(cap);
        let earlier = || self.0.get(cap).into_iter().flat_map(|it| it.nodes.keys());
        let added = earlier().filter(|it| !running.contains_key(it)).count();
        let is_new = charge
            .node
            .is_some_and(|node| !running.contains_key(&node) && earlier().all(|it| *it != node));
        (running.len().saturating_add(added) as u64, is_new.into())
    }

    pub(crate) fn add(&mut self, state: &State, caps: Vec<(Cap, Limits)>, mut charge: CapCharge) {
        for (cap, limits) in caps {
            charge.gang.take_if(|gang| state.counts_gang(&cap, gang));
            let counter = self.0.entry(cap).or_default();
            counter.change(&limits, &charge, u64::saturating_add);
        }
    }
}
