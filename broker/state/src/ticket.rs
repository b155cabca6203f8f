//! Reclaim tickets: capacity that is taken back, for whom, from whom, by when and how it went.
//!
//! A ticket is opened with a plan: on which agents its claim will run, and which runs make room
//! there. Their frameworks are told, may answer, and have until the deadline. What frees belongs to
//! the ticket until its claim has taken it, or did not want it in time.

use std::hash::{Hash, Hasher};

use mete_model::quota::{Cause, Kind, TicketId};
use mete_model::{
    AgentId, ClaimId, Code, FrameworkId, Resources, RolePath, RunId, Span, Timestamp,
};

/// One reclaim, from its plan to its end.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Ticket {
    /// Counted by the state.
    pub id: TicketId,
    /// The rule behind it.
    pub cause: Cause,
    /// Whom the capacity is for; `None` for a limit that was lowered and for a drain.
    pub claimant: Option<Claimant>,
    /// The claimant's role, or the one above its limit.
    pub role: Option<RolePath>,
    /// By agent, each once, in order.
    pub places: Vec<Place>,
    /// Kinds in which its victims must leave even if there is room without them.
    pub frees_quota: QuotaKinds,
    /// Where it is in its life.
    pub phase: TicketPhase,
    /// When it was opened.
    pub opened: Timestamp,
    /// What still runs then is evicted.
    pub deadline: Timestamp,
    /// The longest time from SIGTERM to SIGKILL at the eviction.
    pub kill_grace: Span,
    /// When the rest was evicted; that happens once.
    pub evicted: Option<Timestamp>,
    /// When what is set aside goes back to everybody; set with the phase `Earmarked`.
    pub kept_until: Option<Timestamp>,
    /// When it was over.
    pub ended: Option<Timestamp>,
    /// Tasks of the claim that were launched while it was open.
    pub launched: u32,
    /// Of the targets by which it was found legal.
    pub targets: u64,
    /// What the frameworks said, each at most once: the last word counts.
    pub answers: Vec<Answer>,
    /// Why it is over, for people; empty where the phase says all.
    pub reason: String,
    /// Of the last change.
    pub revision: u64,
}

/// The kinds in which a ticket frees quota and not only room: under a limit, or beside a reserve.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuotaKinds(pub Vec<Kind>);

impl QuotaKinds {
    /// From this cluster level on, every master knows them.
    pub const LEVEL: u32 = 2;

    /// Whether the ticket frees room only.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Hash for QuotaKinds {
    /// Adds nothing when empty, so that tickets of an earlier release keep their digest.
    fn hash<H: Hasher>(&self, hash: &mut H) {
        self.0.iter().for_each(|kind| kind.hash(hash));
    }
}

/// Whom a ticket's capacity is for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Claimant {
    /// Whose claim.
    pub framework: FrameworkId,
    /// Which.
    pub claim: ClaimId,
}

/// What a ticket wants of one agent.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Place {
    /// Which.
    pub agent: AgentId,
    /// What each task of the claim will take here, by amount and name.
    pub slots: Vec<Resources>,
    /// Runs that make room.
    pub victims: Vec<Victim>,
    /// What those gave back that have ended.
    pub freed: Resources,
}

/// A run that makes room.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Victim {
    /// Whose.
    pub framework: FrameworkId,
    /// Which.
    pub run: RunId,
    /// What has become of it.
    pub end: VictimEnd,
}

/// What has become of a run that was to make room.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum VictimEnd {
    /// Nothing yet.
    Live,
    /// Its framework ended it.
    HandedBack,
    /// It was ended at the deadline.
    Evicted,
    /// It ended for a reason of its own: not counted as reclaimed.
    Natural,
    /// It was not needed any more and goes on.
    Spared,
}

/// Where a ticket is in its life. Only forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TicketPhase {
    /// Written; none of the frameworks was there to be told yet.
    Planned,
    /// Frameworks were told.
    Notified,
    /// Everything that has to end is on its way to.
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

/// What one framework said to a ticket.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Answer {
    /// Who.
    pub framework: FrameworkId,
    /// When.
    pub at: Timestamp,
    /// What.
    pub said: Said,
}

/// An answer to a ticket.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Said {
    /// These runs of its own will have ended by the deadline; none named: those suggested.
    Accept(Vec<RunId>),
    /// It would rather give back capacity on these agents.
    Counter(Vec<AgentId>),
    /// It would rather not; the deadline stands.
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

    /// Says whether nothing comes after it.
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
    pub const ALL: [Self; 5] = [
        Self::Live,
        Self::HandedBack,
        Self::Evicted,
        Self::Natural,
        Self::Spared,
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
        }
    }

    /// It ended because of the ticket.
    #[must_use]
    pub fn is_reclaimed(self) -> bool {
        matches!(self, Self::HandedBack | Self::Evicted)
    }
}

impl Place {
    /// Everything that its slots want, together.
    #[must_use]
    pub fn need(&self) -> Resources {
        let mut need = Resources::default();
        for slot in &self.slots {
            need.add(slot);
        }
        need
    }

    /// Runs that have not ended and are still to make room.
    pub fn live(&self) -> impl Iterator<Item = &Victim> {
        let live = |victim: &&Victim| victim.end == VictimEnd::Live;
        self.victims.iter().filter(live)
    }
}

impl Ticket {
    /// Every run that was to make room, by agent.
    pub fn victims(&self) -> impl Iterator<Item = (AgentId, &Victim)> {
        let places = self.places.iter();
        places.flat_map(|place| place.victims.iter().map(|victim| (place.agent, victim)))
    }

    /// Those that have not ended and are still to make room.
    pub fn live(&self) -> impl Iterator<Item = (AgentId, &Victim)> {
        self.victims()
            .filter(|(_, victim)| victim.end == VictimEnd::Live)
    }

    /// Tasks of the claim that may still be launched on it.
    #[must_use]
    pub fn slots(&self) -> usize {
        self.places.iter().map(|place| place.slots.len()).sum()
    }

    /// Runs that ended because of it.
    #[must_use]
    pub fn reclaimed(&self) -> usize {
        let victims = self.victims();
        victims.filter(|(_, it)| it.end.is_reclaimed()).count()
    }

    /// Idle capacity is kept from the first moment where one agent is to serve the claim, and for
    /// an owner, who is promised to wait no longer than the grace. For others who need several
    /// agents it is kept only from `Releasing` on, so that nothing idles while runs wind down, or
    /// from the first run on that was taken back: it shall not have ended in vain.
    pub(crate) fn keeps_idle(&self) -> bool {
        let wanted = self.places.iter().filter(|place| !place.slots.is_empty());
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

    /// Why a run that makes room ends, in the words of its status.
    #[must_use]
    pub fn because(&self) -> String {
        let whom = match (&self.claimant, &self.role, self.cause) {
            (Some(claimant), Some(role), _) => format!("claim '{}' of {role}", claimant.claim),
            (_, Some(role), _) => format!("the limit of {role}"),
            (_, _, Cause::Drain) => "its node is drained".to_owned(),
            _ => return format!("{} ({})", self.id, self.cause),
        };
        format!("{} ({}): {whom}", self.id, self.cause)
    }

    /// Why a ticket that was checked again is refused.
    pub(crate) const REFUSED: Code = Code::Conflict;
}

/// `a` as far as it is in `b`.
pub(crate) fn common(a: &Resources, b: &Resources) -> Resources {
    let mut beyond = a.clone();
    beyond.saturating_subtract(b);
    let mut common = a.clone();
    common.saturating_subtract(&beyond);
    common
}
