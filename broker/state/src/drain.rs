//! The drain record of an agent whose runs must leave by a deadline.

use std::hash::{Hash, Hasher};

use mete_model::{AgentId, Span, Timestamp};

use crate::record::Agent;
use crate::state::State;

/// An agent's drain, if any. The empty value does not affect hashes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Draining(Option<Box<Drain>>);

/// A drain that was asked for and not ended.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Drain {
    /// Since when.
    pub since: Timestamp,
    /// What still runs there then is evicted.
    pub deadline: Timestamp,
    /// The longest time from SIGTERM to SIGKILL at the eviction.
    pub kill_grace: Span,
    /// Who asked for it.
    pub actor: String,
}

impl Hash for Draining {
    fn hash<H: Hasher>(&self, hash: &mut H) {
        if let Some(drain) = &self.0 {
            drain.hash(hash);
        }
    }
}

impl From<Option<Drain>> for Draining {
    fn from(drain: Option<Drain>) -> Self {
        Self(drain.map(Box::new))
    }
}

impl Agent {
    /// The drain in effect, if any.
    #[must_use]
    pub fn drain(&self) -> Option<&Drain> {
        self.draining.0.as_deref()
    }
}

impl State {
    /// The agent is drained, and nothing runs there any more.
    #[must_use]
    pub fn is_drained(&self, agent: AgentId) -> bool {
        let drains = self.agent(agent).is_some_and(|it| it.drain().is_some());
        drains && self.names_on(agent).next().is_none()
    }
}
