//! The records that make up the state and its snapshots. Everything else, such as free resources,
//! sums and indexes, is derived from them.
//!
//! A record's `revision` is the log index of its last change.

use std::sync::Arc;

use mete_model::quota::{RoleQuota, RootQuota, TicketId};
use mete_model::task::KILL_GRACE;
use mete_model::{
    AgentId, Claim, ClaimId, Code, FrameworkId, GrantId, Inventory, NodeKey, PreemptionCost,
    Resources, RolePath, RunId, Size, Span, Status, TaskPhase, TaskSpec, Terms, Timestamp,
};

use crate::command::{AgentCondition, DesiredMembership, FrameworkSettings};
use crate::deactivation::{Activity, Deactivation};
use crate::drain::{Drain, Draining};
use crate::effect::Verdict;
use crate::texts::Texts;
use crate::ticket::Reclaimed;

/// Cluster-wide values: the log position, the clock and id counters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Meta {
    /// Log index of the last command that was applied.
    pub revision: u64,
    /// The latest time a leader has stamped. Only `MoveClock` sets it back.
    pub clock: Timestamp,
    /// The last grant that was given.
    pub last_grant: GrantId,
    /// The highest node id any master ever had; none is given twice.
    pub last_master: u64,
    /// The feature level, raised once every master supports it.
    pub level: u32,
    /// The backup from which this cluster was restored, if any.
    pub restored: Option<Restored>,
    /// The last reclaim ticket that was opened.
    pub last_ticket: TicketId,
    /// The settings at the root of the role tree.
    pub root: RootQuota,
    /// Log index of the last change of the role tree; 0 = none since quotas were enabled.
    pub tree_changed: u64,
    /// The cluster ran no task below feature level 14. Only the step to level 15 reads it.
    pub began_at_level_14: bool,
    /// What starts by backfill reservations still mean for their roles.
    pub holdbacks: Vec<mete_model::quota::Holdback>,
}

/// The backup from which a cluster was restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Restored {
    /// The id of the cluster that it was taken from. Its masters are no members of this one.
    pub cluster: [u8; 16],
    /// The revision that the backup holds.
    pub taken: u64,
    /// The revision at which this cluster began: above all that the old one ever had.
    pub revision: u64,
    /// When it was restored.
    pub at: Timestamp,
}

/// A master's address and desired Raft membership. Only the Raft layer knows its actual membership.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Master {
    /// Its node id, never used again after it has left.
    pub node: u64,
    /// Where the others and clients dial it, `host:port`.
    pub address: String,
    /// Its desired Raft membership.
    pub membership: DesiredMembership,
    /// The master that leaves in the same step in which this one becomes a voter; 0 = none.
    pub replaces: u64,
    /// When it was added.
    pub added: Timestamp,
    /// The log index of the last change.
    pub revision: u64,
    /// The identity of the store that holds its votes and log. A process with another store cannot
    /// act as this member. 0 = not known yet.
    pub store_id: u64,
}

/// A machine.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Agent {
    /// Never changes.
    pub id: AgentId,
    /// The key that identifies it when it reconnects.
    pub node_key: NodeKey,
    /// Unique among agents that are not gone.
    pub node_name: String,
    /// Its resources and labels; shared, since snapshots and rows copy them.
    pub inventory: Arc<Inventory>,
    /// Ready, unreachable or gone.
    pub condition: AgentCondition,
    /// When the condition last changed. It survives leader changes.
    pub since: Timestamp,
    /// When it was first admitted.
    pub admitted: Timestamp,
    /// Whether it is left out of new work, whatever its condition.
    pub activity: Activity,
    /// Whether work is moved away from it.
    pub draining: Draining,
    /// The log index of the last change.
    pub revision: u64,
}

impl Agent {
    /// The deactivation in effect, if any.
    #[must_use]
    pub fn deactivation(&self) -> Option<&Deactivation> {
        self.activity.deactivation()
    }

    /// Whether the agent is reachable and has no drain.
    #[must_use]
    pub fn is_in_service(&self) -> bool {
        self.condition == AgentCondition::Ready && self.drain().is_none()
    }

    /// Whether the agent is neither deactivated nor draining.
    #[must_use]
    pub fn takes_new_work(&self) -> bool {
        self.drain().is_none() && self.deactivation().is_none()
    }

    /// The drain in effect, if any.
    #[must_use]
    pub fn drain(&self) -> Option<&Drain> {
        self.draining.0.as_deref()
    }
}

/// A framework that is not torn down.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Framework {
    /// Minted by a leader.
    pub id: FrameworkId,
    /// The principal that subscribed.
    pub principal: String,
    /// Identifies it, together with the principal.
    pub name: String,
    /// The incarnation of its current process.
    pub incarnation: u64,
    /// Roles, suppressed roles and the rest.
    pub settings: FrameworkSettings,
    /// Roles that only an operator can revive, sorted. Leaving a role does not remove it here.
    pub suppressed_by_operator: Vec<RolePath>,
    /// A restore has suppressed all its roles, including future ones, until an operator revives it.
    pub held: bool,
    /// When it first subscribed.
    pub subscribed: Timestamp,
    /// When it disconnected; `None` while it is connected.
    pub away: Option<Timestamp>,
    /// Version of its demand.
    pub demand_version: u64,
    /// All calls of this incarnation up to here have been answered.
    pub answered: u64,
    /// The log index of the last change.
    pub revision: u64,
}

impl Framework {
    /// Whether the framework or an operator has suppressed offers for the role.
    #[must_use]
    pub fn is_suppressed(&self, role: &RolePath) -> bool {
        self.held
            || self.settings.suppressed.contains(role)
            || self.suppressed_by_operator.contains(role)
    }

    /// All such roles, sorted.
    #[must_use]
    pub fn suppressed(&self) -> Vec<RolePath> {
        let mut roles = [&self.settings.suppressed[..], &self.suppressed_by_operator].concat();
        if self.held {
            roles.extend_from_slice(&self.settings.roles);
        }
        roles.sort();
        roles.dedup();
        roles
    }
}

/// A role.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Role {
    /// Its path in the tree.
    pub path: RolePath,
    /// Its quota, with percentages resolved to amounts and defaults applied.
    pub quota: RoleQuota,
    /// When it was created.
    pub created: Timestamp,
    /// The log index of the last change.
    pub revision: u64,
}

/// The assignment of a node to the role that owns it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct NodeOwner {
    /// The node.
    pub agent: AgentId,
    /// Its owner.
    pub role: RolePath,
    /// The log index at which it was assigned; 0 for a booking.
    pub revision: u64,
}

/// A claim and how much of it is launched.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ClaimRecord {
    /// The framework.
    pub framework: FrameworkId,
    /// As declared.
    pub claim: Claim,
    /// Launches so far; only rises.
    pub launched: u32,
    /// When it was first declared.
    pub submitted: Timestamp,
    /// Log index at which it was first declared; launches before it do not count against it.
    pub declared: u64,
    /// The log index of the last change.
    pub revision: u64,
}

impl ClaimRecord {
    /// How many may still be launched.
    #[must_use]
    pub fn remaining(&self) -> u32 {
        self.claim.count.saturating_sub(self.launched)
    }
}

/// One launch of a task: live, or over and not yet acknowledged, or in history.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Run {
    /// The framework.
    pub framework: FrameworkId,
    /// Never used twice in its framework; a second use is refused as long as the first is known.
    pub id: RunId,
    /// The agent.
    pub agent: AgentId,
    /// The role that is charged.
    pub role: RolePath,
    /// The claim it counts against.
    pub claim: Option<ClaimId>,
    /// The grant behind it.
    pub grant: GrantId,
    /// What it holds, until its phase is terminal.
    pub resources: Resources,
    /// Its claim's terms at launch.
    pub terms: Terms,
    /// How it runs; one copy for all runs that are the same.
    pub spec: Arc<TaskSpec>,
    /// Overrides the spec's environment.
    pub environment: Texts,
    /// Overrides the spec's labels.
    pub labels: Texts,
    /// Its current phase.
    pub phase: TaskPhase,
    /// When its launch was committed.
    pub launched: Timestamp,
    /// At which log index.
    pub launched_at: u64,
    /// When it was first seen running.
    pub started: Option<Timestamp>,
    /// The time in its first `Running` status, which is what its framework knows as the start.
    pub reported_start: Option<Timestamp>,
    /// When its phase became terminal.
    pub ended: Option<Timestamp>,
    /// The sequence number of the last recorded status; 0 = none yet.
    pub sequence: u64,
    /// Statuses up to here are acknowledged.
    pub acknowledged: u64,
    /// In order: all that are not acknowledged, and of the others those with a reason and the
    /// one that ended it.
    pub statuses: Vec<Status>,
    /// The pending kill request.
    pub kill: Option<Box<Kill>>,
    /// Its links to the run that it replaced and the run that replaced it.
    pub replacement: Replacement,
    /// A size that is not in force yet; until it is, `resources` hold the old one too.
    pub resizing: Resizing,
    /// Set once it has been suspended. While it is, `resources` lack what it has lent.
    pub suspension: Option<Box<RunSuspension>>,
    /// What it is billed.
    pub bill: crate::bill::Bill,
    /// As the scheduler last marked it; `None` if it has not.
    pub ownership: Option<mete_model::quota::Ownership>,
    /// The log index of the last change.
    pub revision: u64,
}

impl Run {
    /// Whether its framework launched it as [overhead of its node](mete_model::task::NODE_OVERHEAD).
    #[must_use]
    pub fn is_overhead(&self) -> bool {
        self.labels.get(mete_model::task::NODE_OVERHEAD).is_some()
    }

    /// What preempting it would cost, if its framework has stated that.
    #[must_use]
    pub fn preemption_cost(&self) -> Option<&PreemptionCost> {
        self.spec.preemption_cost.as_ref()
    }

    /// When it was warned of idle GPUs, if that warning stands.
    #[must_use]
    pub fn idle_gpu_warning(&self) -> Option<Timestamp> {
        let last = self.statuses.last()?;
        (last.reason == Some(Code::GpuIdle)).then_some(last.at)
    }

    /// Statuses that the framework has not acknowledged, in order.
    pub fn unacknowledged(&self) -> impl Iterator<Item = &Status> {
        self.statuses
            .iter()
            .filter(|status| status.sequence > self.acknowledged)
    }

    /// Every reason that was ever given, oldest first.
    pub fn reasons(&self) -> impl Iterator<Item = Code> {
        self.statuses.iter().filter_map(|status| status.reason)
    }

    /// The status that ended it.
    #[must_use]
    pub fn end(&self) -> Option<&Status> {
        self.statuses
            .last()
            .filter(|status| status.phase.is_terminal())
    }

    /// SIGTERM to SIGKILL, as it would be if it were killed now.
    #[must_use]
    pub fn kill_grace(&self) -> Span {
        self.kill
            .as_ref()
            .and_then(|kill| kill.grace)
            .or(self.spec.kill_grace)
            .unwrap_or(KILL_GRACE)
    }
}

/// A run's replacement links, if any.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Replacement(Option<Box<Places>>);

/// The replacement links of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Places {
    /// Since when it may be replaced.
    pub replaceable: Option<Timestamp>,
    /// The run that it replaced.
    pub replaces: Option<RunId>,
    /// The latest run that replaced it.
    pub replaced_by: Option<RunId>,
}

impl Places {
    const NONE: Self = Self {
        replaceable: None,
        replaces: None,
        replaced_by: None,
    };
}

impl From<Places> for Replacement {
    fn from(links: Places) -> Self {
        Self((links != Places::NONE).then(|| Box::new(links)))
    }
}

impl Replacement {
    /// The links.
    #[must_use]
    pub fn places(&self) -> &Places {
        self.0.as_deref().unwrap_or(&Places::NONE)
    }

    pub(crate) fn change(&mut self, change: impl FnOnce(&mut Places)) {
        let mut links = self.0.take().map_or(Places::NONE, |links| *links);
        change(&mut links);
        *self = Self::from(links);
    }
}

/// A size that is committed and not in force yet. Nearly no run has one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Resizing(Option<Box<(u64, Size)>>);

impl Resizing {
    /// A pending resize. `number` is the revision that requested it.
    #[must_use]
    pub fn to(number: u64, size: Size) -> Self {
        Self(Some(Box::new((number, size))))
    }

    /// Its number and the size, if there is one.
    #[must_use]
    pub fn get(&self) -> Option<&(u64, Size)> {
        self.0.as_deref()
    }
}

/// The record of a run that is or was suspended.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RunSuspension {
    /// They follow the requests, and not the agent's confirmations.
    pub times: mete_model::task::Suspension,
    /// The agent has carried out the latest request. Until then the run holds its whole grant.
    pub is_confirmed: bool,
    /// What it gives up while it is suspended.
    pub lent: Resources,
    /// The eviction that the suspension replaces, which takes effect if the run cannot go on.
    pub eviction: Kill,
}

/// A stored kill request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Kill {
    /// When it was first requested.
    pub since: Timestamp,
    /// SIGTERM to SIGKILL; `None` = the spec's.
    pub grace: Option<Span>,
    /// `KILLED_BY_FRAMEWORK`, `KILLED_BY_OPERATOR`, `KILLED_BY_TEARDOWN`, `EVICTED` or `REPLACED`.
    pub by: Code,
    /// The operator, when one did.
    pub actor: String,
    /// A human-readable reason.
    pub reason: String,
    /// The ticket that preempts the run.
    pub reclaimed: Option<Reclaimed>,
}

/// The remainder of a run that history has dropped: enough to refuse a second launch.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct EndedRun {
    /// The framework.
    pub framework: FrameworkId,
    /// The run.
    pub run: RunId,
    /// Its agent.
    pub agent: AgentId,
    /// Its grant.
    pub grant: GrantId,
    /// How it ended.
    pub phase: TaskPhase,
    /// When.
    pub ended: Timestamp,
}

/// One record of a framework's store.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct StoreRecord {
    /// The framework.
    pub framework: FrameworkId,
    /// 1 to 512 bytes.
    pub key: Vec<u8>,
    /// At most 256 KiB.
    pub value: Arc<[u8]>,
    /// Log index of its last write.
    pub revision: u64,
}

/// The first answer to a call, cached until the framework confirms it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct StoredVerdict {
    /// The framework.
    pub framework: FrameworkId,
    /// The call, in the framework's present incarnation.
    pub call: u64,
    /// Log index it applied at.
    pub revision: u64,
    /// The answer.
    pub verdict: Verdict,
}

/// A framework that was torn down.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Tombstone {
    /// Never used again.
    pub framework: FrameworkId,
    /// Its principal.
    pub principal: String,
    /// Its name, which may be reused.
    pub name: String,
    /// Its last incarnation; a successor of the name begins above it.
    pub incarnation: u64,
    /// The call that ended it, so that a repeat can be answered; 0 = none.
    pub call: u64,
    /// The requester of the teardown.
    pub actor: String,
    /// When.
    pub torn_down: Timestamp,
    /// When its last run was confirmed ended; `None` = some are still being killed.
    pub settled: Option<Timestamp>,
    /// The log index of the last change.
    pub revision: u64,
}
