//! Reads the root's settings, the owners of nodes and the roles' recent usage.

use mete_model::quota::sharing::{DEFAULT_USAGE_HALF_LIFE, Sharing};
use mete_model::quota::{Amounts, Kind};
use mete_model::{AgentId, RolePath, Span, Timestamp};

use crate::recent_usage::MeanUsage;
use crate::record::{Agent, Role, Run};
use crate::state::State;

impl State {
    /// The revision at which an administrator last changed the roles.
    #[must_use]
    pub fn tree_changed(&self) -> u64 {
        self.meta.tree_changed
    }

    /// Whether a user without a context passes all variables to jobs, if the cluster is secure.
    #[must_use]
    pub fn exports_all(&self) -> bool {
        let is_migrated = self.level() >= crate::EXPORT_LEVEL;
        let default = is_migrated || !self.keeps_few_variables();
        self.root_sharing().export_all.unwrap_or(default)
    }

    /// Whether the cluster ran tasks below level 14, when jobs got only a few variables.
    pub(crate) fn keeps_few_variables(&self) -> bool {
        !self.meta.began_at_level_14 && self.meta.last_grant.0 > 0
    }

    /// The root's settings, as they are stored.
    #[must_use]
    pub fn root_sharing(&self) -> &Sharing {
        &self.meta.root.sharing
    }

    /// The idle time after which the holder of GPUs is warned; `None` = never.
    #[must_use]
    pub fn idle_gpu_warning(&self) -> Option<Span> {
        let settings = self.root_sharing();
        settings.idle_gpu_warn.or(settings.idle_gpu_preempt)
    }

    /// The age up to which fair share spares protected tasks; `None` = always.
    #[must_use]
    pub fn protect_for(&self) -> Option<Span> {
        self.meta.root.sharing.protect_for
    }

    /// The half-life of usage; `None` if roles are not ranked by usage.
    #[must_use]
    pub fn usage_half_life(&self) -> Option<Span> {
        let set = self.meta.root.sharing.usage_half_life;
        let half_life = set.unwrap_or(DEFAULT_USAGE_HALF_LIFE);
        (half_life > Span::ZERO && self.meta.level >= crate::SHARING_LEVEL).then_some(half_life)
    }

    /// The weights for [`MeanUsage::measure`].
    #[must_use]
    pub fn usage_weights(&self) -> &Amounts {
        &self.meta.root.sharing.usage_weights
    }

    /// The decayed mean of what the role and its descendants held until `now`.
    #[must_use]
    pub fn recent_usage(&self, role: &RolePath, now: Timestamp) -> MeanUsage {
        self.accounting
            .recent
            .subtree(role.as_str(), now.max(self.meta.clock))
    }

    /// The same without the descendants.
    #[must_use]
    pub fn recent_own_usage(&self, role: &RolePath, now: Timestamp) -> MeanUsage {
        self.accounting
            .recent
            .own(role.as_str(), now.max(self.meta.clock))
    }

    /// Usage as one number, by the root's weights and the cluster's capacity. Use
    /// [`MeanUsage::of`] to measure a guarantee on the same scale.
    #[must_use]
    pub fn measure_usage(&self, usage: &MeanUsage) -> u128 {
        usage.measure(self.usage_weights(), |kind: &Kind| self.capacity_of(kind))
    }

    /// The cluster's total of a kind, including unreachable nodes.
    #[must_use]
    pub fn capacity_of(&self, kind: &Kind) -> u64 {
        let counted = self.meta.root.counted.get(kind).copied();
        counted.unwrap_or_else(|| self.ledger.capacity(kind))
    }

    /// The role that owns the node.
    #[must_use]
    pub fn node_owner(&self, agent: AgentId) -> Option<&RolePath> {
        Some(&self.owners.get(&agent)?.role)
    }

    /// All owned nodes by id, including failed ones that were not replaced.
    pub fn owned_nodes(&self) -> impl Iterator<Item = (AgentId, &RolePath)> {
        self.owners.values().map(|it| (it.agent, &it.role))
    }

    /// The owner of the run's node. `None` also for a run from outside the owner's subtree that was
    /// there before the node was assigned.
    #[must_use]
    pub fn host_of(&self, run: &Run) -> Option<&RolePath> {
        let owner = self.owners.get(&run.agent)?;
        (run.launched_at > owner.revision || run.role.is_within(&owner.role)).then_some(&owner.role)
    }

    /// The nodes that are assigned to exactly this role.
    #[must_use]
    pub fn nodes_of(&self, role: &Role) -> Vec<&Agent> {
        if !role.quota.sharing.wants_nodes() && self.calendar.in_effect.is_empty() {
            return Vec::new();
        }
        let own = self.owners.values().filter(|it| it.role == role.path);
        own.filter_map(|it| self.agent(it.agent)).collect()
    }

    /// How many of the nodes that the role is to own are unassigned or out of service.
    #[must_use]
    pub fn missing_nodes(&self, role: &Role) -> u32 {
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let sharing = &role.quota.sharing;
        let wanted = sharing
            .pool_nodes
            .saturating_add(count(sharing.nodes.len()));
        let usable = self
            .nodes_of(role)
            .into_iter()
            .filter(|it| it.is_in_service());
        wanted.saturating_sub(count(usable.count()))
    }
}
