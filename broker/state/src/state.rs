//! The [`State`] type and its read accessors, which iterate in a stable order. `apply/` holds
//! everything that changes it.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::sync::Arc;

use mete_model::quota::{Band, Charge, RootQuota};
use mete_model::{
    AgentId, ClaimId, FrameworkId, Inventory, NodeKey, Resources, RolePath, RunId, Status,
    Timestamp,
};

use crate::accounting::{Accounting, UsageReport};
use crate::command::DesiredMembership;
use crate::cow_map::CowMap;
use crate::edits::{Edits, RoleEdit};
use crate::effect::Verdict;
use crate::history::History;
use crate::ledger::Ledger;
use crate::record::{
    Agent, ClaimRecord, EndedRun, Framework, Master, Meta, NodeOwner, Restored, Role, Run,
    StoreRecord, StoredVerdict, Tombstone,
};
use crate::specs::Specs;
use crate::tickets::Tickets;
use crate::timeline::Timeline;
use crate::timers::Timers;

/// The predicted result of applying a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Preview {
    /// The call was already answered. Logging it again is harmless but unnecessary.
    Repeat {
        /// Log index of the first one.
        revision: u64,
        /// The first answer.
        verdict: Verdict,
    },
    /// Nothing would change: this is the answer. It need not be logged.
    NoChange(Verdict),
    /// It passes and changes the state.
    Change,
}

/// The cached verdicts of one framework's calls.
#[derive(Clone, Debug, Default)]
pub(crate) struct Calls {
    pub(crate) verdicts: CowMap<u64, StoredVerdict>,
    /// Items of the verdicts together.
    pub(crate) items: usize,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Store {
    pub(crate) records: CowMap<Vec<u8>, StoreRecord>,
    /// Keys and values together.
    pub(crate) bytes: u64,
}

/// The replicated state of a cluster. Clones are cheap and copy-on-write.
#[derive(Clone, Debug, Default)]
pub struct State {
    pub(crate) meta: Meta,
    pub(crate) masters: BTreeMap<u64, Master>,
    pub(crate) roles: CowMap<RolePath, Role>,
    pub(crate) agents: CowMap<AgentId, Agent>,
    pub(crate) frameworks: CowMap<FrameworkId, Framework>,
    pub(crate) tombstones: CowMap<FrameworkId, Tombstone>,
    pub(crate) claims: BTreeMap<FrameworkId, CowMap<ClaimId, ClaimRecord>>,
    /// Live, or over and not acknowledged.
    pub(crate) runs: BTreeMap<FrameworkId, CowMap<RunId, Arc<Run>>>,
    pub(crate) history: History,
    pub(crate) stores: BTreeMap<FrameworkId, Store>,
    pub(crate) calls: BTreeMap<FrameworkId, Calls>,
    pub(crate) tickets: Tickets,
    pub(crate) edits: Edits,
    pub(crate) access: CowMap<String, Vec<u8>>,
    pub(crate) accounting: Accounting,
    pub(crate) owners: CowMap<AgentId, NodeOwner>,
    pub(crate) timeline: Timeline,
    /// The retained values of torn-down frameworks, by name.
    pub(crate) retained: CowMap<String, Vec<u8>>,
    pub(crate) policy: crate::policy_history::SitePolicy,
    pub(crate) calendar: Arc<crate::calendar::Calendar>,

    // Derived from the above.
    pub(crate) ledger: Ledger,
    pub(crate) store_bytes: u64,
    pub(crate) by_key: CowMap<NodeKey, AgentId>,
    pub(crate) by_node: CowMap<String, AgentId>,
    pub(crate) by_name: CowMap<(String, String), FrameworkId>,
    pub(crate) timers: Timers,
    pub(crate) specs: Specs,
    /// Whether any role is to own nodes.
    pub(crate) has_node_requests: bool,
}

impl State {
    /// The empty state of a new cluster.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// A cheap read-only copy with one framework's record, runs and claims, and all agents. No
    /// command may be applied to it.
    #[must_use]
    pub fn part_of(&self, framework: FrameworkId) -> Self {
        let mut part = Self {
            meta: self.meta.clone(),
            agents: self.agents.clone(),
            ..Self::default()
        };
        if let Some(record) = self.frameworks.get(&framework) {
            part.frameworks.insert(framework, record.clone());
        }
        if let Some(runs) = self.runs.get(&framework) {
            part.runs.insert(framework, runs.clone());
        }
        if let Some(claims) = self.claims.get(&framework) {
            part.claims.insert(framework, claims.clone());
        }
        part
    }

    /// Log index of the last command that was applied and not rejected.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.meta.revision
    }

    /// The jumps of the clock.
    #[must_use]
    pub fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    /// The latest timestamp. A new leader continues from it, so that no deadline gets shorter.
    #[must_use]
    pub fn clock(&self) -> Timestamp {
        self.meta.clock
    }

    // Masters.

    /// The initial state of a cluster bootstrapped with these masters. It is the same on all of
    /// them.
    #[must_use]
    pub fn founded(founders: &BTreeMap<u64, String>) -> Self {
        let mut state = Self::default();
        for (node, address) in founders {
            state.masters.insert(
                *node,
                Master {
                    node: *node,
                    address: address.clone(),
                    membership: DesiredMembership::Voter,
                    replaces: 0,
                    added: Timestamp::default(),
                    revision: 0,
                    store_id: 0,
                },
            );
            state.meta.last_master = state.meta.last_master.max(*node);
        }
        state
    }

    /// All masters, by node id.
    pub fn masters(&self) -> impl Iterator<Item = &Master> {
        self.masters.values()
    }

    /// One master.
    #[must_use]
    pub fn master(&self, node: u64) -> Option<&Master> {
        self.masters.get(&node)
    }

    /// Whether this node id belonged to a master that was removed.
    #[must_use]
    pub fn has_left(&self, node: u64) -> bool {
        node <= self.meta.last_master && !self.masters.contains_key(&node)
    }

    /// Whether `store_id` differs from the store identity recorded for this node id. Such a process
    /// has lost that member's Raft votes and log.
    #[must_use]
    pub fn is_other_store(&self, node: u64, store_id: u64) -> bool {
        let known = self.masters.get(&node).map_or(0, |master| master.store_id);
        known != 0 && store_id != 0 && known != store_id
    }

    /// The highest node id any master ever had.
    #[must_use]
    pub fn last_master(&self) -> u64 {
        self.meta.last_master
    }

    /// The backup from which this cluster was restored, if any.
    #[must_use]
    pub fn restored(&self) -> Option<&Restored> {
        self.meta.restored.as_ref()
    }

    /// The cluster's feature level.
    #[must_use]
    pub fn level(&self) -> u32 {
        self.meta.level
    }

    // Agents.

    /// All agents, gone ones included, by id.
    pub fn agents(&self) -> impl Iterator<Item = &Agent> {
        self.agents.values()
    }

    /// The agents starting at `from`.
    pub fn agents_from(&self, from: Bound<AgentId>) -> impl Iterator<Item = &Agent> {
        let agents = self.agents.range_from(from.as_ref());
        agents.map(|(_, agent)| agent)
    }

    /// One agent.
    #[must_use]
    pub fn agent(&self, id: AgentId) -> Option<&Agent> {
        self.agents.get(&id)
    }

    /// The agent of this name that is not gone.
    #[must_use]
    pub fn agent_of_node(&self, node_name: &str) -> Option<&Agent> {
        self.agents.get(self.by_node.get(node_name)?)
    }

    /// The agent with this key.
    #[must_use]
    pub fn agent_of_key(&self, key: NodeKey) -> Option<&Agent> {
        self.agents.get(self.by_key.get(&key)?)
    }

    /// An agent's total minus its grants, saturating at zero.
    #[must_use]
    pub fn free(&self, agent: AgentId) -> Option<&Resources> {
        Some(&self.ledger.holdings(agent)?.free)
    }

    /// A claim's live tasks per agent. `None` unless it has gang, affinity or spread terms.
    #[must_use]
    pub fn members_by_agent(
        &self,
        framework: FrameworkId,
        claim: &ClaimId,
    ) -> Option<&BTreeMap<AgentId, u32>> {
        self.ledger.members(framework, claim)
    }

    /// How many live tasks such a claim has.
    #[must_use]
    pub fn members(&self, framework: FrameworkId, claim: &ClaimId) -> u32 {
        let by_agent = self
            .members_by_agent(framework, claim)
            .into_iter()
            .flatten();
        by_agent.fold(0, |sum, (_, count)| sum.saturating_add(*count))
    }

    /// How many more tasks must start together to bring a gang to its minimum; 0 for other claims.
    #[must_use]
    pub fn start_together(&self, record: &ClaimRecord) -> u32 {
        let terms = &record.claim.terms;
        if !terms.is_gang() {
            return 0;
        }
        let live = self.members(record.framework, &record.claim.id);
        terms.min.saturating_sub(live)
    }

    /// The sum of an agent's grants, which may exceed its total after it shrank.
    #[must_use]
    pub fn granted(&self, agent: AgentId) -> Option<&Resources> {
        Some(&self.ledger.holdings(agent)?.granted)
    }

    /// Runs on an agent whose phase is not terminal, by framework and run.
    pub fn runs_on(&self, agent: AgentId) -> impl Iterator<Item = &Run> {
        let names = self.run_ids_on(agent);
        names.filter_map(|(framework, run)| self.run(*framework, run))
    }

    /// The ids of an agent's live runs, without looking up each record.
    pub fn run_ids_on(&self, agent: AgentId) -> impl Iterator<Item = &(FrameworkId, RunId)> {
        let names = self.ledger.holdings(agent).map(|holdings| &holdings.runs);
        names.into_iter().flatten()
    }

    /// The live runs on an agent that are node overhead.
    pub fn overhead_on(&self, agent: AgentId) -> impl Iterator<Item = &Run> {
        let names = self.ledger.holdings(agent).into_iter();
        let names = names.flat_map(|holdings| &holdings.overhead);
        names.filter_map(|(framework, run)| self.run(*framework, run))
    }

    /// Whether the agent has a drain with nothing left to end.
    #[must_use]
    pub fn is_drained(&self, agent: AgentId) -> bool {
        let drains = self.agent(agent).is_some_and(|it| it.drain().is_some());
        drains && self.left_to_drain(agent).next().is_none()
    }

    // Frameworks and roles.

    /// All frameworks that are not torn down, by id.
    pub fn frameworks(&self) -> impl Iterator<Item = &Framework> {
        self.frameworks.values()
    }

    /// One framework.
    #[must_use]
    pub fn framework(&self, id: FrameworkId) -> Option<&Framework> {
        self.frameworks.get(&id)
    }

    /// The framework that subscribed by this principal and name.
    #[must_use]
    pub fn framework_of_name(&self, principal: &str, name: &str) -> Option<&Framework> {
        let key = (principal.to_owned(), name.to_owned());
        self.frameworks.get(self.by_name.get(&key)?)
    }

    /// Frameworks that were torn down, by id.
    pub fn tombstones(&self) -> impl Iterator<Item = &Tombstone> {
        self.tombstones.values()
    }

    /// One torn-down framework.
    #[must_use]
    pub fn tombstone(&self, id: FrameworkId) -> Option<&Tombstone> {
        self.tombstones.get(&id)
    }

    /// All roles, by path.
    pub fn roles(&self) -> impl Iterator<Item = &Role> {
        self.roles.values()
    }

    /// One role.
    #[must_use]
    pub fn role(&self, path: &RolePath) -> Option<&Role> {
        self.roles.get(path)
    }

    /// The settings at the root of the role tree.
    #[must_use]
    pub fn root_quota(&self) -> &RootQuota {
        &self.meta.root
    }

    /// The usage of a role and its descendants.
    #[must_use]
    pub fn used_by_role(&self, path: &RolePath) -> Charge {
        self.ledger.role(path.as_str()).cloned().unwrap_or_default()
    }

    /// A framework's nonzero usage by role. A torn-down framework has usage until its runs have
    /// ended.
    pub fn used_by_framework(&self, id: FrameworkId) -> impl Iterator<Item = (&RolePath, &Charge)> {
        self.ledger.framework(id).into_iter().flatten()
    }

    /// Whether any run is in a band below `band`.
    #[must_use]
    pub fn runs_below(&self, band: Band) -> bool {
        self.ledger
            .lowest_band()
            .is_some_and(|lowest| lowest < band)
    }

    /// All grants together.
    #[must_use]
    pub fn used_in_all(&self) -> &Charge {
        self.ledger.all()
    }

    /// The last changes of the role tree, oldest first.
    pub fn role_edits(&self) -> impl DoubleEndedIterator<Item = &RoleEdit> {
        self.edits.iter()
    }

    // Claims.

    /// Claims of one framework, by id.
    pub fn claims(&self, framework: FrameworkId) -> impl Iterator<Item = &ClaimRecord> {
        self.claims
            .get(&framework)
            .into_iter()
            .flat_map(CowMap::values)
    }

    /// A framework's claims starting at `from`.
    pub fn claims_from(
        &self,
        framework: FrameworkId,
        from: Bound<ClaimId>,
    ) -> impl Iterator<Item = &ClaimRecord> {
        let claims = self.claims.get(&framework).into_iter();
        claims
            .flat_map(move |claims| claims.range_from(from.as_ref()))
            .map(|(_, record)| record)
    }

    /// One claim.
    #[must_use]
    pub fn claim(&self, framework: FrameworkId, id: &ClaimId) -> Option<&ClaimRecord> {
        self.claims.get(&framework)?.get(id)
    }

    /// A hash of a framework's claims as declared, for heartbeats: equal sets, equal hashes.
    /// See [`mete_model::demand::hash_of`].
    #[must_use]
    pub fn demand_hash(&self, framework: FrameworkId) -> u64 {
        mete_model::demand::hash_of(self.claims(framework).map(|record| &record.claim))
    }

    // Runs.

    /// All runs that are live, or over and not acknowledged, by framework and run.
    pub fn all_runs(&self) -> impl Iterator<Item = &Run> {
        self.runs
            .values()
            .flat_map(|runs| runs.values().map(|run| &**run))
    }

    /// A framework's live or unacknowledged runs.
    pub fn runs(&self, framework: FrameworkId) -> impl Iterator<Item = &Run> {
        let runs = self.runs.get(&framework).into_iter();
        runs.flat_map(|runs| runs.values().map(|run| &**run))
    }

    /// The number of a framework's live or unacknowledged runs.
    #[must_use]
    pub fn run_count(&self, framework: FrameworkId) -> usize {
        self.runs.get(&framework).map_or(0, CowMap::len)
    }

    /// Like [`Self::runs`], starting at `from`, for pagination.
    pub fn runs_from(
        &self,
        framework: FrameworkId,
        from: Bound<RunId>,
    ) -> impl Iterator<Item = &Run> {
        let runs = self.runs.get(&framework).into_iter();
        runs.flat_map(move |runs| runs.range_from(from.as_ref()))
            .map(|(_, run)| &**run)
    }

    /// One run that is live, or over and not acknowledged.
    #[must_use]
    pub fn run(&self, framework: FrameworkId, run: &RunId) -> Option<&Run> {
        self.runs.get(&framework)?.get(run).map(|run| &**run)
    }

    /// One status of a run, if it is still stored.
    #[must_use]
    pub fn status(&self, framework: FrameworkId, run: &RunId, sequence: u64) -> Option<&Status> {
        let statuses = &self.run(framework, run)?.statuses;
        statuses.iter().find(|status| status.sequence == sequence)
    }

    /// Frameworks that have runs, here or in history, torn-down ones included; by id.
    #[must_use]
    pub fn frameworks_with_runs(&self) -> std::collections::BTreeSet<FrameworkId> {
        let live = self.runs.keys().copied();
        live.chain(self.history.frameworks()).collect()
    }

    /// Runs in history, oldest first.
    pub fn history(&self) -> impl Iterator<Item = &Run> {
        self.history.iter()
    }

    /// A framework's runs in history, oldest first.
    pub fn history_of(&self, framework: FrameworkId) -> impl Iterator<Item = &Run> {
        self.history.of(framework)
    }

    /// A framework's runs in history by id, starting at `from`, for pagination.
    pub fn history_from(
        &self,
        framework: FrameworkId,
        from: Bound<RunId>,
    ) -> impl Iterator<Item = &Run> {
        self.history.of_from(framework, from)
    }

    /// One run in history.
    #[must_use]
    pub fn past_run(&self, framework: FrameworkId, run: &RunId) -> Option<&Run> {
        self.history.get(framework, run)
    }

    /// The remainder of a run that history dropped.
    #[must_use]
    pub fn ended_run(&self, framework: FrameworkId, run: &RunId) -> Option<&EndedRun> {
        self.history.name(framework, run)
    }

    // Access records and usage.

    /// A record's value; empty if there is none.
    #[must_use]
    pub fn access(&self, key: &str) -> &[u8] {
        self.access.get(key).map_or(&[], Vec::as_slice)
    }

    /// The records under `prefix` whose keys come after `after`, in order.
    pub fn access_under<'a>(
        &'a self,
        prefix: &'a str,
        after: &'a str,
    ) -> impl Iterator<Item = (&'a String, &'a Vec<u8>)> {
        let from = self.access.range_from(Bound::Excluded(after.max(prefix)));
        from.take_while(move |(key, _)| key.starts_with(prefix))
    }

    /// Usage during `period`, with live runs counted until `now`. `None` if recording has not
    /// begun.
    #[must_use]
    pub fn usage(&self, period: Range<Timestamp>, now: Timestamp) -> Option<UsageReport<'_>> {
        self.accounting.report(period, now.max(self.meta.clock))
    }

    // Stores.

    /// One record of a framework's store.
    #[must_use]
    pub fn store_get(&self, framework: FrameworkId, key: &[u8]) -> Option<&StoreRecord> {
        self.stores.get(&framework)?.records.get(key)
    }

    /// Records under a prefix, in byte order, from the first one after `after`.
    pub fn store_list<'a>(
        &'a self,
        framework: FrameworkId,
        prefix: &'a [u8],
        after: Option<&[u8]>,
    ) -> impl Iterator<Item = &'a StoreRecord> {
        let from = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            Some(_) | None => Bound::Included(prefix),
        };
        let store = self.stores.get(&framework);
        let records = store.map(|store| store.records.range_from(from));
        records
            .into_iter()
            .flatten()
            .map(|(_, record)| record)
            .take_while(move |record| record.key.starts_with(prefix))
    }

    /// Bytes of a framework's store, keys and values together.
    #[must_use]
    pub fn store_bytes(&self, framework: FrameworkId) -> u64 {
        self.stores.get(&framework).map_or(0, |store| store.bytes)
    }

    /// Bytes of all stores.
    #[must_use]
    pub fn store_bytes_in_all(&self) -> u64 {
        self.store_bytes
    }

    pub(crate) fn inventory(&self, agent: AgentId) -> Option<&Inventory> {
        Some(&self.agents.get(&agent)?.inventory)
    }
}
