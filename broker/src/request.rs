//! The requests that the event loop accepts and its replies, as plain data in model types.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::cause::ErrorCause;
use mete_model::quota::TicketId;
use mete_model::{
    AgentId, Claim, ClaimId, Code, OfferId, PreemptionCost, Resources, RolePath, RunId, Size, Span,
    TaskSpec,
};
use mete_state::command::{FrameworkSettings, StoreDelete, StorePut};
use mete_state::{AnswerKind, Caller, Command, FieldFault, ItemVerdict, Rejection, Verdict};

/// One call.
#[derive(Clone, Debug)]
pub enum Request {
    /// A framework's call: fenced, ordered and repeatable by its header.
    Framework {
        /// Identity, fence, order, repeat protection.
        caller: Caller,
        /// The requested action.
        action: FrameworkAction,
    },
    /// An operator's change of the replicated state.
    Operator {
        /// The change, with the operator as its actor.
        command: Box<Command>,
        /// Check everything, change nothing.
        dry_run: bool,
    },
    /// An operator rescinds outstanding offers. Nothing is logged.
    RescindOffers {
        /// The offers.
        offers: Vec<OfferId>,
        /// Check everything, change nothing.
        dry_run: bool,
    },
    /// An operator moves the leadership to another voter. Nothing is logged.
    TransferLeadership {
        /// Its node id; `None` = any voter that has caught up.
        to: Option<u64>,
        /// Check everything, change nothing.
        dry_run: bool,
    },
    /// A read barrier: later reads on this leader see every earlier answer.
    ReadPoint,
}

impl Request {
    /// Whether it is a kind of call with which frameworks submit work.
    pub(crate) fn adds_work(&self) -> bool {
        let Self::Framework { action, .. } = self else {
            return false;
        };
        matches!(action, FrameworkAction::Grant(_))
            || matches!(action, FrameworkAction::UpdateDemand { upsert, .. } if !upsert.is_empty())
            || matches!(action, FrameworkAction::WriteStore { puts, .. } if !puts.is_empty())
    }

    /// An operator's request to apply `command`.
    #[must_use]
    pub fn operator(command: Command) -> Self {
        Self::Operator {
            command: Box::new(command),
            dry_run: false,
        }
    }
}

/// What a framework may ask for.
#[derive(Clone, Debug)]
pub enum FrameworkAction {
    /// Claims put and withdrawn.
    UpdateDemand {
        /// Rises with each change.
        version: u64,
        /// Claims put or changed.
        upsert: Vec<Claim>,
        /// Claims withdrawn.
        remove: Vec<ClaimId>,
    },
    /// Launches on offers of one agent.
    Accept(Accept),
    /// Launches without an offer.
    Grant(Grant),
    /// Declines offers.
    Decline {
        /// The offers.
        offers: Vec<OfferId>,
        /// For `mete why`.
        reason: String,
        /// How long their resources are not offered again.
        refuse: Refuse,
    },
    /// Roles suppressed or revived; empty = all of the framework.
    Suppress {
        /// The roles.
        roles: Vec<RolePath>,
        /// True = suppress, false = revive.
        suppressed: bool,
    },
    /// Replaces the framework's settings.
    UpdateFramework {
        /// The complete settings.
        settings: FrameworkSettings,
    },
    /// Kills runs.
    Kill {
        /// The runs.
        runs: Vec<RunId>,
        /// SIGTERM to SIGKILL; `None` = the spec's.
        grace: Option<Span>,
        /// The reason to display.
        reason: String,
    },
    /// Changes the time limit of running tasks.
    RecordTimeLimit {
        /// The runs.
        runs: Vec<RunId>,
        /// From the start of each; `None` = no limit, or an unknown one.
        limit: Option<Span>,
        /// New values for labels that they have.
        labels: BTreeMap<String, String>,
    },
    /// Replaces the preemption cost of live runs.
    SetPreemptionCost {
        /// The runs.
        runs: Vec<RunId>,
        /// `None` = no longer stated.
        cost: Option<PreemptionCost>,
    },
    /// Resizes a run.
    Resize {
        /// The run.
        run: RunId,
        /// Its new total size.
        size: Box<Size>,
    },
    /// The framework's answer to a preemption ticket.
    AnswerReclaim {
        /// The ticket.
        ticket: TicketId,
        /// The answer.
        response: AnswerKind,
    },
    /// Statuses that have been handled.
    Acknowledge {
        /// Each run with the highest sequence number handled.
        items: Vec<(RunId, u64)>,
    },
    /// Records of the store, all or nothing.
    WriteStore {
        /// To write.
        puts: Vec<StorePut>,
        /// To delete.
        deletes: Vec<StoreDelete>,
    },
    /// Removes the framework.
    Teardown,
    /// A read barrier: checks the caller's incarnation, then answers [`Reply::ReadAt`].
    Read,
}

/// Launches on offers of one agent, or on a bundle.
#[derive(Clone, Debug)]
pub struct Accept {
    /// At least one, all of one role, and of one agent or one bundle.
    pub offers: Vec<OfferId>,
    /// The launches. If empty, all offers are released.
    pub launches: Vec<AcceptLaunch>,
    /// False: one refused launch refuses all.
    pub each_alone: bool,
    /// The reason for declining the unused resources.
    pub unused_reason: String,
    /// How long unused resources stay hidden; `None` = they may be offered at once.
    pub unused_refuse: Option<Refuse>,
}

/// One task of an accept.
#[derive(Clone, Debug)]
pub struct AcceptLaunch {
    /// Never used twice in its framework; a second use is refused as long as the first is known.
    pub run: RunId,
    /// The claim it counts against.
    pub claim: Option<ClaimId>,
    /// Which agent of a bundle or a grant; `None` = the only one there is.
    pub agent: Option<AgentId>,
    /// What it holds. If this is empty and there is a claim, the leader picks it.
    pub resources: Resources,
    /// How it runs.
    pub spec: Arc<TaskSpec>,
    /// Overrides the spec's environment.
    pub environment: BTreeMap<String, String>,
    /// Overrides the spec's labels.
    pub labels: BTreeMap<String, String>,
    /// The run that it replaces.
    pub replaces: Option<RunId>,
}

/// Launches on resources that the framework has chosen itself.
#[derive(Clone, Debug)]
pub struct Grant {
    /// The role that is charged.
    pub role: RolePath,
    /// At least one; each names its agent.
    pub launches: Vec<AcceptLaunch>,
    /// False: one refused launch refuses all. True: all are on one agent.
    pub each_alone: bool,
    /// Topologies of the agents as the framework has seen them.
    pub topology_epochs: BTreeMap<AgentId, u64>,
}

/// How long declined resources stay hidden from the framework.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refuse {
    /// Until the framework's demand in that role changes.
    UntilDemandChanges,
    /// For this duration, at most [`MAX_DECLINE`].
    For(Span),
    /// After a refused accept: [`MIN_BACKOFF`], or longer if the framework has many.
    Backoff,
    /// After an accept that lost a race: not at all.
    Release,
}

/// The shortest [`Refuse::Backoff`].
pub const MIN_BACKOFF: Span = Span::seconds(1);

/// A longer decline lasts until the demand changes.
pub const MAX_DECLINE: Span = Span::days(7);

impl Refuse {
    /// From the wire's milliseconds: 0 and anything too long mean until demand changes.
    #[must_use]
    pub fn from_milliseconds(milliseconds: u64) -> Self {
        if milliseconds == 0 || milliseconds > MAX_DECLINE.0 {
            Self::UntilDemandChanges
        } else {
            Self::For(Span(milliseconds))
        }
    }
}

/// The answer to a call that was evaluated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The command applied at this revision, with this verdict. For a dry run or a call that
    /// changed nothing, the revision is the last applied one.
    Applied {
        /// Index of the log.
        revision: u64,
        /// The state's answer.
        verdict: Verdict,
    },
    /// One verdict for each offer, in order; nothing was logged.
    Offers {
        /// `OK`, `OFFER_EXPIRED`, `OFFER_RESCINDED` or `NOT_FOUND`.
        verdicts: Vec<ItemVerdict>,
    },
    /// The leadership goes to this master, unless it dies meanwhile.
    LeadershipTransferred {
        /// Its node id.
        to: u64,
    },
    /// Reads of the applied state from this revision on are linearizable.
    ReadAt {
        /// Index of the log.
        revision: u64,
    },
}

/// Where the leader is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    /// Its `host:port`; empty when not known.
    pub address: String,
    /// The term this is known from.
    pub term: u64,
}

/// The current leader, as the event loop last published it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum KnownLeader {
    /// No leader is known.
    #[default]
    Nobody,
    /// This master.
    Here,
    /// Another one.
    There(Leader),
}

/// A refused call. Nothing was done, unless the code is `UNKNOWN`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{rejection}")]
pub struct Refusal {
    /// The code, the message and the invalid fields.
    pub rejection: Rejection,
    /// For `NOT_LEADER`.
    pub leader: Option<Leader>,
    /// The retry delay, if it differs from the code's default.
    pub retry_after: Option<Span>,
    /// Refines the code.
    pub cause: Option<ErrorCause>,
}

impl Refusal {
    /// A refusal with a code and a message.
    #[must_use]
    pub fn new(code: Code, detail: impl Into<String>) -> Self {
        Self::from(Rejection::new(code, detail))
    }

    /// An `INVALID` that names one field.
    #[must_use]
    pub fn field(field: impl Into<String>, fault: impl Into<String>) -> Self {
        Self::from(Rejection::field(field, fault))
    }

    /// `INVALID`: a call reuses the number of a different call.
    pub(crate) fn reused_number(call: u64) -> Self {
        let fault = format!(
            "{call} is the number of a different call; nothing was changed, use a new number"
        );
        Self {
            cause: Some(ErrorCause::ReusedCallNumber),
            ..Self::field("header.call", fault)
        }
    }

    /// `BUSY` with a retry delay.
    #[must_use]
    pub fn busy(detail: impl Into<String>, retry_in: Span) -> Self {
        Self {
            retry_after: Some(retry_in),
            ..Self::new(Code::Busy, detail)
        }
    }

    /// `UNKNOWN`: it may or may not have been done.
    #[must_use]
    pub fn unknown() -> Self {
        Self::new(
            Code::Unknown,
            "this master lost leadership before it knew the outcome; repeat the call on the new \
             leader with the same call number",
        )
    }

    /// The code.
    #[must_use]
    pub fn code(&self) -> Code {
        self.rejection.code
    }

    /// The fields at fault.
    #[must_use]
    pub fn fields(&self) -> &[FieldFault] {
        &self.rejection.fields
    }
}

impl From<Rejection> for Refusal {
    fn from(rejection: Rejection) -> Self {
        Self {
            rejection,
            leader: None,
            retry_after: None,
            cause: None,
        }
    }
}
