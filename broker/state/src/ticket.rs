//! Tickets: the replicated records of preemptions.
//!
//! A ticket opens with a plan that names the agents where its claim will run and the victims there.
//! The victims' frameworks are notified and may answer until the deadline. Freed capacity is held
//! for the claim until it launches or the hold expires.

use mete_model::quota::{Cause, Kind, TicketId};
use mete_model::{
    AgentId, ClaimId, Code, FrameworkId, Resources, RolePath, RunId, Span, Timestamp,
};

/// One preemption, from its plan to its end.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Ticket {
    /// Assigned sequentially.
    pub id: TicketId,
    /// The rule behind it.
    pub cause: Cause,
    /// The claim that it serves; `None` for a lowered limit, a drain or a conflict.
    pub claimant: Option<Claimant>,
    /// The claimant's role, or the one above its limit.
    pub role: Option<RolePath>,
    /// By agent, each once, in order.
    pub places: Vec<Place>,
    /// Kinds in which its victims must leave even if enough capacity is free.
    pub frees_quota: QuotaKinds,
    /// Its current phase.
    pub phase: TicketPhase,
    /// When it was opened.
    pub opened: Timestamp,
    /// When the remaining victims are evicted.
    pub deadline: Timestamp,
    /// The longest time from SIGTERM to SIGKILL at the eviction.
    pub kill_grace: Span,
    /// When the rest was evicted; that happens once.
    pub evicted: Option<Timestamp>,
    /// When the held capacity is released. Set in phase `Earmarked`.
    pub earmarked_until: Option<Timestamp>,
    /// When it was closed.
    pub ended: Option<Timestamp>,
    /// Tasks of the claim that were launched while it was open.
    pub launched: u32,
    /// Identifies the fair-share targets that justified it.
    pub targets: u64,
    /// Each framework's latest answer.
    pub answers: Vec<Answer>,
    /// Why it was closed; empty if the phase explains it.
    pub reason: String,
    /// The log index of the last change.
    pub revision: u64,
}

/// The kinds in which a ticket frees quota, under a limit or for a reserve, and not only capacity.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct QuotaKinds(pub Vec<Kind>);

impl QuotaKinds {
    /// The feature level that they need.
    pub const LEVEL: u32 = 2;

    /// Whether the ticket frees only capacity.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The claim that a ticket serves.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Claimant {
    /// The framework.
    pub framework: FrameworkId,
    /// The claim.
    pub claim: ClaimId,
}

/// A ticket's slots and victims on one agent.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Place {
    /// The agent.
    pub agent: AgentId,
    /// What each task of the claim will take here, by amount and name.
    pub slots: Vec<Resources>,
    /// The runs to preempt.
    pub victims: Vec<Victim>,
    /// What the ended victims have freed.
    pub freed: Resources,
}

/// A run that a ticket preempts.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Victim {
    /// The framework.
    pub framework: FrameworkId,
    /// The run.
    pub run: RunId,
    /// Its outcome.
    pub end: VictimEnd,
}

/// A victim's outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum VictimEnd {
    /// It is still running.
    Live,
    /// Its framework ended it.
    HandedBack,
    /// It was ended at the deadline.
    Evicted,
    /// It ended for a reason of its own: not counted as reclaimed.
    Natural,
    /// It was no longer needed and keeps running.
    Spared,
    /// It has lent its CPUs and devices, and resumes later.
    Suspended,
}

/// A ticket's phase. Phases only advance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TicketPhase {
    /// Committed, but none of the victims' frameworks is connected.
    Planned,
    /// The frameworks were notified.
    Notified,
    /// All victims are stopping.
    Releasing,
    /// All of it is free and set aside for the claim.
    Earmarked,
    /// The claim has taken it; without a claim: everything has ended.
    Consumed,
    /// Not needed any more.
    Cancelled,
    /// The claim did not take it in time.
    Expired,
}

/// One framework's answer to a ticket.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Answer {
    /// The framework.
    pub framework: FrameworkId,
    /// When.
    pub at: Timestamp,
    /// The content.
    pub response: AnswerKind,
}

/// The content of an answer to a ticket.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum AnswerKind {
    /// The framework will stop these runs by the deadline; empty = the suggested victims.
    Accept(Vec<RunId>),
    /// The framework prefers to free capacity on these agents.
    Counter(Vec<AgentId>),
    /// The framework objects. The deadline stands.
    Decline(String),
}

/// Which ticket a kill is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Reclaimed {
    /// The ticket.
    pub ticket: TicketId,
    /// Its rule: each reclaimed run has exactly one.
    pub cause: Cause,
}

impl TicketPhase {
    /// All of them, in order.
    pub const ALL: [Self; 7] = [
        Self::Planned,
        Self::Notified,
        Self::Releasing,
        Self::Earmarked,
        Self::Consumed,
        Self::Cancelled,
        Self::Expired,
    ];

    /// Whether the phase is terminal.
    #[must_use]
    pub fn is_over(self) -> bool {
        matches!(self, Self::Consumed | Self::Cancelled | Self::Expired)
    }

    /// The lower-case word that tables print.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Planned => "planned",
            Self::Notified => "notified",
            Self::Releasing => "releasing",
            Self::Earmarked => "earmarked",
            Self::Consumed => "consumed",
            Self::Cancelled => "cancelled",
            Self::Expired => "expired",
        }
    }
}

impl VictimEnd {
    /// All of them.
    pub const ALL: [Self; 6] = [
        Self::Live,
        Self::HandedBack,
        Self::Evicted,
        Self::Natural,
        Self::Spared,
        Self::Suspended,
    ];

    /// The words that tables print.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Live => "running",
            Self::HandedBack => "handed back",
            Self::Evicted => "evicted",
            Self::Natural => "ended by itself",
            Self::Spared => "spared",
            Self::Suspended => "suspended",
        }
    }

    /// It ended or was suspended because of the ticket.
    #[must_use]
    pub fn is_reclaimed(self) -> bool {
        matches!(self, Self::HandedBack | Self::Evicted | Self::Suspended)
    }

    /// It outlives the ticket, so its notice is withdrawn.
    #[must_use]
    pub fn goes_on(self) -> bool {
        matches!(self, Self::Spared | Self::Suspended)
    }
}

impl Place {
    /// The sum of its slots.
    #[must_use]
    pub fn need(&self) -> Resources {
        let mut need = Resources::default();
        for slot in &self.slots {
            need.add(slot);
        }
        need
    }

    /// The victims that are still live.
    pub fn live(&self) -> impl Iterator<Item = &Victim> {
        let live = |victim: &&Victim| victim.end == VictimEnd::Live;
        self.victims.iter().filter(live)
    }
}

impl Ticket {
    /// All victims, with their agents.
    pub fn victims(&self) -> impl Iterator<Item = (AgentId, &Victim)> {
        let placements = self.places.iter();
        placements.flat_map(|placement| {
            placement
                .victims
                .iter()
                .map(|victim| (placement.agent, victim))
        })
    }

    /// The victims that are still live, with their agents.
    pub fn live(&self) -> impl Iterator<Item = (AgentId, &Victim)> {
        self.victims()
            .filter(|(_, victim)| victim.end == VictimEnd::Live)
    }

    /// Tasks of the claim that may still be launched on it.
    #[must_use]
    pub fn slots(&self) -> usize {
        self.places
            .iter()
            .map(|placement| placement.slots.len())
            .sum()
    }

    /// Whether it relieves an overcommitted node: its limit is the node's and not a role's.
    #[must_use]
    pub fn is_for_overcommit(&self) -> bool {
        self.cause == Cause::Limit && self.role.is_none()
    }

    /// Whether a framework has named the victims, which conflict with an owner's task.
    #[must_use]
    pub fn is_for_conflict(&self) -> bool {
        self.cause == Cause::R1 && self.claimant.is_none()
    }

    /// Whether it gives a claim the GPUs of tasks that have exceeded the limit on idle time.
    #[must_use]
    pub fn is_for_idle_gpus(&self) -> bool {
        self.cause == Cause::Limit && self.claimant.is_some()
    }

    /// Runs that ended because of it.
    #[must_use]
    pub fn reclaimed(&self) -> usize {
        let victims = self.victims();
        victims.filter(|(_, it)| it.end.is_reclaimed()).count()
    }

    /// Whether the ticket holds idle capacity as well as what its victims freed.
    ///
    /// It does so from the start if it needs one agent, frees quota or reclaims a guarantee, which
    /// must return within the grace. Other tickets wait until `Releasing`, so that nothing idles
    /// while victims wind down, or until the first victim has ended, so that it did not end in
    /// vain.
    pub(crate) fn earmarks_idle(&self) -> bool {
        let wanted = self
            .places
            .iter()
            .filter(|placement| !placement.slots.is_empty());
        let is_owed = matches!(self.cause, Cause::R1 | Cause::R1L) || !self.frees_quota.is_empty();
        let has_taken = || self.victims().any(|(_, it)| it.end.is_reclaimed());
        self.phase >= TicketPhase::Releasing || is_owed || wanted.count() <= 1 || has_taken()
    }

    /// Whether its claim cannot start, whatever is free, because victims still hold its quota.
    pub(crate) fn awaits_quota(&self) -> bool {
        !self.frees_quota.is_empty() && self.live().next().is_some()
    }

    pub(crate) fn reclaim(&self) -> Reclaimed {
        Reclaimed {
            ticket: self.id,
            cause: self.cause,
        }
    }

    /// The reason given in a victim's status.
    #[must_use]
    pub fn because(&self) -> String {
        let purpose = match (&self.claimant, &self.role, self.cause) {
            (Some(claimant), Some(role), _) => format!("claim '{}' of {role}", claimant.claim),
            (_, Some(role), Cause::R1) => format!("it conflicts with a task that {role} would own"),
            (_, Some(role), _) => format!("the limit of {role}"),
            (_, _, Cause::Drain) => "its node is drained".to_owned(),
            _ => return format!("{} ({})", self.id, self.cause),
        };
        format!("{} ({}): {purpose}", self.id, self.cause)
    }

    /// The code for rejecting a stale plan.
    pub(crate) const REFUSED: Code = Code::Conflict;
}

/// The intersection of `a` and `b`.
#[must_use]
pub fn common(a: &Resources, b: &Resources) -> Resources {
    let mut beyond = a.clone();
    beyond.saturating_subtract(b);
    let mut common = a.clone();
    common.saturating_subtract(&beyond);
    common
}
