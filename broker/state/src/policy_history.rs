//! The stored site policy and its latest changes.

use std::collections::VecDeque;
use std::sync::Arc;

use mete_model::Timestamp;
use mete_model::policy::{Policy, PolicyChange};

/// One change of the policy.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PolicyEdit {
    /// The log index.
    pub revision: u64,
    /// When it was made.
    pub at: Timestamp,
    /// Who made it.
    pub actor: String,
    /// The first [`POLICY_CHANGES`](crate::limits::POLICY_CHANGES) changes.
    pub changes: Vec<PolicyChange>,
    /// The number of further changes.
    pub omitted: u32,
    /// The whole policy was given, as by a file.
    pub is_whole: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct SitePolicy {
    pub(crate) current: Arc<Policy>,
    /// Oldest first.
    pub(crate) edits: VecDeque<Arc<PolicyEdit>>,
}
