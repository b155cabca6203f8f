//! The load that agents report for the GPUs of their tasks, and the idle time that is not yet charged.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::device::WHOLE;
use mete_model::{AgentId, DeviceId, Span};
use mete_proto::node::v1::DeviceLoad;
use mete_state::accounting::Account;
use mete_state::limits::ITEMS_OF_A_CALL;
use mete_state::{Command, State};

use crate::event::Monotonic;

/// A report expires after this many heartbeat intervals.
const MAX_AGE: u64 = 4;
/// Idle time is logged once in this many heartbeat intervals.
const CHARGE_INTERVAL: u64 = 5;

/// The latest report of each agent, with its time of arrival.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reports(BTreeMap<AgentId, (Monotonic, Arc<[DeviceLoad]>)>);

impl Reports {
    pub(crate) fn get(&self, agent: AgentId, device: &DeviceId) -> Option<&DeviceLoad> {
        self.0
            .get(&agent)?
            .1
            .iter()
            .find(|it| it.id == device.as_str())
    }

    /// The agents with a GPU that has been idle for this long.
    pub(crate) fn idle_for(&self, time: Span) -> impl Iterator<Item = AgentId> {
        let idle = self
            .0
            .iter()
            .filter(move |(_, (_, loads))| loads.iter().any(|it| it.idle_ms >= time.0));
        idle.map(|(agent, _)| *agent)
    }
}

#[derive(Debug, Default)]
pub(crate) struct GpuLoads {
    pub(crate) reports: Reports,
    uncharged: BTreeMap<Account, Span>,
    next_charge: Monotonic,
}

impl GpuLoads {
    /// Stores a report, and counts the idle time since the previous one.
    pub(crate) fn receive(
        &mut self,
        agent: AgentId,
        loads: Vec<DeviceLoad>,
        state: &State,
        now: Monotonic,
    ) {
        let previous = self.reports.0.insert(agent, (now, loads.into()));
        let Some((before, _)) = previous else {
            return;
        };
        for run in state.runs_on(agent) {
            let idle = run.resources.devices.iter().filter_map(|share| {
                let idle_ms = self
                    .reports
                    .get(agent, &share.id)?
                    .idle_ms
                    .min(now.since(before));
                Some(idle_ms * u64::from(share.milli) / u64::from(WHOLE))
            });
            if let idle_ms @ 1.. = idle.sum::<u64>() {
                self.uncharged.entry(Account::of(run)).or_default().0 += idle_ms;
            }
        }
    }

    pub(crate) fn expire(&mut self, heartbeat: Span, now: Monotonic) {
        self.reports
            .0
            .retain(|_, (at, _)| now.since(*at) <= heartbeat.0 * MAX_AGE);
    }

    /// The command that charges the idle time so far, if it is due.
    pub(crate) fn charge(&mut self, heartbeat: Span, now: Monotonic) -> Option<Command> {
        if self.uncharged.is_empty() || now < self.next_charge {
            return None;
        }
        let times = std::iter::from_fn(|| self.uncharged.pop_first())
            .take(ITEMS_OF_A_CALL)
            .collect();
        if self.uncharged.is_empty() {
            self.next_charge = now.after(heartbeat.0 * CHARGE_INTERVAL);
        }
        Some(Command::ChargeIdleGpus(times))
    }
}
