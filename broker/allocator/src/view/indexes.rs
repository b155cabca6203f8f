//! What a view derives from its records, so that a round need not.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use mete_model::device::WHOLE;
use mete_model::quota::{Band, Charge};
use mete_model::{AgentId, ClaimId, ClassPath, RolePath, Shape, Span, Terms};

use super::agent_tree::Tree;
use super::free::Free;
use super::kinds::{Amounts, Sums};
use super::records::{AgentView, ClaimView, FrameworkView, Precedence, Tenancy};
use crate::share::Weight;

/// An agent with a small index, so that a round can keep per-agent data in an array.
#[derive(Clone, Debug)]
pub(crate) struct AgentEntry {
    pub(crate) slot: usize,
    pub(crate) view: AgentView,
}

/// A framework with its charges by kind index.
#[derive(Clone, Debug)]
pub(crate) struct FrameworkEntry {
    pub(crate) view: FrameworkView,
    pub(crate) held: BTreeMap<RolePath, Vec<(usize, u64)>>,
    pub(crate) offered: Amounts,
}

/// Agents with the same classes of devices.
#[derive(Clone, Debug, Default)]
pub(crate) struct Group {
    /// Schedulable agents by free resources.
    pub(crate) free: Tree,
    /// Active agents by total resources.
    pub(crate) total: Tree,
}

/// Devices in use, in thousandths, and the CPU in use on the same agents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CpuPerDevice {
    pub(super) devices: u128,
    pub(super) cpu_milli: u128,
}

impl CpuPerDevice {
    /// Adds or removes an agent.
    pub(super) fn count(&mut self, total: &Free, free: &Free, is_added: bool) {
        if total.devices == 0 {
            return;
        }
        let devices = u128::from(total.devices.saturating_sub(free.devices));
        let cpu = u128::from(total.cpu.saturating_sub(free.cpu));
        if is_added {
            self.devices = self.devices.saturating_add(devices);
            self.cpu_milli = self.cpu_milli.saturating_add(cpu);
        } else {
            self.devices = self.devices.saturating_sub(devices);
            self.cpu_milli = self.cpu_milli.saturating_sub(cpu);
        }
    }

    /// The milli-CPU in use per whole device; `None` if there is too little usage to estimate it.
    pub(crate) fn cpu_of_device(&self) -> Option<u64> {
        let whole = u128::from(WHOLE);
        let cpu = self.cpu_milli.saturating_mul(whole);
        let cpu = cpu
            .checked_div(self.devices)
            .filter(|_| self.devices >= whole)?;
        u64::try_from(cpu).ok().filter(|cpu| *cpu > 0)
    }
}

/// One task's requirements of an agent. Claims with equal ones share a round's search results.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Want {
    pub(crate) shape: Shape,
    /// The default terms for unconstrained claims of independent tasks.
    pub(crate) terms: Terms,
    /// It may borrow the room that is kept for GPUs.
    pub(crate) yields: bool,
}

impl Want {
    pub(crate) fn of(claim: &ClaimView) -> Self {
        let terms = &claim.terms;
        let is_constrained =
            !terms.are_usual() && (terms.mind_others() || !terms.constraints.is_empty());
        Self {
            shape: claim.shape.clone(),
            yields: crate::gpu_room::yields(terms),
            terms: if is_constrained {
                terms.with_image(None)
            } else {
                Terms::default()
            },
        }
    }
}

/// A claim's urgency within its role; the smallest goes first. All claims age at the same rate, so
/// their order never changes while they wait.
pub(crate) fn urgency(claim: &ClaimView) -> Urgency {
    let within_band = claim.rank.urgency(claim.submitted, claim.priority);
    (Reverse(claim.terms.band), within_band)
}

pub(crate) type Urgency = (Reverse<Band>, (Reverse<Precedence>, i64, i64));

/// A claim's sort key in its framework's queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueueKey {
    pub(crate) urgency: Urgency,
    pub(crate) submitted: u64,
    pub(crate) claim: ClaimId,
}

impl QueueKey {
    pub(crate) fn tier(&self) -> i32 {
        let (_, (Reverse((_, tier, _)), ..)) = self.urgency;
        tier
    }

    pub(crate) fn of(claim: &ClaimId, view: &ClaimView) -> Self {
        Self {
            urgency: urgency(view),
            submitted: view.submitted,
            claim: claim.clone(),
        }
    }
}

/// Data shared by all waiting claims of one shape.
#[derive(Clone, Debug)]
pub(crate) struct ShapeEntry {
    pub(crate) need: Free,
    pub(crate) charge: Vec<(usize, u64)>,
    /// The counted resources in the charge.
    pub(crate) counted: Vec<(usize, u64)>,
    /// The number of queues that have such claims.
    pub(super) queues: usize,
}

/// The waiting claims of one framework in one role. Never empty.
#[derive(Clone, Debug)]
pub(crate) struct Queue {
    pub(crate) path: RolePath,
    /// The role's number.
    pub(crate) role: usize,
    /// The framework is connected, and not suppressed in this role.
    pub(crate) served: bool,
    /// What the framework holds in this role.
    pub(crate) held: Amounts,
    /// In the order of shapes.
    pub(crate) sources: Vec<Source>,
}

/// Waiting claims of one shape.
#[derive(Clone, Debug)]
pub(crate) struct Source {
    /// The shape's number.
    pub(crate) shape: usize,
    /// Their total number of waiting tasks.
    pub(crate) remaining: u64,
    pub(crate) keys: BTreeSet<QueueKey>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct RoleEntry {
    pub(crate) weight: Weight,
    pub(crate) priority: UsagePriority,
    /// `None` if it sets nothing but a weight.
    pub(crate) settings: Option<Box<QuotaSettings>>,
    /// The parent's index.
    pub(crate) parent: Option<usize>,
    /// The number of children.
    pub(crate) children: usize,
    /// Whether the role is configured, and not only implied.
    pub(super) is_configured: bool,
    /// The usage of its own frameworks.
    pub(super) sums: Sums,
    /// `sums`, saturated to 64 bits.
    pub(crate) held: Amounts,
    /// The number of its queues.
    pub(crate) queues: usize,
}

/// A role's quota by kind index. An absent kind is unset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct QuotaSettings {
    pub(crate) guarantee: Vec<(usize, u64)>,
    pub(crate) reserve: Vec<(usize, u64)>,
    pub(crate) limit: Vec<(usize, u64)>,
    pub(crate) tier: i32,
    /// The time within which a lent guarantee must be returned.
    pub(crate) grace: Span,
}

impl RoleEntry {
    pub(super) fn sums(&self) -> &Sums {
        &self.sums
    }

    /// The role's limit; `u64::MAX` if unset.
    pub(crate) fn limit(&self, kind: usize) -> u64 {
        let limits = self.settings.iter().flat_map(|settings| &settings.limit);
        let mut limits = limits.filter(|(limited, _)| *limited == kind);
        limits.next().map_or(u64::MAX, |(_, limit)| *limit)
    }

    /// Whether anything is held or wanted in the role itself.
    pub(crate) fn has_work(&self) -> bool {
        self.queues > 0 || !self.sums.is_zero()
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.is_configured && self.children == 0 && !self.has_work()
    }
}

/// A step multiplies a weight by about √2.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct UsagePriority {
    /// The position of the role's own work among all roles, from 1; 0 if it is not ranked.
    pub(crate) rank: u32,
    /// For the role among its siblings.
    pub(crate) steps: i8,
    /// For its own work among its children.
    pub(crate) own_steps: i8,
    /// For its own work, summed over all levels.
    pub(crate) total_steps: i8,
}

/// Recent requests, in thousandths of GPUs.
#[derive(Clone, Debug, Default)]
pub(super) struct ModelDemand {
    pub(super) all: u64,
    pub(super) by_model: BTreeMap<ClassPath, u64>,
}

pub(super) type TaintSet = BTreeMap<String, String>;

#[derive(Clone, Debug, Default)]
pub(super) struct Taints {
    pub(super) of_agent: BTreeMap<AgentId, TaintSet>,
    /// What is free on schedulable agents, by their taints. No entry is zero.
    pub(super) free: BTreeMap<TaintSet, Sums>,
}

impl Taints {
    pub(super) fn is_empty(&self) -> bool {
        self.of_agent.is_empty()
    }

    pub(super) fn contains(&self, agent: &AgentId) -> bool {
        self.of_agent.contains_key(agent)
    }

    /// Adds or subtracts a schedulable agent's free resources.
    pub(super) fn count(&mut self, agent: AgentId, free: &[(usize, u64)], is_added: bool) {
        let Some(taints) = self.of_agent.get(&agent) else {
            return;
        };
        let sums = self.free.entry(taints.clone()).or_default();
        if is_added {
            sums.add(free);
        } else {
            sums.subtract(free);
        }
        if sums.is_zero() {
            self.free.remove(taints);
        }
    }
}

/// The active agents of one owner.
#[derive(Clone, Debug, Default)]
pub(crate) struct OwnedNodes {
    pub(crate) agents: BTreeSet<AgentId>,
    pub(crate) capacity: Charge,
    pub(crate) free: Charge,
    /// What the owner's subtree holds there.
    pub(crate) used: Charge,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Tenancies {
    pub(super) of_agent: BTreeMap<AgentId, Tenancy>,
    pub(crate) owners: BTreeMap<RolePath, OwnedNodes>,
    /// The sum over all agents.
    pub(crate) uncounted: BTreeMap<RolePath, Charge>,
    /// The part of it on active agents of the role or its ancestors.
    pub(crate) resident: BTreeMap<RolePath, Charge>,
}
