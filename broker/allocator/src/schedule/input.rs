//! What the scheduler reads besides the view, and what it returns.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::{Amounts, Band, Charge, Kind, TicketId};
use mete_model::{
    AgentId, ClaimId, FrameworkId, PreemptionCost, Resources, RolePath, RunId, Span, Timestamp,
};

use crate::round::{Placement, Round};

/// Identifies a running task.
pub type RunKey = (FrameworkId, RunId);

/// Supplies what is too costly to keep in the view.
pub trait Source {
    /// The running work and the open tickets. Without them, `round` only makes its offers.
    fn work(&self, round: &Round) -> Option<Work<'_>>;

    /// What a waiting claim may do; `None` if it may preempt nobody for now.
    fn rights(&self, framework: FrameworkId, claim: &ClaimId) -> Option<Rights>;
}

/// What runs in the cluster, and what is under way.
#[derive(Debug, Default)]
pub struct Work<'a> {
    /// What no task holds on each agent, including earmarked and offered room.
    pub free: BTreeMap<AgentId, &'a Resources>,
    /// The totals of the resources that belong to no node.
    pub counted: Amounts,
    /// The live tasks.
    pub tasks: Vec<Running<'a>>,
    /// The unanswered offers, apart from those of earmarks.
    pub offers: Vec<Placement>,
    /// The idle room that is held for suspended tasks. It gives way like an offer.
    pub held: Vec<Held<'a>>,
    /// The open tickets, oldest first.
    pub tickets: Vec<Ticket>,
    /// Roles that have exceeded their limit for longer than its delay.
    pub over_limit: Vec<RolePath>,
    /// Nodes that pods have overcommitted.
    pub overcommitted: Vec<Overcommit>,
    /// The roles that may preempt for their fair share in this round.
    pub fair: BTreeSet<RolePath>,
    /// Roles whose guarantee has fallen with the cluster's size, if at all. They keep all their marks.
    pub keep_marks: BTreeSet<&'a RolePath>,
}

/// Idle room that a suspended task needs to resume.
#[derive(Clone, Debug)]
pub struct Held<'a> {
    /// The task's role.
    pub role: &'a RolePath,
    /// Its band.
    pub band: Band,
    /// Its node.
    pub agent: AgentId,
    /// The room.
    pub resources: Resources,
}

/// A live task.
#[derive(Clone, Debug)]
pub struct Running<'a> {
    /// Its framework and run.
    pub key: (FrameworkId, &'a RunId),
    /// The claim that it has started for.
    pub claim: Option<&'a ClaimId>,
    /// The role that is charged.
    pub role: &'a RolePath,
    /// Where it runs.
    pub agent: AgentId,
    /// What its end would free.
    pub resources: Cow<'a, Resources>,
    /// Its band.
    pub band: Band,
    /// The role that has covered it so far.
    pub mark: Option<&'a RolePath>,
    /// The tasks that it ends with.
    pub group: Option<Group<'a>>,
    /// How long it has run.
    pub age: Span,
    /// The part of that time whose work it has not saved.
    pub unsaved: Span,
    /// Orders tasks of equal age by their launch.
    pub sequence: u64,
    /// Its preemption cost, if its framework has set one.
    pub cost: Option<&'a PreemptionCost>,
    /// The deadline of a ticket that would free its room no sooner than it ends by itself.
    pub ends: Option<Timestamp>,
    /// The deadline of its notice.
    pub notice: Option<Timestamp>,
    /// It has been signalled.
    pub is_stopping: bool,
    /// Its node is unreachable.
    pub is_lost: bool,
    /// It ran on its node before another role got that node, and counts as on an unowned one.
    pub predates_owner: bool,
    /// It was started on the promise that no claim ends it.
    pub no_reclaim: bool,
    /// It is node overhead, or a pod that its kubelet does not stop. Nothing ends it.
    pub is_fixed: bool,
    /// The site policy forbids preempting it.
    pub is_exempt: bool,
    /// Fair share spares it.
    pub is_settling: bool,
    /// Fair share also spares it for claims that have waited at least this long.
    pub started_ago: Option<Span>,
    /// It holds GPUs that have stayed idle after a warning.
    pub has_idle_gpus: bool,
    /// It is a pod of a kubelet.
    pub is_pod: bool,
    /// It is suspended instead of ended, if the claimant fits beside its memory.
    pub suspends: bool,
    /// It is suspended now, and its resources are what it keeps.
    pub is_suspended: bool,
}

/// Tasks of one framework that end together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Group<'a> {
    /// A group that the framework has named. It needs all its members.
    Named(&'a RolePath, &'a str),
    /// The tasks of a claim, and how many it needs.
    Gang(&'a ClaimId, u32),
}

/// A node whose grants exceed its total.
#[derive(Clone, Debug)]
pub struct Overcommit {
    /// The node.
    pub agent: AgentId,
    /// What it must free.
    pub excess: Charge,
    /// The time that its victims get.
    pub grace: Span,
    /// Tasks that started at about the same time as a pod. They go even if they are owned.
    pub lost_race: BTreeSet<RunKey>,
}

/// What a waiting claim may do.
#[derive(Clone, Debug, Default)]
pub struct Rights {
    /// It may preempt the holders of idle GPUs.
    pub takes_idle_gpus: bool,
    /// Its tasks may not start on these agents.
    pub closed: BTreeSet<AgentId>,
    /// The most slots that its tickets may have under the caps.
    pub max_slots: u32,
    /// How long it has waited.
    pub waited: Span,
}

/// The reason for which a ticket ends tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// The victims leave their GPUs idle.
    IdleGpus,
    /// An owner ends borrowed tasks.
    Guarantee,
    /// A higher band ends lower ones.
    Band,
    /// A role below its target ends borrowed tasks of roles above theirs.
    FairShare,
    /// A set of a super-gang keeps idle room while the other sets preempt.
    IdleRoom,
    /// The victims exceed a role's limit or their node's total, or an operator has ordered their end.
    Limit,
}

/// How far a ticket has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Progress {
    /// Its victims may still change.
    #[default]
    Planned,
    /// A framework has chosen the victims, and that choice stands.
    Answered,
    /// Victims have ended or been signalled, so giving it up would waste them.
    Committed,
}

/// A preemption: one that is open, or one that should be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// The open ticket that it is or continues.
    pub id: Option<TicketId>,
    /// Its rule.
    pub rule: Rule,
    /// The claim that it serves.
    pub claim: Option<(FrameworkId, ClaimId)>,
    /// The claim's role, or the one above its limit.
    pub role: Option<RolePath>,
    /// What each task of the claim will take.
    pub slots: Vec<(AgentId, Resources)>,
    /// How many of the slots are offered already.
    pub offered: u32,
    /// The live tasks that it counts on ending.
    pub victims: Vec<RunKey>,
    /// Some borrowed victim partly fitted its role's guarantee.
    pub takes_partly_owned: bool,
    /// Kinds in which the victims must leave, even if enough room is free.
    pub frees_quota: Vec<Kind>,
    /// When the victims are signalled.
    pub deadline: Timestamp,
    /// How far it has come.
    pub progress: Progress,
}

impl Ticket {
    /// A new ticket without a claim or victims.
    #[must_use]
    pub fn new(rule: Rule, deadline: Timestamp) -> Self {
        Self {
            id: None,
            rule,
            claim: None,
            role: None,
            slots: Vec::new(),
            offered: 0,
            victims: Vec::new(),
            takes_partly_owned: false,
            frees_quota: Vec::new(),
            deadline,
            progress: Progress::Planned,
        }
    }

    /// Whether it serves a claim, and its choice of victims stands.
    pub(super) fn is_settled(&self) -> bool {
        self.claim.is_some() && self.progress > Progress::Planned
    }
}

/// What should exist.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Schedule {
    /// The offers and waiting reasons.
    pub round: Round,
    /// The marks that change, each with the role that now covers the task.
    pub marks: Vec<(RunKey, Option<RolePath>)>,
    /// What each role with a guarantee or nodes covers, apart from the tasks on its nodes.
    pub covered: BTreeMap<RolePath, Charge>,
    /// All tickets for claims, and the new ones without a claim. `None` if the work was not read.
    pub tickets: Option<Vec<Ticket>>,
    /// The open tickets that give all their room to other claims.
    pub displaced: Vec<TicketId>,
    /// The agents on which offers were withheld for a ticket.
    pub withheld: Vec<AgentId>,
    /// No waiting claim has a guarantee or a higher band to invoke, so only a change could give it one.
    pub is_quiet: bool,
}

impl Schedule {
    pub(super) fn offers_only(round: Round) -> Self {
        Self {
            round,
            ..Self::default()
        }
    }
}
