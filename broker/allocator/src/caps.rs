//! Bounds that several claims share, such as the caps of a site policy. The caller keeps them.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use mete_model::policy::Cap;
use mete_model::{AgentId, ClaimId, FrameworkId};

/// A bound on the distinct nodes that some claims use together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeCap {
    /// Equal for all claims that share it.
    pub cap: Arc<Cap>,
    /// The nodes in use.
    pub counted: Arc<BTreeSet<AgentId>>,
    /// How many others may be added.
    pub spare: usize,
}

impl NodeCap {
    /// Whether tasks may start on all these agents, which are distinct.
    pub(crate) fn allows(&self, agents: impl IntoIterator<Item = AgentId>) -> bool {
        let mut new = agents.into_iter().filter(|it| !self.counted.contains(it));
        new.nth(self.spare).is_none()
    }
}

/// Says how many tasks a round may place, given those that it has placed so far.
pub trait Caps {
    /// How many more tasks of the claim fit.
    fn room(&self, framework: FrameworkId, claim: &ClaimId) -> u32;

    /// Records the number of the claim's tasks that the round has placed in all.
    fn set_placed(&self, framework: FrameworkId, claim: &ClaimId, tasks: u32);

    /// The claim's caps on nodes.
    fn nodes(&self, _framework: FrameworkId, _claim: &ClaimId) -> Vec<NodeCap> {
        Vec::new()
    }

    /// Records all agents on which the round has placed tasks of the claim.
    fn set_nodes(
        &self,
        _framework: FrameworkId,
        _claim: &ClaimId,
        _agents: &mut dyn Iterator<Item = AgentId>,
    ) {
    }
}

impl fmt::Debug for dyn Caps + '_ {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Caps")
    }
}

/// No bounds.
#[derive(Debug)]
pub struct Uncapped;

impl Caps for Uncapped {
    fn room(&self, _: FrameworkId, _: &ClaimId) -> u32 {
        u32::MAX
    }

    fn set_placed(&self, _: FrameworkId, _: &ClaimId, _: u32) {}
}
