//! The events that a session delivers to its framework.

use mete_model::quota::{Cause, TicketId};
use mete_model::{AgentId, ClaimId, OfferId, RunId, Timestamp};
use tokio::time::Instant;

use crate::error::{Error, Reason};
use crate::offer::Offer;
use crate::task::{AgentCondition, ClaimInfo, RunInfo, TaskUpdate};

/// The state of this framework's runs and claims.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// Runs whose terminal update has not yet been delivered to this process.
    pub runs: Vec<RunInfo>,
    /// The claims, with their launch counts.
    pub claims: Vec<ClaimInfo>,
    /// Roles whose offers are suppressed.
    pub suppressed_roles: Vec<String>,
    /// The revision of the master's log that this snapshot reflects.
    pub revision: u64,
}

/// Reports that the event stream is open, with the framework's current state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Connected {
    /// Whether the master already knew this framework. If so, it may have running tasks.
    pub resumed: bool,
    /// The full state. Unacknowledged status updates follow as separate events.
    pub snapshot: Snapshot,
}

/// Offers that the master has rescinded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rescinded {
    /// The ids of the offers.
    pub offers: Vec<OfferId>,
    /// The reason, such as `AGENT`, `ROLE_LEFT`, `SUPPRESSED`, `CLAIM_WITHDRAWN`, `CLAIM_CHANGED`.
    pub reason: String,
}

/// A change in the condition of an agent that has runs of this framework.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentChanged {
    /// The agent's id.
    pub agent: AgentId,
    /// Its node's name.
    pub node: String,
    /// The new condition.
    pub condition: AgentCondition,
    /// When the agent entered this condition.
    pub since: Timestamp,
    /// The version of the agent's topology.
    pub topology_epoch: u64,
    /// If set, no new task starts on the agent in any condition. Running tasks continue.
    pub deactivated: bool,
}

/// Runs that may be replaced because their agent has been unreachable for their `replace_after`.
///
/// Every snapshot marks such a run until it is replaced, it ends or its agent returns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replaceable {
    /// The unreachable agent.
    pub agent: AgentId,
    /// When the runs became replaceable.
    pub since: Timestamp,
    /// The replaceable runs.
    pub runs: Vec<RunId>,
}

/// A preemption notice. Victims still running at the deadline are evicted with reason `EVICTED`.
/// The notice is sent again whenever the victims change. A victim can pass to another ticket, with
/// another deadline; the notices of the two tickets then arrive in either order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reclaim {
    /// The ticket to name when answering the notice.
    pub ticket: TicketId,
    /// The rule that caused the preemption.
    pub cause: Cause,
    /// When the remaining victims are evicted.
    pub deadline: Instant,
    /// The victims. Empty if the ticket needs no more.
    pub runs: Vec<RunId>,
    /// A human-readable description of the beneficiary.
    pub because: String,
}

/// A change in why a claim waits. After a reconnection, the reasons that still hold come again.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Waiting {
    /// The claim.
    pub claim: ClaimId,
    /// The reason that `mete why` gives; `None` if the claim no longer waits.
    pub reason: Option<Reason>,
    /// No registered node could run the claim even when empty and ready, or the request alone
    /// exceeds a quota limit. The claim stays, and runs if nodes or limits change.
    pub infeasible: bool,
}

/// One event of a session.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Event {
    /// The session has connected or reconnected.
    Connected(Connected),
    /// Offers that are currently valid.
    Offers(Vec<Offer>),
    /// Offers were rescinded.
    Rescinded(Rescinded),
    /// A status update of a run. Acknowledge it after handling it.
    Update(TaskUpdate),
    /// An agent's condition changed.
    AgentChanged(AgentChanged),
    /// Runs may be replaced.
    Replaceable(Replaceable),
    /// A preemption notice.
    Reclaim(Reclaim),
    /// The stream was lost and the session is reconnecting.
    Disconnected(String),
    /// The session is closed. This is the last event.
    Closed(Error),
    /// Why a claim waits. See [`crate::Session::open_with_waiting`].
    Waiting(Waiting),
    /// [`crate::Session::ownership`] has changed for these runs. It comes like [`Event::Waiting`].
    Ownership(Vec<mete_model::RunId>),
}
