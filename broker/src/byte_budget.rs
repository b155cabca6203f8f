//! Byte budgets for queues, and size estimates for events and requests.
//!
//! A queue bounded only by its length could hold gigabytes of large calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use mete_model::{Claim, Inventory};
use mete_state::{AnswerKind, Command};

use crate::event::Event;
use crate::request::{AcceptLaunch, FrameworkAction, Request};

/// The fixed overhead counted for each item.
const OVERHEAD_BYTES: usize = 256;

/// A byte budget, shared by its clones.
#[derive(Clone, Debug)]
pub struct Budget {
    used: Arc<AtomicUsize>,
    limit: usize,
}

/// Bytes reserved from a [`Budget`], released on drop.
#[derive(Debug)]
pub struct BytePermit {
    used: Arc<AtomicUsize>,
    bytes: usize,
}

impl Budget {
    /// A budget of `limit` bytes.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self {
            used: Arc::default(),
            limit,
        }
    }

    /// Reserves bytes if they fit. An unused budget admits any size.
    #[must_use]
    pub fn take(&self, bytes: usize) -> Option<BytePermit> {
        let used = self.used.load(Ordering::Relaxed);
        let fits = used == 0 || used.saturating_add(bytes) <= self.limit;
        fits.then(|| self.force_take(bytes))
    }

    /// Reserves bytes beyond the limit, for an item that was already queued.
    #[must_use]
    pub fn force_take(&self, bytes: usize) -> BytePermit {
        self.used.fetch_add(bytes, Ordering::Relaxed);
        BytePermit {
            used: Arc::clone(&self.used),
            bytes,
        }
    }
}

impl Drop for BytePermit {
    fn drop(&mut self) {
        self.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Event {
    /// Bytes in memory, roughly.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let more = match self {
            Self::Call { request, .. } => return request.bytes(),
            Self::AgentHello { hello, .. } => inventory(&hello.inventory)
                .saturating_add(hello.held.len().saturating_mul(OVERHEAD_BYTES)),
            Self::AgentInventory { inventory: has, .. } => inventory(has),
            Self::AgentStatuses { statuses, .. } => statuses
                .iter()
                .map(|(_, status)| OVERHEAD_BYTES + status.message.len() + status.details.size())
                .fold(0, usize::saturating_add),
            Self::Subscribe { request, .. } => request.settings.roles.len().saturating_mul(64),
            Self::AgentHealth {
                problems, devices, ..
            } => {
                let texts = [problems, &devices.problems, &devices.withheld];
                texts.into_iter().flatten().map(String::len).sum()
            }
            Self::AgentGpuLoads { loads, .. } => {
                loads.iter().map(|it| size_of_val(it) + it.id.len()).sum()
            }
            Self::AgentImages { images, .. } => size_of_val(images.as_slice()),
            Self::AgentBeacon { .. }
            | Self::AgentLoad { .. }
            | Self::AgentDrained { .. }
            | Self::AgentClosed { .. }
            | Self::StreamDrained { .. }
            | Self::StreamClosed { .. }
            | Self::Peer(_)
            | Self::Query(_)
            | Self::Stop => 0,
        };
        more.saturating_add(OVERHEAD_BYTES)
    }
}

fn inventory(inventory: &Inventory) -> usize {
    let devices = inventory.devices.len();
    devices.saturating_mul(OVERHEAD_BYTES)
}

impl Request {
    /// Bytes in memory, roughly.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let more = match self {
            Self::Framework { action, .. } => action.bytes(),
            Self::Operator { command, .. } => {
                let Command::KillByOperator { runs, .. } = &**command else {
                    return OVERHEAD_BYTES;
                };
                runs.len().saturating_mul(128)
            }
            Self::RescindOffers { .. } | Self::TransferLeadership { .. } | Self::ReadPoint => 0,
        };
        more.saturating_add(OVERHEAD_BYTES)
    }
}

impl FrameworkAction {
    /// Bytes in memory, roughly.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Self::UpdateDemand { upsert, remove, .. } => {
                let upsert = upsert.iter().map(claim).fold(0, usize::saturating_add);
                upsert.saturating_add(remove.len().saturating_mul(64))
            }
            Self::Accept(accept) => {
                let launches = accept.launches.iter().map(launch);
                let launches = launches.fold(0, usize::saturating_add);
                launches.saturating_add(accept.offers.len().saturating_mul(16))
            }
            Self::Grant(grant) => {
                let launches = grant.launches.iter().map(launch);
                let launches = launches.fold(0, usize::saturating_add);
                launches.saturating_add(grant.topology_epochs.len().saturating_mul(64))
            }
            Self::Decline { offers, reason, .. } => {
                offers.len().saturating_mul(16).saturating_add(reason.len())
            }
            Self::Suppress { roles, .. } => roles.len().saturating_mul(64),
            Self::UpdateFramework { settings } => {
                let roles = settings.roles.len().saturating_mul(128);
                roles.saturating_add(texts(&settings.labels))
            }
            Self::Kill { runs, reason, .. } => {
                runs.len().saturating_mul(64).saturating_add(reason.len())
            }
            Self::RecordTimeLimit { runs, labels, .. } => {
                let texts = labels
                    .iter()
                    .map(|(name, value)| name.len().saturating_add(value.len()));
                texts.fold(runs.len().saturating_mul(64), usize::saturating_add)
            }
            Self::SetPreemptionCost { runs, .. } => runs.len().saturating_mul(64),
            Self::Resize { size, .. } => size
                .group
                .containers
                .len()
                .saturating_add(size.resources.devices.len())
                .saturating_mul(OVERHEAD_BYTES),
            Self::AnswerReclaim {
                response: answer, ..
            } => match answer {
                AnswerKind::Accept(runs) => runs.len().saturating_mul(64),
                AnswerKind::Counter(agents) => agents.len().saturating_mul(16),
                AnswerKind::Decline(reason) => reason.len(),
            },
            Self::Acknowledge { items } => items.len().saturating_mul(64),
            Self::WriteStore { puts, deletes } => {
                let puts = puts.iter().map(|put| {
                    let record = put.key.len().saturating_add(put.value.len());
                    record.saturating_add(64)
                });
                let deletes = deletes.iter().map(|delete| delete.key.len() + 64);
                puts.chain(deletes).fold(0, usize::saturating_add)
            }
            Self::Teardown | Self::Read => 0,
        }
    }
}

fn claim(claim: &Claim) -> usize {
    OVERHEAD_BYTES.saturating_add(texts(&claim.labels))
}

fn launch(launch: &AcceptLaunch) -> usize {
    // The tasks of an accept usually share their specs. Counting each gives an upper bound.
    let spec = &launch.spec;
    let files = spec.exec.script.iter().chain(&spec.exec.files);
    let words = spec.command.iter().map(String::len);
    let command_bytes = words.chain(files.map(|it| it.content.len())).sum::<usize>();
    let texts = [&launch.environment, &launch.labels, &spec.environment].map(texts);
    let texts = texts.into_iter().sum::<usize>();
    (2 * OVERHEAD_BYTES)
        .saturating_add(command_bytes)
        .saturating_add(texts)
}

fn texts(map: &std::collections::BTreeMap<String, String>) -> usize {
    let entries = map.iter();
    entries
        .map(|(key, value)| key.len() + value.len() + 64)
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permits_release_and_unused_budget_admits_any_size() {
        let budget = Budget::new(100);
        let large = budget.take(1_000).expect("alone");
        assert!(budget.take(1).is_none());
        drop(large);
        let (first, second) = (budget.take(60), budget.take(40));
        assert!(first.is_some() && second.is_some());
        assert!(budget.take(1).is_none());
        let waited = budget.force_take(50);
        drop((first, second));
        assert!(budget.take(51).is_none());
        drop(waited);
        assert!(budget.take(51).is_some());
    }

    #[test]
    fn call_size_includes_payload() {
        let put = mete_state::command::StorePut {
            key: vec![0; 10],
            value: vec![0; 200_000],
            expected: None,
        };
        let action = FrameworkAction::WriteStore {
            puts: vec![put; 5],
            deletes: Vec::new(),
        };
        assert!((1_000_000..1_010_000).contains(&action.bytes()));
        assert!(Request::ReadPoint.bytes() > 0);
    }
}
