//! The agents that have yet to reconnect after a failover, and the revision at which the others
//! did. Snapshots and resends read this outside the event loop, so it is shared behind a lock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mete_model::AgentId;
use parking_lot::RwLock;

#[derive(Debug, Default)]
struct Inner {
    awaited: BTreeSet<AgentId>,
    returned: BTreeMap<AgentId, u64>,
}

/// A shared handle. Only the event loop writes.
#[derive(Clone, Debug, Default)]
pub struct RecoveringAgents(Arc<RwLock<Inner>>);

impl RecoveringAgents {
    /// At the start of a term: all of `known` are awaited.
    #[must_use]
    pub fn begin(known: impl Iterator<Item = AgentId>) -> Self {
        Self(Arc::new(RwLock::new(Inner {
            awaited: known.collect(),
            returned: BTreeMap::new(),
        })))
    }

    /// Records that an awaited agent reconnected at this revision.
    pub fn reconnected(&self, agent: AgentId, revision: u64) {
        let mut inner = self.0.write();
        if inner.awaited.remove(&agent) {
            inner.returned.insert(agent, revision);
        }
    }

    /// Forgets an agent that is unreachable or removed.
    pub fn lost(&self, agent: AgentId) {
        let mut inner = self.0.write();
        inner.awaited.remove(&agent);
        inner.returned.remove(&agent);
    }

    /// Whether the agent has yet to connect to this leader.
    #[must_use]
    pub fn is_awaited(&self, agent: AgentId) -> bool {
        self.0.read().awaited.contains(&agent)
    }

    /// The state's revision when an awaited agent came back.
    #[must_use]
    pub fn returned(&self, agent: AgentId) -> Option<u64> {
        self.0.read().returned.get(&agent).copied()
    }
}
