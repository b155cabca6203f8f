//! The ledger of granted and free resources per agent, with sums by framework and role.
//!
//! It is derived from the runs: a run is booked at launch and released once, when its phase becomes
//! terminal. An agent that shrank below its grants has nothing free until they fit its total again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mete_model::quota::{Band, Charge, Kind};
use mete_model::{
    AgentId, ClaimId, Counters, DeviceShare, FrameworkId, Resources, RolePath, RunId, TaskPhase,
};

use crate::cap_ledger::CapLedger;
use crate::cow_map::CowMap;
use crate::record::Run;

/// One agent's total, granted and free resources.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Holdings {
    pub(crate) total: Resources,
    /// The sum of its grants, which may exceed `total`.
    pub(crate) granted: Resources,
    /// `total` − `granted`, saturating at zero.
    pub(crate) free: Resources,
    /// Runs whose phase is not terminal.
    pub(crate) runs: BTreeSet<(FrameworkId, RunId)>,
    /// Those of them that are node overhead.
    pub(crate) overhead: BTreeSet<(FrameworkId, RunId)>,
}

impl Holdings {
    fn refresh(&mut self) {
        self.free = self.total.clone();
        self.free.saturating_subtract(&self.granted);
    }

    /// The shared-counter draws to record in a grant of these devices. A device that is already
    /// shared keeps its earlier draw, so that all its grants agree.
    pub(crate) fn counters_of(&self, devices: &[DeviceShare]) -> Counters {
        if self.total.counters.is_empty() && self.granted.counters.is_empty() {
            return Counters::NONE;
        }
        let is_held = |share: &&DeviceShare| {
            let mut held = self.granted.devices.iter();
            held.any(|held| held.id == share.id)
        };
        let (held, others): (Vec<_>, Vec<_>) = devices.iter().partition(is_held);
        let of = |counters: &Counters, devices: Vec<&DeviceShare>| {
            let devices: Vec<DeviceShare> = devices.into_iter().cloned().collect();
            counters.of(&devices)
        };
        let held = of(&self.granted.counters, held);
        let others = of(&self.total.counters, others);
        let draws = held.draws().chain(others.draws());
        Counters::taken(draws.map(|(id, draw)| (id.clone(), draw.clone())).collect())
    }
}

/// Grants by agent, by framework and by role.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ledger {
    agents: CowMap<AgentId, Arc<Holdings>>,
    frameworks: CowMap<FrameworkId, BTreeMap<RolePath, Charge>>,
    /// Each role and each of its ancestors; a parent's sum holds its children's.
    roles: CowMap<Box<str>, Charge>,
    all: Charge,
    /// The sum of all agents' totals. It is wide so that it never saturates, which would make it
    /// depend on the order of changes.
    capacity: BTreeMap<Kind, u128>,
    /// How many runs there are of each band.
    bands: BTreeMap<Band, usize>,
    /// Live tasks per agent, for claims with gang, affinity or spread terms.
    members: CowMap<(FrameworkId, ClaimId), Arc<BTreeMap<AgentId, u32>>>,
    /// Tasks that wait at the gate of their gang, and those that have passed it.
    gates: CowMap<(FrameworkId, ClaimId), Gate>,
    /// How many runs are suspended on each agent that has any.
    pub(crate) suspended: CowMap<AgentId, u32>,
    pub(crate) caps: CapLedger,
}

/// The start barrier of a gang.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Gate {
    ready: u32,
    started: u32,
}

impl Gate {
    /// Whether enough tasks are ready, or some have already started.
    pub(crate) fn is_open(self, min: u32) -> bool {
        self.started > 0 || self.ready >= min
    }

    /// Whether the last task to become ready opened the gate.
    pub(crate) fn has_just_opened(self, min: u32) -> bool {
        self.started == 0 && self.ready == min
    }
}

/// A task's position relative to its start barrier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// It waits at the gate.
    Ready,
    /// It has passed it.
    Started,
}

impl Stage {
    /// `None` for a run that is not ready yet, has ended, or has no barrier.
    pub(crate) fn of(run: &Run) -> Option<Self> {
        // A killed run may stay unreachable for long, and must not open the next attempt's gate.
        let has_left = run.phase.is_terminal() || run.kill.is_some();
        if !run.terms.barrier || run.claim.is_none() || has_left {
            None
        } else if run.started.is_some() {
            Some(Self::Started)
        } else {
            (run.phase == TaskPhase::Starting).then_some(Self::Ready)
        }
    }
}

impl Ledger {
    /// Sets an agent's total without changing its grants.
    pub(crate) fn set_total(&mut self, agent: AgentId, total: &Resources) {
        let before = self.holdings(agent).map(|it| Charge::of(&it.total));
        for (kind, amount) in before.unwrap_or_default().iter() {
            let sum = self.capacity.entry(kind.clone()).or_default();
            *sum = sum.saturating_sub(amount.into());
        }
        for (kind, amount) in Charge::of(total).iter() {
            let sum = self.capacity.entry(kind.clone()).or_default();
            *sum = sum.saturating_add(amount.into());
        }
        self.capacity.retain(|_, sum| *sum > 0);
        self.agents.change(agent, |holdings| {
            let holdings = Arc::make_mut(holdings);
            holdings.total = total.clone();
            holdings.refresh();
        });
    }

    /// The total of a kind over all agents that are not gone, including unreachable ones.
    pub(crate) fn capacity(&self, kind: &Kind) -> u64 {
        let sum = self.capacity.get(kind).copied().unwrap_or(0);
        u64::try_from(sum).unwrap_or(u64::MAX)
    }

    /// Removes an agent, which must have no grants.
    pub(crate) fn drop_agent(&mut self, agent: AgentId) {
        self.set_total(agent, &Resources::default());
        self.agents.remove(&agent);
    }

    pub(crate) fn holdings(&self, agent: AgentId) -> Option<&Holdings> {
        self.agents.get(&agent).map(|holdings| &**holdings)
    }

    pub(crate) fn framework(&self, framework: FrameworkId) -> Option<&BTreeMap<RolePath, Charge>> {
        self.frameworks.get(&framework)
    }

    pub(crate) fn role(&self, path: &str) -> Option<&Charge> {
        self.roles.get(path)
    }

    /// Whether any run is charged to exactly this role.
    pub(crate) fn is_charged(&self, path: &RolePath) -> bool {
        let mut frameworks = self.frameworks.values();
        frameworks.any(|roles| roles.contains_key(path))
    }

    pub(crate) fn all(&self) -> &Charge {
        &self.all
    }

    pub(crate) fn lowest_band(&self) -> Option<Band> {
        self.bands.keys().next().copied()
    }

    /// A claim's live tasks per agent, if it has gang, affinity or spread terms.
    pub(crate) fn members(
        &self,
        framework: FrameworkId,
        claim: &ClaimId,
    ) -> Option<&BTreeMap<AgentId, u32>> {
        if self.members.is_empty() {
            return None;
        }
        let members = self.members.get(&(framework, claim.clone()));
        members.map(|agents| &**agents)
    }

    pub(crate) fn gate(&self, framework: FrameworkId, claim: &ClaimId) -> Gate {
        let gate = self.gates.get(&(framework, claim.clone()));
        gate.copied().unwrap_or_default()
    }

    /// Moves a run from one stage to another.
    pub(crate) fn pass_gate(&mut self, run: &Run, before: Option<Stage>, now: Option<Stage>) {
        let Some(claim) = run.claim.clone().filter(|_| before != now) else {
            return;
        };
        let key = (run.framework, claim);
        let is_empty = self.gates.change(key.clone(), |gate| {
            match before {
                Some(Stage::Ready) => gate.ready = gate.ready.saturating_sub(1),
                Some(Stage::Started) => gate.started = gate.started.saturating_sub(1),
                None => {}
            }
            match now {
                Some(Stage::Ready) => gate.ready = gate.ready.saturating_add(1),
                Some(Stage::Started) => gate.started = gate.started.saturating_add(1),
                None => {}
            }
            *gate == Gate::default()
        });
        if is_empty {
            self.gates.remove(&key);
        }
    }

    pub(crate) fn book(&mut self, run: &Run) {
        self.caps.change(run, u64::saturating_add);
        self.caps.change_set_aside(run, 1);
        if run.lent().is_some() {
            self.suspended
                .change(run.agent, |count| *count = count.saturating_add(1));
        }
        self.pass_gate(run, None, Stage::of(run));
        if let Some(key) = member_of(run) {
            self.members.change(key, |agents| {
                let count = Arc::make_mut(agents).entry(run.agent).or_default();
                *count = count.saturating_add(1);
            });
        }
        self.agents.change(run.agent, |holdings| {
            let holdings = Arc::make_mut(holdings);
            holdings.granted.add(&run.resources);
            holdings.runs.insert((run.framework, run.id.clone()));
            if run.is_overhead() {
                holdings.overhead.insert((run.framework, run.id.clone()));
            }
            if holdings.free.subtract(&run.resources).is_err() {
                // The grants exceed the total, as in a snapshot of an agent that shrank.
                holdings.refresh();
            }
        });
        let count = self.bands.entry(run.terms.band).or_default();
        *count = count.saturating_add(1);
        let charge = Charge::of(&run.resources);
        // A suspended run may hold nothing, and `release` leaves no sum of zero.
        if charge.is_zero() {
            return;
        }
        self.all.add(&charge);
        self.frameworks.change(run.framework, |roles| {
            roles.entry(run.role.clone()).or_default().add(&charge);
        });
        for path in run.role.with_ancestors() {
            match self.roles.get_mut(path) {
                Some(sum) => sum.add(&charge),
                None => {
                    self.roles.insert(path.into(), charge.clone());
                }
            }
        }
    }

    /// Removes a killed run from its gang's member count.
    pub(crate) fn leave(&mut self, run: &Run) {
        if run.terms.is_gang() {
            self.remove_member(run);
        }
    }

    fn remove_member(&mut self, run: &Run) {
        if let Some(key) = member_of(run)
            && let Some(agents) = self.members.get_mut(&key)
        {
            let agents = Arc::make_mut(agents);
            if let Some(count) = agents.get_mut(&run.agent) {
                *count = count.saturating_sub(1);
            }
            agents.retain(|_, count| *count > 0);
            if agents.is_empty() {
                self.members.remove(&key);
            }
        }
    }

    /// Releases a run's resources. The caller must do this only once.
    pub(crate) fn release(&mut self, run: &Run) {
        self.caps.change(run, u64::saturating_sub);
        self.caps.change_set_aside(run, -1);
        if run.lent().is_some()
            && let Some(count @ 2..) = self.suspended.remove(&run.agent)
        {
            self.suspended.insert(run.agent, count.saturating_sub(1));
        }
        self.remove_member(run);
        if let Some(holdings) = self.agents.get_mut(&run.agent) {
            let holdings = Arc::make_mut(holdings);
            holdings.granted.saturating_subtract(&run.resources);
            let key = (run.framework, run.id.clone());
            holdings.runs.remove(&key);
            holdings.overhead.remove(&key);
            holdings.refresh();
        }
        if let Some(count) = self.bands.get_mut(&run.terms.band) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                self.bands.remove(&run.terms.band);
            }
        }
        let charge = Charge::of(&run.resources);
        self.all.subtract(&charge);
        if let Some(roles) = self.frameworks.get_mut(&run.framework) {
            if let Some(sum) = roles.get_mut(&run.role) {
                sum.subtract(&charge);
                if sum.is_zero() {
                    roles.remove(&run.role);
                }
            }
            if roles.is_empty() {
                self.frameworks.remove(&run.framework);
            }
        }
        for path in run.role.with_ancestors() {
            if let Some(sum) = self.roles.get_mut(path) {
                sum.subtract(&charge);
                if sum.is_zero() {
                    self.roles.remove(path);
                }
            }
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (AgentId, &Holdings)> {
        self.agents.iter().map(|(id, holdings)| (*id, &**holdings))
    }
}

/// The claim that lists the run as a member, if any.
fn member_of(run: &Run) -> Option<(FrameworkId, ClaimId)> {
    let has_left = run.kill.is_some() && run.terms.is_gang();
    if run.terms.are_usual() || !run.terms.mind_others() || has_left {
        return None;
    }
    Some((run.framework, run.claim.clone()?))
}
