//! The [`View`] type: its records, derived indexes and read accessors.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::device::WHOLE;
use mete_model::quota::{Charge, Kind};
use mete_model::{AgentId, ClaimId, ClassPath, FrameworkId, Resources, RolePath, Shape, Timestamp};

use super::agent_tree::Tree;
use super::counted::CountedView;
use super::free::Free;
use super::kinds::{Amounts, Kinds, Sums, amount};
use super::numbered::Numbered;
use super::queues::{Queue, ShapeEntry};
use super::reservations::Reservations;
use super::roles::RoleEntry;
use super::site::{Site, Want};
use super::taints::Taints;
use super::{AgentView, ClaimView, FrameworkView, RefusalView, RoleView};
use crate::round::Short;

/// The weight of an unconfigured role, in thousandths.
const DEFAULT_WEIGHT_MILLI: u32 = 1000;

/// The allocator's input. It starts empty; see [`View::patch`].
#[derive(Clone, Debug, Default)]
pub struct View {
    pub(crate) agents: BTreeMap<AgentId, AgentEntry>,
    pub(crate) frameworks: BTreeMap<FrameworkId, FrameworkEntry>,
    pub(crate) roles: BTreeMap<RolePath, RoleView>,
    pub(crate) claims: BTreeMap<FrameworkId, BTreeMap<ClaimId, ClaimView>>,
    pub(super) refusals: BTreeMap<(FrameworkId, RolePath), BTreeMap<AgentId, RefusalView>>,
    pub(super) sites: BTreeMap<AgentId, Site>,
    pub(crate) tenancies: super::tenancy::Tenancies,
    pub(super) members: BTreeMap<(FrameworkId, ClaimId), BTreeMap<AgentId, u32>>,
    pub(super) reservations: Reservations,
    pub(crate) waits: super::waits::Waits,
    pub(crate) priorities: BTreeMap<RolePath, super::priorities::UsagePriority>,
    pub(super) counted: CountedView,
    pub(super) settings: super::PlacementSettings,
    pub(super) lent: BTreeMap<AgentId, crate::gpu_room::Room>,
    pub(super) demand: super::scarcity::ModelDemand,
    pub(crate) promised: super::Promised,
    /// When each agent's next maintenance window begins.
    pub(crate) maintenance: BTreeMap<AgentId, Timestamp>,
    /// How many more tasks each framework may be offered. Those not listed have no such limit.
    pub(crate) offer_room: BTreeMap<FrameworkId, u32>,
    /// The time of the last clock patch.
    pub(crate) now: Timestamp,

    // The remaining fields are derived from those above.
    pub(super) tainted: Taints,
    /// Agents with isolated CPUs, on which amounts alone do not decide what fits.
    pub(super) isolated: BTreeSet<AgentId>,
    /// The number of agents whose devices share counters, so that not all can be granted together.
    pub(super) with_counters: usize,
    /// The slots of removed agents, for reuse.
    pub(super) spare_slots: Vec<usize>,
    pub(super) kinds: Kinds,
    /// Agents by the exact classes of their healthy devices.
    pub(crate) groups: BTreeMap<Vec<ClassPath>, Group>,
    /// The total of all agents. Unschedulable ones count, since they still hold grants.
    pub(crate) capacity: Sums,
    /// The total of the active agents.
    pub(crate) active: Sums,
    /// The free resources of the schedulable agents.
    pub(crate) free: Sums,
    pub(crate) free_cores: u128,
    /// The usage of schedulable agents that have devices.
    pub(crate) cpu_per_device: CpuPerDevice,
    pub(crate) schedulable: usize,
    /// The role tree.
    pub(crate) role_entries: Numbered<RolePath, RoleEntry>,
    /// The number of roles that set more than a weight.
    pub(crate) roles_with_quota: usize,
    /// The shapes of waiting claims.
    pub(crate) shapes: Numbered<Want, ShapeEntry>,
    /// By framework: its queues in the order of roles.
    pub(crate) queues: BTreeMap<FrameworkId, Vec<Queue>>,
    pub(super) queue_count: usize,
    /// The frameworks that take plain offers, by role.
    pub(crate) takers: BTreeSet<(RolePath, FrameworkId)>,
}

/// Devices in use, in thousandths, and the CPU in use on the same agents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CpuPerDevice {
    devices: u128,
    cpu_milli: u128,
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

impl View {
    /// An empty view.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The time of the last clock patch.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        self.now
    }

    /// Sets the start of each agent's next maintenance window, for backfill.
    pub fn set_maintenance(&mut self, starts: BTreeMap<AgentId, Timestamp>) {
        self.maintenance = starts;
    }

    /// Limits the tasks that a round offers to each of these frameworks. A gang is never split.
    pub fn set_offer_room(&mut self, room: BTreeMap<FrameworkId, u32>) {
        self.offer_room = room;
    }

    /// One role, if anything is set for it.
    #[must_use]
    pub fn role(&self, path: &RolePath) -> Option<&RoleView> {
        self.roles.get(path)
    }

    /// One agent.
    #[must_use]
    pub fn agent(&self, agent: AgentId) -> Option<&AgentView> {
        self.agents.get(&agent).map(|entry| &entry.view)
    }

    /// All agents by id.
    pub fn agents(&self) -> impl Iterator<Item = (AgentId, &AgentView)> {
        self.agents.iter().map(|(id, entry)| (*id, &entry.view))
    }

    /// One framework.
    #[must_use]
    pub fn framework(&self, framework: FrameworkId) -> Option<&FrameworkView> {
        self.frameworks.get(&framework).map(|entry| &entry.view)
    }

    /// All frameworks by id.
    pub fn frameworks(&self) -> impl Iterator<Item = (FrameworkId, &FrameworkView)> {
        self.frameworks.iter().map(|(id, entry)| (*id, &entry.view))
    }

    /// One claim.
    #[must_use]
    pub fn claim(&self, framework: FrameworkId, claim: &ClaimId) -> Option<&ClaimView> {
        self.claims.get(&framework)?.get(claim)
    }

    /// All claims by framework and id, including those without remaining tasks.
    pub fn claims(&self) -> impl Iterator<Item = (FrameworkId, &ClaimId, &ClaimView)> {
        self.claims
            .iter()
            .flat_map(|(framework, claims)| claims.iter().map(|(id, view)| (*framework, id, view)))
    }

    /// The weight of a role in thousandths; 1000 by default.
    #[must_use]
    pub fn weight_milli(&self, role: &RolePath) -> u32 {
        self.roles
            .get(role)
            .map_or(DEFAULT_WEIGHT_MILLI, |role| role.quota.weight_milli)
    }

    /// The total of all agents, schedulable or not. Shares are relative to it.
    #[must_use]
    pub fn capacity(&self) -> Charge {
        self.charge(&self.capacity)
    }

    /// The free resources of the schedulable agents.
    #[must_use]
    pub fn free(&self) -> Charge {
        self.charge(&self.free)
    }

    /// What the frameworks of a role hold, offers included.
    #[must_use]
    pub fn held(&self, role: &RolePath) -> Charge {
        self.role_entries
            .get(role)
            .map_or_else(Charge::default, |entry| self.charge(entry.sums()))
    }

    /// Whether offers may go to this framework in this role: connected, not suppressed.
    #[must_use]
    pub fn is_served(&self, framework: FrameworkId, role: &RolePath) -> bool {
        self.framework(framework)
            .is_some_and(|view| view.connected && view.roles.get(role) == Some(&false))
    }

    /// Whether the framework's declines hide an agent with these free resources from a shape, or
    /// from plain offers if `shape` is `None`.
    #[must_use]
    pub fn is_refused(
        &self,
        (framework, role): (FrameworkId, &RolePath),
        agent: AgentId,
        shape: Option<&Shape>,
        free: &Resources,
    ) -> bool {
        self.refusals_of(framework, role)
            .and_then(|refusals| refusals.get(&agent))
            .is_some_and(|refusal| refusal.hides(shape, free, self.topology(agent)))
    }

    pub(crate) fn refusals_of(
        &self,
        framework: FrameworkId,
        role: &RolePath,
    ) -> Option<&BTreeMap<AgentId, RefusalView>> {
        if self.refusals.is_empty() {
            return None;
        }
        self.refusals.get(&(framework, role.clone()))
    }

    /// The number of steps in a whole share. They are fine enough not to affect fairness, and
    /// coarse enough to bound a round's turns per framework.
    pub(crate) fn grid(&self) -> u64 {
        let queues = u64::try_from(self.queue_count).unwrap_or(u64::MAX);
        queues.saturating_mul(16).max(4096)
    }

    /// The first kind of which all schedulable agents together have less than one task needs: its
    /// name, the need and the free amount.
    pub(crate) fn short_sum(
        &self,
        entry: &ShapeEntry,
        taken: &Sums,
        taken_cores: u64,
    ) -> Option<(String, u64, u64)> {
        for (kind, number) in self.kinds.iter() {
            let want = entry
                .charge
                .iter()
                .find(|(kind, _)| *kind == number)
                .map_or(0, |(_, amount)| *amount);
            let have = self.free.get(number).saturating_sub(taken.get(number));
            if have < want {
                let short = Short::of(kind, want, have);
                return Some((short.kind, short.want, short.have));
            }
        }
        let cores = self.free_cores.saturating_sub(u128::from(taken_cores));
        let cores = u64::try_from(cores).unwrap_or(u64::MAX);
        let want = u64::from(entry.need.cores);
        (cores < want).then(|| ("cores".to_owned(), want, cores))
    }

    fn charge(&self, sums: &Sums) -> Charge {
        self.charge_of(|number| sums.get(number))
    }

    pub(crate) fn charge_of(&self, amount: impl Fn(usize) -> u64) -> Charge {
        self.kinds
            .iter()
            .map(|(kind, number)| (kind.clone(), amount(number)))
            .collect()
    }

    /// The view's contents and derived data as canonical text. Equal views give the same text,
    /// whatever patches led to them.
    #[must_use]
    pub fn audit(&self) -> String {
        use std::fmt::Write as _;
        let mut text = format!(
            "agents {:?}\nroles {:?}\nclaims {:?}\nrefusals {:?}\ncapacity {:?}\n\
             free {:?} {}\nschedulable {}\nqueues {}\ntakers {:?}\n",
            self.agents().collect::<Vec<_>>(),
            self.roles,
            self.claims,
            self.refusals,
            (self.capacity(), self.charge(&self.active)),
            (self.free(), self.cpu_per_device, &self.counted),
            self.free_cores,
            self.schedulable,
            self.queue_count,
            self.takers,
        );
        let _ = writeln!(text, "promised {:?}", self.promised);
        let _ = writeln!(text, "{:?} lent {:?}", self.settings, self.lent);
        text += &(self.audit_of_sites() + &self.audit_of_reservations());
        let _ = writeln!(text, "{:?}", self.tenancies);
        for (id, entry) in &self.frameworks {
            let _ = writeln!(text, "framework {id} {:?}", entry.view);
        }
        for (role, _, entry) in self.role_entries.iter() {
            let held = self.charge_of(|kind| amount(&entry.held, kind));
            let (sums, weight) = (self.held(role), entry.weight);
            let parent = entry
                .parent
                .and_then(|parent| self.role_entries.key(parent));
            let (queues, children) = (entry.queues, entry.children);
            let _ = writeln!(
                text,
                "role {role} {sums:?} {held:?} {weight:?} {queues} {parent:?} {children}"
            );
            if let Some(settings) = &entry.settings {
                let named = |pairs: &[(usize, u64)]| -> Vec<(Option<&Kind>, u64)> {
                    let name = |(kind, amount): &(usize, u64)| (self.kinds.name(*kind), *amount);
                    pairs.iter().map(name).collect()
                };
                let (guarantee, reserve) = (named(&settings.guarantee), named(&settings.reserve));
                let (limit, tier) = (named(&settings.limit), settings.tier);
                let _ = writeln!(text, "  {guarantee:?} {reserve:?} {limit:?} {tier}");
            }
        }
        for (classes, group) in &self.groups {
            let free: Vec<_> = group
                .free
                .iter()
                .map(|entry| (entry.agent, entry.free))
                .collect();
            let total: Vec<_> = group
                .total
                .iter()
                .map(|entry| (entry.agent, entry.free))
                .collect();
            let _ = writeln!(text, "group {classes:?} {free:?} {total:?}");
        }
        for (shape, _, entry) in self.shapes.iter() {
            let _ = writeln!(text, "shape {shape:?} {:?} {}", entry.need, entry.queues);
        }
        for (framework, queues) in &self.queues {
            for queue in queues {
                let (path, served) = (&queue.path, queue.served);
                let role = self.role_entries.key(queue.role);
                let held = self.charge_of(|kind| amount(&queue.held, kind));
                let _ = writeln!(text, "queue {framework} {path} {role:?} {served} {held:?}");
                for source in &queue.sources {
                    let shape = self.shapes.key(source.shape);
                    let (keys, tasks) = (&source.keys, source.remaining);
                    let _ = writeln!(text, "  {shape:?} {tasks} {keys:?}");
                }
            }
        }
        text
    }

    /// An exclusive upper bound of the slots in use.
    pub(crate) fn slots_end(&self) -> usize {
        self.agents.len().saturating_add(self.spare_slots.len())
    }

    /// A waiting claim's requirements of an agent.
    pub(crate) fn want(&self, claim: &ClaimView) -> Option<(&Want, &ShapeEntry)> {
        let (want, number) = self.shapes.find(&Want::of(claim))?;
        Some((want, self.shapes.at(number)?))
    }

    /// A claim's tasks per agent, if it has gang, affinity or spread terms.
    #[must_use]
    pub fn members(
        &self,
        framework: FrameworkId,
        claim: &ClaimId,
    ) -> Option<&BTreeMap<AgentId, u32>> {
        if self.members.is_empty() {
            return None;
        }
        self.members.get(&(framework, claim.clone()))
    }

    pub(crate) fn charge_of_amounts(&self, amounts: &[u64]) -> Charge {
        self.charge_of(|number| amount(amounts, number))
    }

    pub(crate) fn kind_count(&self) -> usize {
        self.kinds.count()
    }

    /// The kinds whose indexes satisfy a predicate, in order.
    pub(crate) fn kinds_where(&self, predicate: impl Fn(usize) -> bool) -> Vec<Kind> {
        let kinds = self.kinds.iter().filter(|(_, number)| predicate(*number));
        kinds.map(|(kind, _)| kind.clone()).collect()
    }

    /// Each device class with its parent, subclasses first.
    pub(crate) fn class_pairs(&self) -> Vec<(usize, usize)> {
        let pairs = self.kinds.iter().filter_map(|(kind, number)| {
            let Kind::Device(class) = kind else {
                return None;
            };
            let parent = class.as_str().rsplit_once('/')?.0;
            let parent = Kind::Device(ClassPath::new(parent).ok()?);
            Some((number, self.number(&parent)?))
        });
        let mut pairs: Vec<(usize, usize)> = pairs.collect();
        pairs.reverse();
        pairs
    }

    pub(crate) fn kind_name(&self, number: usize) -> Option<&Kind> {
        self.kinds.name(number)
    }

    /// All kinds with their numbers, in the order of kinds.
    pub(crate) fn numbered_kinds(&self) -> impl Iterator<Item = (&Kind, usize)> {
        self.kinds.iter()
    }

    pub(crate) fn number(&self, kind: &Kind) -> Option<usize> {
        self.kinds.find(kind)
    }
}
