//! The record of a run, as its users saw it.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use mete_model::device::WHOLE;
use mete_model::quota::{Cause, Charge, TicketId};
use mete_model::{AgentId, ClaimId, Code, Resources, RolePath, RunId, Span, Timestamp};

use super::site::Site;
use mete_simulator::scenario::Work;

/// The time that the master may take to react: three rounds.
pub(super) const SLACK: Span = Span::seconds(3);

/// A claim as it was last declared.
#[derive(Debug)]
pub(super) struct Job {
    pub(super) work: Work,
    pub(super) submitted: Span,
}

impl Job {
    pub(super) fn id(&self) -> &ClaimId {
        &self.work.claim.id
    }

    pub(super) fn role(&self) -> &RolePath {
        &self.work.claim.role
    }

    pub(super) fn cost(&self) -> mete_model::PreemptionCost {
        self.work.cost.clone().unwrap_or_default()
    }

    /// How long a task runs; `None` if it never ends by itself.
    pub(super) fn runtime(&self) -> Option<Span> {
        let runs = Some(self.work.runs).filter(|runs| *runs > Span::ZERO);
        runs.into_iter().chain(self.work.time_limit).min()
    }
}

/// A task that runs or could run. It is equal only to itself.
#[derive(Debug)]
pub(super) struct Task {
    /// Its run and start time, unless it is hypothetical.
    pub(super) run: Option<(RunId, Span)>,
    pub(super) job: Rc<Job>,
    pub(super) node: AgentId,
    pub(super) resources: Resources,
    pub(super) charge: Charge,
}

pub(super) type Tasks = Vec<Rc<Task>>;

/// The role that covers each owned task.
pub(super) type Marks = BTreeMap<RunId, RolePath>;

impl PartialEq for Task {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Task {
    pub(super) fn new(job: &Rc<Job>, node: AgentId, resources: Resources) -> Self {
        Self {
            run: None,
            job: Rc::clone(job),
            node,
            charge: Charge::of(&resources),
            resources,
        }
    }

    pub(super) fn has_fraction(&self) -> bool {
        self.resources.devices.iter().any(|it| it.milli < WHOLE)
    }
}

/// The resources of some tasks together.
pub(super) fn total(tasks: &[Rc<Task>]) -> Charge {
    let mut total = Charge::default();
    tasks.iter().for_each(|task| total.add(&task.charge));
    total
}

/// Lists tasks for a finding, such as `[2 of train on n1]`.
pub(super) fn describe(site: &Site, tasks: &[Rc<Task>]) -> String {
    let mut counts: BTreeMap<_, usize> = BTreeMap::new();
    for task in tasks {
        let node = site.nodes.get(&task.node).map_or("?", |node| &node.name);
        *counts.entry((task.job.id(), node)).or_default() += 1;
    }
    let parts = counts
        .iter()
        .map(|((job, node), count)| format!("{count} of {job} on {node}"));
    format!("[{}]", parts.collect::<Vec<_>>().join(", "))
}

/// An open ticket for a claim.
#[derive(Clone, Debug)]
pub(super) struct Ticket {
    pub(super) id: TicketId,
    pub(super) cause: Cause,
    pub(super) job: Rc<Job>,
    pub(super) deadline: Timestamp,
    /// The tasks that it makes room for.
    pub(super) slots: Tasks,
    /// The victims that have not been signalled.
    pub(super) victims: Tasks,
    /// It has already ended or signalled a victim.
    pub(super) has_begun: bool,
}

impl Ticket {
    pub(super) fn is_for_guarantee(&self) -> bool {
        matches!(self.cause, Cause::R1 | Cause::R1L)
    }
}

#[derive(Clone, Debug)]
pub(super) struct Waiting {
    pub(super) job: Rc<Job>,
    pub(super) tasks: usize,
    pub(super) reason: Code,
}

/// The cluster from one change until the next.
#[derive(Clone, Debug, Default)]
pub(super) struct Frame {
    pub(super) at: Span,
    /// Grows with each step of the scenario, each change of the site and each natural end of a task.
    pub(super) epoch: usize,
    pub(super) site: Rc<Site>,
    pub(super) running: Tasks,
    pub(super) stopping: Tasks,
    /// What the suspended tasks have lent. No new borrower gets it. What they keep is in `running`.
    pub(super) lent: Tasks,
    pub(super) marks: Marks,
    /// In queue order.
    pub(super) waiting: Vec<Waiting>,
    pub(super) tickets: Vec<Ticket>,
    /// The victims of the tickets without a claim.
    pub(super) evicted: Tasks,
    /// Some ticket is open, perhaps one without a claim.
    pub(super) is_preempting: bool,
    /// The tasks of the previous frame that a ticket has signalled since.
    pub(super) preempted: Vec<(Rc<Task>, mete_state::Reclaimed)>,
}

impl Frame {
    pub(super) fn waits(&self, job: &Job) -> bool {
        self.waiting.iter().any(|it| it.job.id() == job.id())
    }

    /// A ticket without the victims that an older one had already chosen, or that end for no claim.
    pub(super) fn own_part(&self, ticket: &Ticket) -> Ticket {
        let older = || self.tickets.iter().filter(|it| it.id < ticket.id);
        let mut own = ticket.clone();
        own.victims.retain(|victim| {
            !self.evicted.contains(victim) && !older().any(|it| it.victims.contains(victim))
        });
        own
    }

    pub(super) fn ticket(&self, id: TicketId) -> Option<&Ticket> {
        self.tickets.iter().find(|ticket| ticket.id == id)
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct History {
    /// Never empty. The last one is at the scenario's end.
    pub(super) frames: Vec<Frame>,
    pub(super) jobs: BTreeMap<ClaimId, Rc<Job>>,
    /// The victims that `quota plan` named, by the index of the first frame after the change.
    pub(super) plans: BTreeMap<usize, BTreeSet<RunId>>,
}

impl History {
    /// Each frame after the first, with its predecessor.
    pub(super) fn changes(&self) -> impl Iterator<Item = (&Frame, &Frame)> {
        self.frames.iter().zip(&self.frames[1..])
    }

    /// Each ticket, with the first frame that has it.
    pub(super) fn new_tickets(&self) -> impl Iterator<Item = (&Frame, &Ticket)> {
        self.changes().flat_map(|(before, frame)| {
            let new = frame
                .tickets
                .iter()
                .filter(|it| before.ticket(it.id).is_none());
            new.map(move |ticket| (frame, ticket))
        })
    }

    /// The frames from the one at `index` on, for `length`; `None` if the run ends sooner.
    pub(super) fn window(&self, index: usize, length: Span) -> Option<&[Frame]> {
        let frames = self.frames.get(index..)?;
        let end = frames.first()?.at.0 + length.0;
        let count = frames.partition_point(|frame| frame.at.0 <= end);
        (frames.last()?.at.0 >= end).then(|| &frames[..count])
    }

    /// How long the jobs in and below a role may wait for what it owns.
    pub(super) fn return_time(&self, site: &Site, role: &RolePath) -> Span {
        let own = self.jobs.values().filter(|job| job.role().is_within(role));
        let graces = own.filter_map(|job| Some(site.roles.get(job.role())?.quota.grace.0));
        let stops = self.jobs.values().map(|job| job.work.stops.0);
        Span(graces.max().unwrap_or(0) + stops.max().unwrap_or(0) + SLACK.0)
    }

    /// The longest run time of any task; `None` if some never end.
    pub(super) fn longest_runtime(&self) -> Option<Span> {
        let mut jobs = self.jobs.values();
        jobs.try_fold(Span::ZERO, |max, job| Some(max.max(job.runtime()?)))
    }
}
