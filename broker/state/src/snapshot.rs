//! Splits the state into a stream of records for a snapshot, and rebuilds it from them.
//!
//! The broker's `format` module encodes the parts one by one, so snapshots are written and read
//! incrementally. Derived data is recomputed instead of stored.

use std::fmt;
use std::sync::Arc;

use mete_model::policy::{Rules, Scope};
use mete_model::{AgentId, FrameworkId, Resources};

use crate::access::AccessRecord;
use crate::accounting::{Account, UsageRecord, UsageWindow};
use crate::apply;
use crate::command::AgentCondition;
use crate::edits::RoleEdit;
use crate::policy::PolicyEdit;
use crate::recent_usage::{Meter, RoleUsage, UsageDecay};
use crate::record::{
    Agent, ClaimRecord, EndedRun, Framework, Master, Meta, NodeOwner, Role, Run, StoreRecord,
    StoredVerdict, Tombstone,
};
use crate::state::State;
use crate::ticket::Ticket;
use crate::timeline::Timeline;

/// One record of a snapshot. They come in the order of the variants; within one, in key order
/// (history: oldest first).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    /// Always the first, once.
    Meta(Meta),
    /// A master.
    Master(Master),
    /// A role.
    Role(Role),
    /// An agent.
    Agent(Agent),
    /// A framework.
    Framework(Framework),
    /// A framework that was torn down.
    Tombstone(Tombstone),
    /// A claim.
    Claim(ClaimRecord),
    /// A run that is live, or over and not acknowledged.
    Run(Box<Run>),
    /// A run that is over and acknowledged, oldest first.
    History(Box<Run>),
    /// The id of a run that history dropped, oldest first.
    Ended(EndedRun),
    /// A record of a framework's store.
    Store(StoreRecord),
    /// A cached answer to a call.
    Verdict(StoredVerdict),
    /// A preemption ticket: closed ones first, by end time, then the open ones.
    Ticket(Box<Ticket>),
    /// A change of the role tree, oldest first.
    RoleEdit(Box<RoleEdit>),
    /// A record of a secure cluster's members, tokens and grants.
    Access(AccessRecord),
    /// What the usage records cover; at most once.
    UsageWindow(UsageWindow),
    /// A usage record, oldest first.
    Usage(UsageRecord),
    /// An owned node.
    NodeOwner(NodeOwner),
    /// How recent usage decays; at most once.
    UsageDecay(UsageDecay),
    /// A role's recent usage.
    RoleUsage(Box<RoleUsage>),
    /// The jumps of the clock; at most once.
    Timeline(Timeline),
    /// The name of a torn-down framework, and its value of [`mete_model::RETAINED_KEY`].
    Retained(String, Vec<u8>),
    /// A table of the site policy.
    PolicyTable(Scope, Rules),
    /// A change of the site policy, oldest first.
    PolicyEdit(Arc<PolicyEdit>),
    /// A user's recent usage in a role.
    UserUsage(Account, Arc<Meter>),
    /// A booking or a maintenance window.
    CalendarEntry(Arc<mete_model::calendar::Entry>),
    /// What a budget has spent.
    Budget(Scope, crate::bill::BudgetMeter),
}

/// Why a sequence of parts is not a valid state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BadParts {
    /// There is no [`Part::Meta`] at the front.
    NoMeta,
    /// There is a second [`Part::Meta`].
    SecondMeta,
    /// A record refers to a missing framework.
    NoFramework(FrameworkId),
    /// A live run is on an agent that no record describes.
    NoAgent(AgentId),
    /// Two records of this kind have the same key.
    Twice(&'static str),
}

impl fmt::Display for BadParts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoMeta => f.write_str("snapshot does not begin with its meta record"),
            Self::SecondMeta => f.write_str("snapshot has two meta records"),
            Self::NoFramework(id) => {
                write!(f, "snapshot refers to missing framework {id}")
            }
            Self::NoAgent(id) => write!(f, "snapshot has a run on missing agent {id}"),
            Self::Twice(what) => write!(f, "snapshot has two records of {what}"),
        }
    }
}

impl std::error::Error for BadParts {}

impl State {
    /// All records, in the order of [`Part`]'s variants.
    pub fn to_parts(&self) -> impl Iterator<Item = Part> {
        let claims = self.claims.values().flat_map(|claims| claims.values());
        let runs = self.runs.values().flat_map(|runs| runs.values());
        let store = self
            .stores
            .values()
            .flat_map(|store| store.records.values());
        let verdicts = self
            .calls
            .values()
            .flat_map(|calls| calls.verdicts.values());
        let usage = self.accounting.recent.roles.values();
        let timeline = Some(self.timeline.clone()).filter(|it| *it != Timeline::default());
        let retained = self.retained.iter();
        let (tables, users) = (
            self.policy().tables.iter(),
            self.accounting.recent.users.iter(),
        );
        std::iter::once(Part::Meta(self.meta.clone()))
            .chain(self.masters.values().cloned().map(Part::Master))
            .chain(self.roles.values().cloned().map(Part::Role))
            .chain(self.agents.values().cloned().map(Part::Agent))
            .chain(self.frameworks.values().cloned().map(Part::Framework))
            .chain(self.tombstones.values().cloned().map(Part::Tombstone))
            .chain(claims.cloned().map(Part::Claim))
            .chain(runs.map(|run| Part::Run(Box::new((**run).clone()))))
            .chain(
                self.history
                    .iter()
                    .map(|run| Part::History(Box::new(run.clone()))),
            )
            .chain(self.history.names().cloned().map(Part::Ended))
            .chain(store.cloned().map(Part::Store))
            .chain(verdicts.cloned().map(Part::Verdict))
            .chain(
                self.tickets
                    .all()
                    .map(|it| Part::Ticket(Box::new(it.clone()))),
            )
            .chain(
                self.edits
                    .iter()
                    .map(|it| Part::RoleEdit(Box::new(it.clone()))),
            )
            .chain(self.access.iter().map(|(key, value)| {
                let (key, value) = (key.clone(), value.clone());
                Part::Access(AccessRecord { key, value })
            }))
            .chain(self.accounting.window.map(Part::UsageWindow))
            .chain(self.accounting.records().map(Part::Usage))
            .chain(self.owners.values().cloned().map(Part::NodeOwner))
            .chain(self.accounting.recent.decay.map(Part::UsageDecay))
            .chain(usage.map(|it| Part::RoleUsage(Box::new((**it).clone()))))
            .chain(timeline.map(Part::Timeline))
            .chain(retained.map(|(name, value)| Part::Retained(name.clone(), value.clone())))
            .chain(tables.map(|(scope, rules)| Part::PolicyTable(scope.clone(), rules.clone())))
            .chain(self.policy.edits.iter().cloned().map(Part::PolicyEdit))
            .chain(users.map(|(account, it)| Part::UserUsage(account.clone(), Arc::clone(it))))
            .chain(
                self.calendar
                    .entries
                    .values()
                    .cloned()
                    .map(Part::CalendarEntry),
            )
            .chain(
                self.accounting
                    .budgets
                    .iter()
                    .map(|(scope, it)| Part::Budget(scope.clone(), *it)),
            )
    }

    /// Rebuilds a state from the output of [`State::to_parts`].
    ///
    /// # Errors
    /// [`BadParts`] if the parts are inconsistent.
    pub fn from_parts(parts: impl IntoIterator<Item = Part>) -> Result<Self, BadParts> {
        let mut parts = parts.into_iter();
        let Some(Part::Meta(meta)) = parts.next() else {
            return Err(BadParts::NoMeta);
        };
        let mut state = Self {
            meta,
            ..Self::default()
        };
        for part in parts {
            state.restore(part)?;
        }
        state.timers = state.rebuilt_timers();
        state.calendar = Arc::new(state.derived_calendar(state.calendar.entries.clone()));
        state.has_node_requests |= state
            .calendar
            .in_effect
            .values()
            .any(|it| it.is_booking() && it.has_nodes());
        state.ledger.caps = crate::cap_ledger::CapLedger::of(state.policy(), state.all_runs());
        state.accounting.recent.has_users = state.level() >= crate::POLICY_LEVEL;
        Ok(state)
    }

    fn restore(&mut self, part: Part) -> Result<(), BadParts> {
        match part {
            Part::Meta(_) => Err(BadParts::SecondMeta),
            Part::Master(master) => {
                let before = self.masters.insert(master.node, master);
                require_unique(before.is_none(), "a master")
            }
            Part::Role(role) => {
                self.has_node_requests |= role.quota.sharing.wants_nodes();
                let key = role.path.clone();
                require_unique(self.roles.insert(key, role).is_none(), "a role")
            }
            Part::Agent(agent) => self.restore_agent(agent),
            Part::Framework(framework) => {
                let key = (framework.principal.clone(), framework.name.clone());
                self.by_name.insert(key, framework.id);
                let before = self.frameworks.insert(framework.id, framework);
                require_unique(before.is_none(), "a framework")
            }
            Part::Tombstone(tombstone) => {
                let before = self.tombstones.insert(tombstone.framework, tombstone);
                require_unique(before.is_none(), "a torn-down framework")
            }
            Part::Claim(record) => {
                self.require_framework(record.framework)?;
                let claims = self.claims.entry(record.framework).or_default();
                let before = claims.insert(record.claim.id.clone(), record);
                require_unique(before.is_none(), "a claim")
            }
            Part::Run(run) => self.restore_run(*run),
            Part::History(run) => {
                let is_new = self.history.get(run.framework, &run.id).is_none();
                // It was within its limits when written, so nothing is evicted.
                self.history.put(Arc::from(run));
                require_unique(is_new, "a run in history")
            }
            Part::Ended(ended) => {
                let is_new = self.history.name(ended.framework, &ended.run).is_none();
                self.history.put_name(ended);
                require_unique(is_new, "an ended run")
            }
            Part::Store(record) => {
                self.require_framework(record.framework)?;
                let store = self.stores.entry(record.framework).or_default();
                let before = store.bytes;
                let new = store.restore(record);
                let added = store.bytes.saturating_sub(before);
                self.store_bytes = self.store_bytes.saturating_add(added);
                require_unique(new, "a store key")
            }
            Part::Verdict(verdict) => {
                self.require_framework(verdict.framework)?;
                let calls = self.calls.entry(verdict.framework).or_default();
                let new = !calls.verdicts.contains_key(&verdict.call);
                apply::calls::put(calls, verdict);
                require_unique(new, "a verdict")
            }
            Part::Ticket(ticket) => {
                let new = self.ticket(ticket.id).is_none();
                self.tickets.put(*ticket);
                require_unique(new, "a ticket")
            }
            Part::Access(AccessRecord { key, value }) => {
                require_unique(self.access.insert(key, value).is_none(), "an access key")
            }
            Part::UsageWindow(window) => {
                let before = self.accounting.window.replace(window);
                require_unique(before.is_none(), "the usage window")
            }
            Part::Usage(it) => {
                self.accounting.add(it.bucket, it.account, it.changes);
                Ok(())
            }
            Part::NodeOwner(owner) => {
                let before = self.owners.insert(owner.agent, owner);
                require_unique(before.is_none(), "an owned node")
            }
            Part::UsageDecay(decay) => {
                let before = self.accounting.recent.decay.replace(decay);
                require_unique(before.is_none(), "the usage decay")
            }
            Part::RoleUsage(usage) => {
                let roles = &mut self.accounting.recent.roles;
                let before = roles.insert(usage.path.clone(), Arc::from(usage));
                require_unique(before.is_none(), "a role's usage")
            }
            Part::Timeline(timeline) => {
                let before = std::mem::replace(&mut self.timeline, timeline);
                require_unique(before == Timeline::default(), "the timeline")
            }
            Part::Retained(name, value) => require_unique(
                self.retained.insert(name, value).is_none(),
                "a retained value",
            ),
            Part::PolicyTable(scope, rules) => {
                let tables = &mut Arc::make_mut(&mut self.policy.current).tables;
                require_unique(
                    tables.insert(scope, rules).is_none(),
                    "a table of the policy",
                )
            }
            Part::PolicyEdit(edit) => {
                self.policy.edits.push_back(edit);
                Ok(())
            }
            Part::UserUsage(account, meter) => {
                let before = self.accounting.recent.users.insert(account, meter);
                require_unique(before.is_none(), "a user's usage")
            }
            Part::Budget(scope, meter) => require_unique(
                self.accounting.put_budget(scope, meter).is_none(),
                "a budget",
            ),
            Part::CalendarEntry(entry) => {
                let entries = &mut Arc::make_mut(&mut self.calendar).entries;
                require_unique(
                    entries.insert(entry.name.clone(), entry).is_none(),
                    "a calendar entry",
                )
            }
            Part::RoleEdit(edit) => {
                // It was within its limits when written, so nothing is evicted.
                self.edits.put(*edit);
                Ok(())
            }
        }
    }

    fn restore_agent(&mut self, agent: Agent) -> Result<(), BadParts> {
        // A later agent may have reused a gone agent's key, and takes precedence.
        let gone = agent.condition == AgentCondition::Gone;
        if gone {
            if !self.by_key.contains_key(&agent.node_key) {
                self.by_key.insert(agent.node_key, agent.id);
            }
            self.ledger.set_total(agent.id, &Resources::default());
        } else {
            self.by_key.insert(agent.node_key, agent.id);
            self.by_node.insert(agent.node_name.clone(), agent.id);
            self.ledger.set_total(agent.id, &agent.inventory.total);
        }
        require_unique(self.agents.insert(agent.id, agent).is_none(), "an agent")
    }

    fn restore_run(&mut self, run: Run) -> Result<(), BadParts> {
        if !self.tombstones.contains_key(&run.framework) {
            self.require_framework(run.framework)?;
        }
        if !run.phase.is_terminal() && !self.agents.contains_key(&run.agent) {
            return Err(BadParts::NoAgent(run.agent));
        }
        let new = self.run(run.framework, &run.id).is_none();
        require_unique(new, "a run")?;
        self.put_run(run);
        Ok(())
    }

    fn require_framework(&self, framework: FrameworkId) -> Result<(), BadParts> {
        if self.frameworks.contains_key(&framework) {
            Ok(())
        } else {
            Err(BadParts::NoFramework(framework))
        }
    }
}

fn require_unique(new: bool, what: &'static str) -> Result<(), BadParts> {
    if new {
        Ok(())
    } else {
        Err(BadParts::Twice(what))
    }
}
