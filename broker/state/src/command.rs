//! The commands of the replicated log. Each is self-contained: the leader assigns ids and the
//! timestamp before logging it, so every replica applies it identically.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::quota::{Cause, RolePatch, RootPatch, TicketId};
use mete_model::{
    AgentId, Claim, ClaimId, FrameworkId, Inventory, NodeKey, PreemptionCost, Resources, RolePath,
    RunId, Size, Span, Status, TaskPhase, TaskSpec, Timestamp,
};

use crate::access::AccessWrite;
use crate::ticket::{AnswerKind, Claimant};

/// A command and the time its leader stamped it with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stamped {
    /// The leader's clock; applying takes the later of it and the last one.
    pub at: Timestamp,
    /// What to do.
    pub command: Command,
}

/// One change of the replicated state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Registers a new agent, or one that reconnected with changes.
    AdmitAgent(AdmitAgent),
    /// Marks an agent as unreachable, or as ready again without changes.
    SetAgentCondition {
        /// The agent.
        agent: AgentId,
        /// `Ready` or `Unreachable`.
        condition: AgentCondition,
    },
    /// Marks the runs of an unreachable agent whose `replace_after` has passed.
    /// Those past their time limit are lost.
    MarkReplaceable {
        /// The agent.
        agent: AgentId,
    },
    /// Removes an agent permanently, at an operator's request.
    RemoveAgent {
        /// The agent.
        agent: AgentId,
        /// The requester.
        actor: String,
    },
    /// Stops new work on an agent. Its runs continue.
    DeactivateAgent {
        /// The agent.
        agent: AgentId,
        /// The duration; `None` = until an operator reactivates it.
        pause: Option<Span>,
        /// A human-readable reason.
        reason: String,
        /// The operator, or [`FLAPPING`](crate::deactivation::FLAPPING).
        actor: String,
    },
    /// An agent gets new work again.
    ReactivateAgent {
        /// The agent.
        agent: AgentId,
        /// The requester.
        actor: String,
    },
    /// A framework process subscribes.
    Subscribe(Subscribe),
    /// A framework's last stream has closed: its failover timeout begins.
    Disconnect {
        /// The framework.
        framework: FrameworkId,
        /// The incarnation that disconnected; an older one is ignored.
        incarnation: u64,
    },
    /// Changes a framework's settings.
    UpdateFramework {
        /// The calling framework.
        caller: Caller,
        /// The complete new settings.
        settings: FrameworkSettings,
    },
    /// Declares, changes and withdraws claims.
    UpdateDemand {
        /// The calling framework.
        caller: Caller,
        /// Rises with each change.
        version: u64,
        /// New or changed claims.
        upsert: Vec<Claim>,
        /// Withdrawn claims; unknown ones are ignored.
        remove: Vec<ClaimId>,
    },
    /// Roles suppressed or revived by the framework.
    Suppress {
        /// The calling framework.
        caller: Caller,
        /// Which roles; empty = all of the framework.
        roles: Vec<RolePath>,
        /// True = suppress, false = revive.
        suppressed: bool,
    },
    /// Roles suppressed or revived by an operator.
    SuppressByOperator {
        /// The framework.
        framework: FrameworkId,
        /// To suppress.
        suppress: Vec<RolePath>,
        /// To revive.
        revive: Vec<RolePath>,
        /// Only an operator can lift the suppression. Ignored below [`crate::OPERATOR_LEVEL`].
        persists: bool,
        /// The requester.
        actor: String,
    },
    /// Launches tasks on one agent, with or without an offer.
    Launch(Launch),
    /// Tasks launched on several agents: all of them or none.
    LaunchTogether(LaunchTogether),
    /// Runs to be ended, by their framework.
    Kill {
        /// The calling framework.
        caller: Caller,
        /// The runs.
        runs: Vec<RunId>,
        /// SIGTERM to SIGKILL; `None` = the spec's.
        grace: Option<Span>,
        /// A human-readable reason.
        reason: String,
    },
    /// Runs to be ended, by an operator.
    KillByOperator {
        /// The runs.
        runs: Vec<(FrameworkId, RunId)>,
        /// SIGTERM to SIGKILL; `None` = the spec's.
        grace: Option<Span>,
        /// A human-readable reason.
        reason: String,
        /// The requester.
        actor: String,
    },
    /// Statuses of one agent's runs, in order.
    RecordStatuses {
        /// The agent that sent them.
        agent: AgentId,
        /// In order per run.
        statuses: Vec<(FrameworkId, Status)>,
    },
    /// Statuses that a framework has handled.
    Acknowledge {
        /// The calling framework.
        caller: Caller,
        /// Each run with its highest acknowledged sequence number.
        items: Vec<(RunId, u64)>,
    },
    /// Records of the framework's store, all or nothing.
    WriteStore {
        /// The calling framework.
        caller: Caller,
        /// Key, value, expected revision (0 = must not exist).
        puts: Vec<StorePut>,
        /// Key, expected revision.
        deletes: Vec<StoreDelete>,
    },
    /// The framework ends itself.
    Teardown {
        /// The calling framework.
        caller: Caller,
    },
    /// An operator ends a framework.
    RemoveFramework {
        /// The framework.
        framework: FrameworkId,
        /// The requester.
        actor: String,
    },
    /// Tears down a framework whose failover timeout has expired, unless it has reconnected. If it is
    /// torn down already, kills the next batch of its runs.
    ExpireFramework {
        /// The framework.
        framework: FrameworkId,
        /// The expired incarnation. The command does nothing if a newer one has subscribed.
        incarnation: u64,
    },
    /// Creates or changes a role.
    SetRole {
        /// The role.
        path: RolePath,
        /// In thousandths; `None` = unchanged, 1000 for a new role.
        weight_milli: Option<u32>,
        /// The requester.
        actor: String,
    },
    /// Atomically creates, changes or removes several roles, and changes the root's settings.
    ChangeRoles(ChangeRoles),
    /// A role removed.
    RemoveRole {
        /// The role.
        path: RolePath,
        /// The requester.
        actor: String,
    },
    /// Opens a preemption ticket. Rejected if the plan is stale.
    OpenTicket(OpenTicket),
    /// Gives open tickets other slots and victims, all or none. Rejected if the plan is stale.
    ReviseTickets(Vec<TicketRevision>),
    /// Records a new time limit for running tasks.
    RecordTimeLimit {
        /// The calling framework.
        caller: Caller,
        /// The runs.
        runs: Vec<RunId>,
        /// From the start of each; `None` = no limit, or an unknown one.
        limit: Option<Span>,
        /// New values for labels that they have.
        labels: BTreeMap<String, String>,
    },
    /// Replaces the preemption cost of live runs.
    SetPreemptionCost {
        /// The calling framework.
        caller: Caller,
        /// The runs.
        runs: Vec<RunId>,
        /// `None` = no longer stated.
        cost: Option<PreemptionCost>,
    },
    /// Resizes a running container group.
    Resize {
        /// The calling framework.
        caller: Caller,
        /// The run.
        run: RunId,
        /// The complete new size.
        size: Box<Size>,
    },
    /// A framework's answer to a preemption notice.
    AnswerReclaim {
        /// The calling framework.
        caller: Caller,
        /// The ticket.
        ticket: TicketId,
        /// The answer.
        response: AnswerKind,
    },
    /// Evicts a ticket's remaining victims after its deadline, once.
    EvictTicket {
        /// The ticket.
        ticket: TicketId,
    },
    /// Releases capacity that a ticket's claim did not use in time.
    ExpireTicket {
        /// The ticket.
        ticket: TicketId,
    },
    /// Cancels or shrinks a ticket.
    CancelTicket {
        /// The ticket.
        ticket: TicketId,
        /// The number of tasks to keep; 0 cancels the ticket.
        keep: u32,
        /// A human-readable reason.
        reason: String,
        /// The operator; empty for the leader.
        actor: String,
    },
    /// Work is moved away from an agent until a deadline.
    DrainAgent {
        /// The agent.
        agent: AgentId,
        /// From now to the deadline.
        within: Span,
        /// The longest time from SIGTERM to SIGKILL for runs that remain at the deadline.
        kill_grace: Span,
        /// The requester.
        actor: String,
    },
    /// Ends an agent's drain. Its remaining runs continue.
    EndDrain {
        /// The agent.
        agent: AgentId,
        /// The requester.
        actor: String,
    },
    /// Adds a master and assigns its node id.
    AddMaster(AddMaster),
    /// Changes a master, or registers one that announces itself. The Raft configuration follows.
    SetMaster(SetMaster),
    /// Removes a master's record. Its node id is never reused.
    RemoveMaster {
        /// Its node id.
        node: u64,
        /// The requester.
        actor: String,
    },
    /// Raises the feature level once every master supports it.
    RaiseLevel {
        /// The new level; a lower one changes nothing.
        level: u32,
    },
    /// Changes a secure cluster's members, tokens or grants.
    WriteAccess(Vec<AccessWrite>),
    /// Sets how long usage is kept, and deletes what is older.
    SetUsageRetention {
        /// At least a day.
        retention: Span,
        /// The requester.
        actor: String,
    },
    /// Replaces the site policy.
    SetPolicy {
        /// The new policy.
        policy: Arc<mete_model::policy::Policy>,
        /// The revision that the present one must have.
        expected_revision: Option<u64>,
        /// The requester gave the whole policy, and not single changes.
        is_whole: bool,
        /// The requester.
        actor: String,
    },
    /// Moves the clock. Timers keep their remaining time, and nothing is charged for the jump.
    MoveClock {
        /// In milliseconds.
        by: i64,
        /// The time has passed without a leader. Otherwise the clock was wrong.
        outage: bool,
        /// The operator; empty for the leader.
        actor: String,
    },
    /// Records how long after its last contact the leader marks an agent unreachable.
    SetAgentTimeout(Span),
    /// Adds the time in which each account's GPUs were idle to the usage records.
    ChargeIdleGpus(Vec<(crate::account::Account, Span)>),
    /// Records which live runs are owned and which are borrowed.
    MarkRuns(Vec<Mark>),
    /// Opens a ticket that evicts a movable run, so that it restarts on another agent.
    MoveRun {
        /// The run.
        run: (FrameworkId, RunId),
        /// The agent, which must have room for it.
        to: AgentId,
        /// The time until the eviction.
        within: Span,
        /// The requester.
        actor: String,
    },
    /// Resumes suspended runs, or evicts them so that they can restart elsewhere.
    EndSuspensions {
        /// The runs. Those that do not qualify are skipped.
        runs: Vec<(FrameworkId, RunId)>,
        /// They are evicted.
        evicts: bool,
    },
    /// Replaces the copy of the leader's holdbacks.
    SetHoldbacks(Vec<mete_model::quota::Holdback>),
    /// Records the time. Expires history, tombstones and temporary deactivations.
    Tick,
}

/// A preemption plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenTicket {
    /// The rule behind it.
    pub cause: Cause,
    /// The claim that it serves; `None` for a lowered limit.
    pub claimant: Option<Claimant>,
    /// The claim's role, or the one above its limit.
    pub role: Option<RolePath>,
    /// By agent, each once, in order.
    pub places: Vec<PlacePlan>,
    /// Kinds in which the victims must leave even if enough capacity is free.
    pub frees_quota: crate::QuotaKinds,
    /// When the remaining victims are evicted, at the earliest when the command applies.
    pub deadline: Timestamp,
    /// The longest time from SIGTERM to SIGKILL at the eviction.
    pub kill_grace: Span,
    /// Identifies the fair-share targets that justified the plan.
    pub targets: u64,
}

/// The new plan of an open ticket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TicketRevision {
    /// The ticket.
    pub ticket: TicketId,
    /// Its revision that the plan started from.
    pub basis: u64,
    /// By agent, each once, in order. The victims must be under notice or stopping already.
    pub places: Vec<PlacePlan>,
    /// Kinds in which the victims free quota.
    pub frees_quota: crate::ticket::QuotaKinds,
    /// Whether the ticket's rule becomes that of a higher band.
    pub by_band: bool,
}

/// A plan's slots and victims on one agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacePlan {
    /// The agent.
    pub agent: AgentId,
    /// What each task of the claim will take here, by amount and name.
    pub slots: Vec<Resources>,
    /// The victims, least dispensable first.
    pub victims: Vec<(FrameworkId, RunId)>,
}

/// A change of the role tree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangeRoles {
    /// The patch of each role, which is created if necessary; `None` removes it.
    pub roles: BTreeMap<RolePath, Option<RolePatch>>,
    /// What changes at the root.
    pub root: RootPatch,
    /// The calendar entries that change with it.
    pub calendar: mete_model::calendar::CalendarPatch,
    /// If set, the change is refused with `CONFLICT` when the tree changed after this log index.
    pub basis: Option<u64>,
    /// The requester.
    pub actor: String,
}

/// A master that is to join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddMaster {
    /// `host:port`. Only the master that it replaces may have the same.
    pub address: String,
    /// Its desired Raft membership.
    pub membership: DesiredMembership,
    /// The master that leaves in the same step in which this one becomes a voter; 0 = none.
    pub replaces: u64,
    /// The new node id is above this and all earlier ids.
    pub above: u64,
    /// The requester.
    pub actor: String,
}

/// A change of a master. Fields that are `None` stay unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetMaster {
    /// A known node id or, for a self-registering master, one above all earlier ids.
    pub node: u64,
    /// `host:port`, unique among masters.
    pub address: Option<String>,
    /// Its desired Raft membership.
    pub membership: Option<DesiredMembership>,
    /// The master that leaves in the same step in which this one becomes a voter; 0 = none.
    pub replaces: Option<u64>,
    /// The identity of its store. It can be set only once.
    pub store_id: Option<u64>,
    /// The requester.
    pub actor: String,
}

impl SetMaster {
    /// Changes only the desired membership of a master.
    #[must_use]
    pub fn membership(node: u64, membership: DesiredMembership, actor: String) -> Self {
        Self {
            node,
            address: None,
            membership: Some(membership),
            replaces: None,
            store_id: None,
            actor,
        }
    }
}

/// The issuer of a command.
enum Origin<'a> {
    Framework(&'a Caller),
    /// An operator, or the leader acting like one.
    Actor(&'a str),
    /// The leader, on its own or for an agent or a subscription.
    Leader,
}

/// A run and its ownership; `None` while no role has a guarantee or nodes.
pub type Mark = ((FrameworkId, RunId), Option<mete_model::quota::Ownership>);

impl Command {
    /// The calling framework, if the command is a framework's call.
    #[must_use]
    pub fn caller(&self) -> Option<&Caller> {
        match self.origin() {
            Origin::Framework(caller) => Some(caller),
            Origin::Actor(_) | Origin::Leader => None,
        }
    }

    /// The requester of the command; empty if it names none.
    #[must_use]
    pub fn actor(&self) -> &str {
        match self.origin() {
            Origin::Actor(actor) => actor,
            Origin::Framework(_) | Origin::Leader => "",
        }
    }

    fn origin(&self) -> Origin<'_> {
        match self {
            Self::UpdateFramework { caller, .. }
            | Self::UpdateDemand { caller, .. }
            | Self::Suppress { caller, .. }
            | Self::Kill { caller, .. }
            | Self::Resize { caller, .. }
            | Self::RecordTimeLimit { caller, .. }
            | Self::SetPreemptionCost { caller, .. }
            | Self::Acknowledge { caller, .. }
            | Self::WriteStore { caller, .. }
            | Self::AnswerReclaim { caller, .. }
            | Self::Teardown { caller } => Origin::Framework(caller),
            Self::Launch(launch) => Origin::Framework(&launch.caller),
            Self::LaunchTogether(together) => Origin::Framework(&together.first.caller),
            Self::RemoveAgent { actor, .. }
            | Self::DeactivateAgent { actor, .. }
            | Self::ReactivateAgent { actor, .. }
            | Self::SuppressByOperator { actor, .. }
            | Self::KillByOperator { actor, .. }
            | Self::RemoveFramework { actor, .. }
            | Self::SetRole { actor, .. }
            | Self::ChangeRoles(ChangeRoles { actor, .. })
            | Self::RemoveRole { actor, .. }
            | Self::CancelTicket { actor, .. }
            | Self::DrainAgent { actor, .. }
            | Self::MoveRun { actor, .. }
            | Self::SetUsageRetention { actor, .. }
            | Self::SetPolicy { actor, .. }
            | Self::MoveClock { actor, .. }
            | Self::EndDrain { actor, .. }
            | Self::AddMaster(AddMaster { actor, .. })
            | Self::SetMaster(SetMaster { actor, .. })
            | Self::RemoveMaster { actor, .. } => Origin::Actor(actor),
            Self::AdmitAgent(_)
            | Self::SetAgentCondition { .. }
            | Self::MarkReplaceable { .. }
            | Self::Subscribe(_)
            | Self::Disconnect { .. }
            | Self::RecordStatuses { .. }
            | Self::ExpireFramework { .. }
            | Self::OpenTicket(_)
            | Self::ReviseTickets(_)
            | Self::EvictTicket { .. }
            | Self::ExpireTicket { .. }
            | Self::RaiseLevel { .. }
            | Self::WriteAccess(_)
            | Self::SetAgentTimeout(_)
            | Self::ChargeIdleGpus(_)
            | Self::MarkRuns(_)
            | Self::EndSuspensions { .. }
            | Self::SetHoldbacks(_)
            | Self::Tick => Origin::Leader,
        }
    }
}

/// The header of every framework call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The framework.
    pub framework: FrameworkId,
    /// The fence, compared when the command applies.
    pub incarnation: u64,
    /// The idempotency key within the incarnation; 0 = none.
    pub call: u64,
    /// Verdicts up to this call need not be kept.
    pub answered: u64,
}

/// The registration of a new or reconnecting agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdmitAgent {
    /// Minted for a new agent; ignored when `node_key` is known.
    pub agent: AgentId,
    /// Its identity.
    pub node_key: NodeKey,
    /// 1 to 253 printable characters, unique among agents that are not gone. The same name with
    /// another key is the same node with a wiped disk, once the agent is unreachable: the record
    /// is kept, its old runs end `Lost` with `AGENT_WIPED`. Before, it is refused with `BUSY`.
    pub node_name: String,
    /// Its resources and labels.
    pub inventory: Inventory,
    /// The runs that it holds. Missing ones end `Lost` with `NOT_ON_NODE`, except that unreported
    /// `Staging` runs are started again. A new boot id ends all old runs with `NODE_REBOOTED`.
    pub held: Vec<HeldRun>,
}

/// A run that an agent has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldRun {
    /// The framework.
    pub framework: FrameworkId,
    /// The run.
    pub run: RunId,
    /// Its phase.
    pub phase: TaskPhase,
    /// The sequence number of its last status.
    pub last_sequence: u64,
}

/// The replicated part of an agent's status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AgentCondition {
    /// Reachable.
    Ready,
    /// Out of contact; its runs may still be alive.
    Unreachable,
    /// Permanently removed by an operator.
    Gone,
}

/// A framework process subscribes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subscribe {
    /// Minted for a new framework; ignored when (principal, name) is known.
    pub framework: FrameworkId,
    /// The authenticated principal.
    pub principal: String,
    /// 1 to 128 characters.
    pub name: String,
    /// 0 = a new process; otherwise the incarnation to continue.
    pub incarnation: u64,
    /// Its roles and other settings.
    pub settings: FrameworkSettings,
}

/// The settings that a framework declares.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct FrameworkSettings {
    /// Sorted, each once, at least one.
    pub roles: Vec<RolePath>,
    /// A subset of `roles`.
    pub suppressed: Vec<RolePath>,
    /// How long it may be disconnected before it is torn down. `None` = forever.
    pub failover_timeout: Option<Span>,
    /// Whole-node offers without claims.
    pub plain_offers: bool,
    /// Labels for display and filtering.
    pub labels: BTreeMap<String, String>,
    /// Where it serves an API of its own.
    pub service_address: String,
}

/// Tasks launched on one agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Launch {
    /// The calling framework.
    pub caller: Caller,
    /// The role that is charged.
    pub role: RolePath,
    /// The agent.
    pub agent: AgentId,
    /// The topology that the named resources refer to.
    pub topology_epoch: u64,
    /// One for each task.
    pub tasks: Vec<LaunchTask>,
    /// False: one refused task refuses all.
    pub each_alone: bool,
}

/// An atomic launch on several agents, with one caller and role. Each part holds consecutive tasks
/// for one agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaunchTogether {
    /// The first tasks.
    pub first: Launch,
    /// Those that follow.
    pub others: Vec<Launch>,
}

impl LaunchTogether {
    /// All of them.
    pub fn parts(&self) -> impl Iterator<Item = &Launch> {
        std::iter::once(&self.first).chain(&self.others)
    }
}

/// One task of a launch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaunchTask {
    /// Never used twice in its framework; a second use is refused as long as the first is known.
    pub run: RunId,
    /// The claim it counts against; `None` on plain offers.
    pub claim: Option<ClaimId>,
    /// The resources to grant.
    pub resources: Resources,
    /// How it runs; shared among tasks.
    pub spec: Arc<TaskSpec>,
    /// Overrides the spec's environment.
    pub environment: BTreeMap<String, String>,
    /// Overrides the spec's labels.
    pub labels: BTreeMap<String, String>,
    /// The replaceable run that this one replaces.
    pub replaces: Option<RunId>,
}

/// A record to write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StorePut {
    /// 1 to 512 bytes.
    pub key: Vec<u8>,
    /// At most 256 KiB.
    pub value: Vec<u8>,
    /// The revision it must have; 0 = must not exist.
    pub expected: Option<u64>,
}

/// A record to delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreDelete {
    /// 1 to 512 bytes.
    pub key: Vec<u8>,
    /// The revision it must have.
    pub expected: Option<u64>,
}

/// A master's desired Raft membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DesiredMembership {
    /// Receives the log and has no vote.
    Learner,
    /// Has a vote as soon as it has caught up.
    Voter,
    /// Is being removed.
    Leaving,
}
