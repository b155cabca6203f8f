//! Reports the parts of its grant that a running task has lost or leaves idle, in further `Running` statuses.

use std::collections::BTreeMap;

use mete_model::{Code, CpuSet, DeviceId, Span, TaskPhase, Timestamp};

use super::action::Action;
use super::{AgentCore, RunKey};

/// The parts of a task's grant that do not hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Health {
    pub(super) failed_devices: Vec<DeviceId>,
    pub(super) lost_cores: CpuSet,
    /// The NUMA nodes that it may allocate from, if they are more than its grant names.
    pub(super) widened_to: Option<String>,
    /// How long its GPUs had been idle when it was warned.
    pub(super) idle_gpus: Option<Span>,
}

impl Health {
    /// The reason and message of a status; `None` if all of the grant holds.
    pub(super) fn fault(&self) -> Option<(Code, String)> {
        let names: Vec<&str> = self.failed_devices.iter().map(DeviceId::as_str).collect();
        let (names, cores) = (names.join(", "), &self.lost_cores);
        let devices = (!names.is_empty()).then(|| {
            let text = format!("{names} failed; the task continues with its remaining resources");
            (Code::DeviceGone, text)
        });
        let cores = (!cores.is_empty()).then(|| {
            let text = format!(
                "exclusive CPU {cores} is offline; the task continues on its other CPUs, or on \
                 shared CPUs if it has none"
            );
            (Code::DeviceGone, text)
        });
        let memory = self.widened_to.as_ref().map(|nodes| {
            let text = format!(
                "its memory may come from NUMA nodes {nodes}, because the tasks on this node do \
                 not all fit within the NUMA nodes of their grants"
            );
            (Code::NotAligned, text)
        });
        let idle = self.idle_gpus.map(|time| {
            let text = format!("its GPUs have been idle for more than {time}; use or release them, or it may be preempted");
            (Code::GpuIdle, text)
        });
        let faults = [devices, cores, idle, memory].into_iter().flatten();
        faults.reduce(|(code, text), (_, more)| (code, format!("{text}; {more}")))
    }
}

impl AgentCore {
    /// Changes the health of a task and reports it if it differs. `recovered` is the message for a
    /// task that has its whole grant again.
    fn update_health(
        &mut self,
        key: &RunKey,
        update: impl FnOnce(&mut Health),
        recovered: &str,
        now: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        let Some(task) = self.tasks.get_mut(key) else {
            return;
        };
        let before = task.health.clone();
        update(&mut task.health);
        // Earlier phases report it when they start running; later ones leave nothing to decide.
        if task.health != before && task.phase == TaskPhase::Running && !task.discarded {
            let draft = task.running_status(recovered, now);
            self.send_status(key, draft, actions);
        }
    }

    pub(super) fn devices_failed(
        &mut self,
        key: &RunKey,
        devices: Vec<DeviceId>,
        now: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        let update = |health: &mut Health| health.failed_devices = devices;
        self.update_health(key, update, "its devices work again", now, actions);
    }

    pub(super) fn gpus_idle(
        &mut self,
        key: &RunKey,
        time: Option<Span>,
        now: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        if let Some(task) = self.tasks.get_mut(key) {
            // The warning that ends may be an earlier agent's, so every event counts as a change.
            task.health.idle_gpus = Some(Span::ZERO);
        }
        let update = |health: &mut Health| health.idle_gpus = time;
        self.update_health(
            key,
            update,
            "its GPUs no longer count as idle",
            now,
            actions,
        );
    }

    /// Compares the cores of every grant with those that are online.
    pub(super) fn check_cores(&mut self, now: Timestamp, actions: &mut Vec<Action>) {
        let Some(topology) = &self.inventory.topology else {
            return;
        };
        let threads = topology.cores.iter().flat_map(|core| core.threads.iter());
        let online: CpuSet = threads.collect();
        for key in Vec::from_iter(self.tasks.keys().cloned()) {
            let granted = self.tasks.get(&key).map(|it| &it.start.resources.cores);
            let lost = granted.map(|cores| cores.difference(&online));
            let update = |health: &mut Health| health.lost_cores = lost.unwrap_or_default();
            self.update_health(&key, update, "its CPUs are back online", now, actions);
        }
    }

    pub(super) fn bindings_widened(
        &mut self,
        mut widened: BTreeMap<RunKey, String>,
        now: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        for key in Vec::from_iter(self.tasks.keys().cloned()) {
            let update = |health: &mut Health| health.widened_to = widened.remove(&key);
            let recovered = "its memory is bound to the NUMA nodes of its grant again";
            self.update_health(&key, update, recovered, now, actions);
        }
    }
}
