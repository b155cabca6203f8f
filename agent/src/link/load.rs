//! Adds the machine's load to heartbeats.

use std::time::Duration;

use mete_proto::agent::v1::{AgentMessage, agent_message};
use mete_proto::types::v1::HostLoad;
use tokio::time::Instant;

/// Each report costs the leader an event, so most heartbeats have none.
const INTERVAL: Duration = Duration::from_secs(30);

/// The reports on one stream. Its first heartbeat has one.
#[derive(Clone, Debug, Default)]
pub(super) struct LoadReports {
    last: Option<Instant>,
}

impl LoadReports {
    /// Adds the load if `message` is a heartbeat and a report is due.
    pub(super) fn add_to(&mut self, message: &mut AgentMessage) {
        if let Some(agent_message::Message::Beacon(beacon)) = &mut message.message
            && self.last.is_none_or(|last| last.elapsed() >= INTERVAL)
        {
            beacon.load = measure();
            self.last = Some(Instant::now());
        }
    }
}

/// Slurm's `CPULoad` and `FreeMem`: the five-minute average, and the memory that not even caches use.
#[cfg(feature = "node")]
fn measure() -> Option<HostLoad> {
    let info = rustix::system::sysinfo();
    let load_milli = info.loads[1].saturating_mul(1_000) >> libc::SI_LOAD_SHIFT;
    Some(HostLoad {
        load_milli: load_milli.try_into().ok()?,
        free_memory_bytes: info.freeram.saturating_mul(info.mem_unit.into()),
    })
}

#[cfg(not(feature = "node"))]
fn measure() -> Option<HostLoad> {
    None
}
