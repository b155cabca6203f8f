//! The queues of unsent acknowledgements and claim changes. `acknowledge` and `demand` drain them.

use std::collections::{BTreeMap, VecDeque};

use mete_model::{ClaimId, RunId};
use tokio::sync::oneshot;

use crate::error::Result;

#[derive(Debug, Default)]
pub(crate) struct AcknowledgeQueue {
    /// Highest sequence for each run; cumulative, so the highest is enough.
    pub(crate) items: BTreeMap<RunId, u64>,
    pub(crate) sending: bool,
}

impl AcknowledgeQueue {
    pub(crate) fn record(&mut self, run: RunId, sequence: u64) {
        let highest = self.items.entry(run).or_default();
        *highest = (*highest).max(sequence);
    }
}

/// Claims to declare and to withdraw atomically.
#[derive(Clone, Debug, Default)]
pub(crate) struct Change {
    pub(crate) upsert: Vec<mete_model::Claim>,
    pub(crate) remove: Vec<ClaimId>,
}

#[derive(Debug)]
pub(crate) struct Part {
    pub(crate) change: Change,
    pub(crate) done: oneshot::Sender<Result<()>>,
}

#[derive(Debug, Default)]
pub(crate) struct DemandQueue {
    pub(crate) parts: VecDeque<Part>,
    pub(crate) sending: bool,
}
