//! The agent's resource accounting. It stores only grants and derives the free resources.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::resources::Shortage;
use mete_model::{CpuSet, Resources, TaskPhase, TaskSpec};

use super::{AgentCore, RunKey};

/// One run and its grant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LedgerRow {
    /// The run.
    pub key: RunKey,
    /// Its phase.
    pub phase: TaskPhase,
    /// What it holds.
    pub resources: Resources,
    /// Its spec.
    pub spec: Arc<TaskSpec>,
    /// Overrides of the spec's labels.
    pub labels: BTreeMap<String, String>,
    /// The name of its framework.
    pub framework_name: String,
    /// It has not started, because another run still holds its cores or devices.
    pub waits: bool,
    /// The number of unacknowledged statuses.
    pub unconfirmed: usize,
    /// Why its resources are quarantined, if they are.
    pub quarantined: Option<String>,
}

impl AgentCore {
    /// The total minus all grants, saturating at zero.
    #[must_use]
    pub fn free(&self) -> Resources {
        let mut free = self.inventory.total.clone();
        for task in self.tasks.values().filter(|task| task.holds_resources()) {
            free.saturating_subtract(&task.held());
        }
        free
    }

    /// All runs with what they hold, in order.
    #[must_use]
    pub fn ledger(&self) -> Vec<LedgerRow> {
        self.tasks
            .iter()
            .map(|(key, task)| LedgerRow {
                key: key.clone(),
                phase: task.phase,
                resources: task.held().into_owned(),
                spec: Arc::clone(&task.start.spec),
                labels: task.start.labels.clone(),
                framework_name: task.start.framework_name.clone(),
                waits: task.waiting,
                unconfirmed: task.updates.unconfirmed().count(),
                quarantined: task.quarantined.clone(),
            })
            .collect()
    }

    /// The phase of a run, or `None` if the run is unknown.
    #[must_use]
    pub fn phase(&self, key: &RunKey) -> Option<TaskPhase> {
        self.tasks.get(key).map(|task| task.phase)
    }

    /// The first run that holds a core, port or device which `wanted` names; it must end first.
    pub(super) fn exclusive_holder(&self, wanted: &Resources) -> Option<&RunKey> {
        if wanted.cores.is_empty() && wanted.devices.is_empty() && wanted.ports().is_empty() {
            return None;
        }
        self.tasks
            .iter()
            .filter(|(_, task)| task.holds_resources() && !task.waiting)
            .find(|(_, task)| self.names_collide(wanted, &task.held()))
            .map(|(key, _)| key)
    }

    fn names_collide(&self, a: &Resources, b: &Resources) -> bool {
        if !a.cores.intersection(&b.cores).is_empty()
            || !a.ports().intersection(b.ports()).is_empty()
        {
            return true;
        }
        if self.counters_conflict(a, b) {
            return true;
        }
        a.devices.iter().any(|share| {
            let whole = self
                .inventory
                .total
                .devices
                .iter()
                .find(|device| device.id == share.id);
            // A device that is not currently offered still has the capacity of one whole.
            let capacity = whole.map_or(mete_model::device::WHOLE, |device| device.milli);
            let held: u32 = self
                .tasks
                .values()
                .filter(|task| task.holds_resources() && !task.waiting && !task.is_suspended())
                .flat_map(|task| &task.start.resources.devices)
                .filter(|other| other.id == share.id)
                .map(|other| other.milli)
                .fold(0, u32::saturating_add);
            b.devices.iter().any(|other| other.id == share.id)
                && held.saturating_add(share.milli) > capacity
        })
    }

    /// Whether the devices of `a` need a shared counter that runs, including `b`, have used up. A
    /// whole device and its partitions conflict this way.
    fn counters_conflict(&self, a: &Resources, b: &Resources) -> bool {
        let total = &self.inventory.total;
        if total.counters.is_empty() || a.devices.is_empty() || b.counters.is_empty() {
            return false;
        }
        let wanted = only_devices(a);
        let mut free = only_devices(total);
        let tasks = self.tasks.values();
        for task in tasks.filter(|task| task.holds_resources() && !task.waiting) {
            free.saturating_subtract(&only_devices(&task.held()));
        }
        let Some(Shortage::Counter(short)) = free.shortage(&wanted) else {
            return false;
        };
        let mut draws = b.counters.draws();
        draws.any(|(_, draw)| draw.get(&short.counter) > 0)
    }

    /// Describes cores or a device in `wanted` that this machine does not have.
    pub(super) fn missing_names(&self, wanted: &Resources) -> Option<String> {
        let absent: CpuSet = wanted.cores.difference(&self.inventory.total.cores);
        if !absent.is_empty() {
            return Some(format!("cores {absent}"));
        }
        // Count unhealthy devices too: one may recover before the launch times out.
        let has = |id| {
            let inventory = &self.inventory;
            let offered = inventory.total.devices.iter().map(|device| &device.id);
            let listed = inventory.devices.iter().map(|device| &device.id);
            offered.chain(listed).any(|other| other == id)
        };
        wanted
            .devices
            .iter()
            .find(|share| !has(&share.id))
            .map(|share| format!("device {}", share.id))
    }
}

fn only_devices(of: &Resources) -> Resources {
    Resources {
        devices: of.devices.clone(),
        counters: of.counters.clone(),
        ..Resources::default()
    }
}
