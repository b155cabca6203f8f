//! Applies the oracle's checks to every state of one cluster.

use std::collections::BTreeSet;

use mete_broker::leader::LeaderTerm;
use mete_model::quota::TicketId;
use mete_model::{FrameworkId, RunId, Span};
use mete_state::{State, Ticket};

use super::model::{Event, Job, Layout, World, all_kinds};
use super::notice::fault;
use super::observe::{Notice, Observation, Task, Usage, killed_by, marks, notice, owned_victim};
use super::promise::{Witness, witness};
use crate::quota::SeedResult;
use mete_simulator::Violation;
use mete_simulator::scenario::Cluster;

/// Allowed on top of the grace: a second for tasks to stop, and three rounds.
const SLACK: Span = Span::seconds(4);

/// More tickets than this with constant demand, and preemption never stops.
const MAX_TICKETS: usize = 50;

#[derive(Debug)]
pub(super) struct Watch<'a> {
    world: &'a World,
    result: SeedResult,
    with_trace: bool,
    revision: u64,
    observed: Observation,
    last_ticket: TicketId,
    signalled: BTreeSet<(FrameworkId, RunId)>,
    /// By job: since when it is owed a start, and one way to give it.
    owed: Vec<Option<(Span, Witness)>>,
    /// By job: the last change that its own tickets did not cause.
    disturbed: Vec<Span>,
    /// By job: how often its slots have given way since demand last changed.
    displacements: Vec<usize>,
    /// A node is cut off, or the master has yet to hear from it again.
    is_degraded: bool,
    has_lost_node: bool,
    /// The only check that reports, in a test of that check.
    pub(super) only: Option<&'static str>,
    /// Whether a ticket was opened since tasks began to stop, and so may count on their end.
    counts_on_stopping: bool,
    last_change: Span,
    /// Tickets since demand last changed.
    tickets: usize,
}

impl<'a> Watch<'a> {
    pub(super) fn new(world: &'a World, with_trace: bool) -> Self {
        let mut watch = Self {
            world,
            result: SeedResult::default(),
            with_trace,
            revision: 0,
            observed: Observation::default(),
            last_ticket: TicketId(0),
            signalled: BTreeSet::new(),
            owed: vec![None; world.jobs.len()],
            disturbed: vec![Span::ZERO; world.jobs.len()],
            displacements: vec![0; world.jobs.len()],
            is_degraded: false,
            has_lost_node: false,
            only: None,
            counts_on_stopping: false,
            last_change: Span::ZERO,
            tickets: 0,
        };
        watch.log(|| format!("{:?}, {:?}", world.nodes, world.reclaim));
        for (number, role) in world.roles.iter().enumerate() {
            watch.log(|| format!("{number} {role:?}"));
        }
        watch
    }

    pub(super) fn finish(self) -> SeedResult {
        self.result
    }

    pub(super) fn violated(&mut self, checker: &'static str, detail: String) {
        if self.only.is_none_or(|it| it == checker) {
            self.result.violations.push(Violation { checker, detail });
        }
    }

    fn log(&mut self, line: impl FnOnce() -> String) {
        if self.with_trace {
            self.result.trace.push(line());
        }
    }

    pub(super) fn record(&mut self, at: Span, event: &Event) {
        let jobs = &self.world.jobs;
        self.log(|| match event {
            Event::Submit(job) => format!("{at} {event:?} {:?}", jobs[*job]),
            Event::FinishOne(_) | Event::Cancel(_) | Event::Lose(_) | Event::Return(_) => {
                format!("{at} {event:?}")
            }
        });
        // Capacity that a job frees itself can spare its victims, and then its grace starts again.
        if let Event::FinishOne(job) = event {
            self.owed[*job] = self.owed[*job].take().map(|(_, witness)| (at, witness));
        }
        if let Event::Lose(_) | Event::Return(_) = event {
            (self.has_lost_node, self.is_degraded) = (matches!(event, Event::Lose(_)), true);
            self.owed.fill(None);
        }
        self.displacements.fill(0);
        self.tickets = 0;
        self.disturbed.fill(at);
        self.last_change = at;
    }

    /// Until when the cluster must be watched at least; `None` after a violation.
    pub(super) fn settles_at(&self) -> Option<Span> {
        let is_busy = !self.observed.notices.is_empty() || self.owed.iter().any(Option::is_some);
        let quiet = if is_busy {
            Span::minutes(1)
        } else {
            self.world.quiet
        };
        let until = Span(self.last_change.0 + quiet.0);
        self.result.violations.is_empty().then_some(until)
    }

    pub(super) fn check(&mut self, cluster: &mut Cluster) {
        if !self.result.violations.is_empty() {
            return;
        }
        let at = cluster.now();
        for refused in cluster.take_refused() {
            self.violated("refused", refused.detail);
        }
        let master = cluster.master();
        master.read_state(|state| {
            if let Some(leader) = master.leader()
                && (state.revision() != self.revision
                    || marks(self.world, state, leader) != self.observed.marks)
            {
                self.revision = state.revision();
                self.check_signals(state, leader);
                self.changed(state, Observation::of(self.world, state, leader), at);
            }
        });
        let world = self.world;
        let late =
            self.owed
                .iter()
                .zip(&world.jobs)
                .enumerate()
                .find_map(|(number, (owed, job))| {
                    let (since, Witness { tasks, victims, .. }) = owed.as_ref()?;
                    let allowed = world.roles[job.role].grace.0 + SLACK.0;
                    let checker = if victims.is_empty() {
                        "idle"
                    } else {
                        "promise"
                    };
                    let detail = || {
                        format!(
                            "at {at}, job {number} has been entitled to {tasks:?} since {since}; \
                             possible victims: {victims:?}"
                        )
                    };
                    (at.0 > since.0 + allowed).then(|| (checker, detail()))
                });
        if let Some((checker, detail)) = late {
            self.violated(checker, detail);
        }
    }

    fn changed(&mut self, state: &State, observed: Observation, at: Span) {
        let world = self.world;
        let tickets = || state.closed_tickets().chain(state.open_tickets());
        let mut new: Vec<&Ticket> = tickets().filter(|it| it.id > self.last_ticket).collect();
        new.sort_by_key(|it| it.id);
        let (mut booked, seen) = (Vec::new(), self.last_ticket);
        for notice in new.iter().filter_map(|ticket| notice(state, ticket)) {
            booked.extend_from_slice(&notice.slots);
            // A ticket that has been served already no longer shows its slots.
            let served = observed
                .running()
                .into_iter()
                .filter(|it| it.job == notice.job);
            booked.extend(served.filter(|_| notice.slots.is_empty()));
            self.last_ticket = self.last_ticket.max(notice.id);
            self.result.tickets += 1;
            self.tickets += 1;
            if self.tickets > MAX_TICKETS {
                self.violated("rest", "preemption does not stop".to_owned());
            }
            self.log(|| format!("{at}   {notice:?}"));
            self.counts_on_stopping = true;
            let own = state
                .ticket(notice.id)
                .into_iter()
                .flat_map(Ticket::victims)
                .collect::<Vec<_>>();
            // A ticket that has closed since the last observation may have been open beside this one.
            let sharers = tickets().filter(|it| {
                let was_open = self.observed.notices.iter().any(|old| old.id == it.id);
                it.victims().any(|victim| {
                    own.contains(&victim)
                        || was_open && own.iter().any(|own| own.1.run == victim.1.run)
                })
            });
            let peers: Vec<Notice> = sharers
                .chain(new.iter().copied())
                .filter_map(|it| super::observe::notice(state, it))
                .collect();
            if let Some((check, fault)) = fault(world, &notice, &peers, [&self.observed, &observed])
            {
                self.violated(check, format!("{fault}: {notice:?}"));
            }
        }
        for ticket in state.closed_tickets().filter(|it| !it.reason.is_empty()) {
            if ticket.id > seen || self.observed.notices.iter().any(|it| it.id == ticket.id) {
                self.log(|| format!("{at}   {} ends: {}", ticket.id, ticket.reason));
            }
        }
        self.result.reclaimed = tickets().map(Ticket::reclaimed).sum();
        self.counts_on_stopping &= !observed.stopping.is_empty();
        if observed == self.observed {
            return;
        }
        self.log(|| {
            let open: Vec<_> = observed
                .notices
                .iter()
                .map(|it| (it.id.0, it.slots.len()))
                .collect();
            let tasks: Vec<_> = observed
                .marks
                .iter()
                .map(|(it, owner)| (it.job, it.node, owner.map_or(-1, usize::cast_signed)))
                .collect();
            format!(
                "{at}   running {tasks:?}, waiting {:?}, tickets {open:?}",
                observed.waiting
            )
        });
        self.last_change = at;
        self.check_marks(&observed);
        self.check_bounds(&observed);
        // Return is judged by the properties while nodes fail.
        self.is_degraded = self.has_lost_node || state.agents().any(|it| !it.takes_new_work());
        for job in 0..if self.is_degraded {
            0
        } else {
            world.jobs.len()
        } {
            self.update_debt(job, &observed, &booked, at);
        }
        self.observed = observed;
    }

    /// A task can get its mark after the notice, so Safety is judged again at the signal. Later, its
    /// ticket may pass to a job that could not have ended it.
    fn check_signals(&mut self, state: &State, leader: &LeaderTerm) {
        for run in state.all_runs().filter(|it| killed_by(it).is_some()) {
            let named_by = state.ticket_of_run(run.framework, &run.id).map(|it| it.id);
            if self.signalled.insert((run.framework, run.id.clone()))
                && named_by == killed_by(run)
                && let Some(task) = owned_victim(self.world, state, leader, run)
            {
                self.violated("owned", format!("{task:?} is killed although it is owned"));
            }
        }
    }

    /// A task that its own role covers stays owned, unless work below that role or in a higher band needs the mark.
    fn check_marks(&mut self, observed: &Observation) {
        let world = self.world;
        let lost = self.observed.marks.iter().find(|(task, cover)| {
            let job = &world.jobs[task.job];
            let marks = |it: &Observation, is_counted: &dyn Fn(Option<usize>) -> bool| {
                it.marks
                    .iter()
                    .filter(|it| it.0 == *task && is_counted(it.1))
                    .count()
            };
            let ended = marks(&self.observed, &|_| true).saturating_sub(marks(observed, &|_| true));
            let [had, has] = [&self.observed, observed].map(|it| marks(it, &|it| it == *cover));
            let may_take_mark = |other: &Job| {
                world.is_under(other.role, job.role)
                    && (other.role != job.role || other.band > job.band)
            };
            *cover == Some(job.role)
                && has + ended < had
                && job.min == 1
                && !observed.killed_unreachable.contains(task)
                && observed.waiting[task.job] == self.observed.waiting[task.job]
                && !observed
                    .marks
                    .iter()
                    .any(|it| may_take_mark(&world.jobs[it.0.job]))
        });
        if let Some((task, _)) = lost {
            self.violated("mark", format!("{task:?} is no longer owned"));
        }
    }

    /// Limits hold, and reserves stay idle: in the cluster and under each limit.
    fn check_bounds(&mut self, observed: &Observation) {
        let (world, usage) = (self.world, Usage::of(self.world, &observed.running()));
        let ending = observed.stopping.iter().filter(|_| self.counts_on_stopping);
        let remaining = usage.with(world, [], ending);
        let is_tolerated = world.jobs.iter().any(|job| job.tolerates);
        let nodes = world
            .nodes
            .iter()
            .filter(|node| is_tolerated || !node.tainted);
        for kind in all_kinds() {
            let capacity = nodes.clone().map(|node| node.capacity[kind]).sum();
            if remaining.committed(world, None, kind) > capacity {
                self.violated(
                    "reserve",
                    format!("reserved capacity of resource kind {kind} is lent to another role"),
                );
            }
            for (number, role) in world.roles.iter().enumerate() {
                if role.limit[kind]
                    .is_some_and(|it| usage.committed(world, Some(number), kind) > it)
                {
                    self.violated(
                        "limit",
                        format!(
                            "role {} exceeds its limit for resource kind {kind}",
                            role.path
                        ),
                    );
                }
            }
        }
    }

    /// Whether a job's slot on some node has gone to a higher band of its own role, or to a higher band or
    /// an owner to whom the task would be borrowed. Stability comes before return: the task would have
    /// been preempted at once, and then waited for another grace.
    /// `booked` has the slots of the new tickets, which may have closed already.
    fn has_given_way(&self, job: usize, observed: &Observation, booked: &[Task]) -> bool {
        let held = |observed: &Observation, job: usize, node: usize| {
            let slots = observed.notices.iter().flat_map(|it| &it.slots);
            slots
                .chain(&observed.running())
                .filter(|it| **it == Task { job, node })
                .count()
        };
        let change = |job, node| held(observed, job, node).cmp(&held(&self.observed, job, node));
        let jobs = &self.world.jobs;
        let outranks = |it: &usize| {
            let (world, own, other) = (self.world, &jobs[job], &jobs[*it]);
            let mut protectors = world.branch(own.role, other.role);
            let mut owners = world.branch(other.role, own.role);
            (other.band > own.band || owners.any(|role| world.lead(role, other).is_some()))
                && protectors.all(|role| world.lead(role, own).is_none())
        };
        // It may have got the slot back since, by a new ticket.
        let is_renewed = |slot: &Task| {
            let mut old = self
                .observed
                .notices
                .iter()
                .filter(|it| it.slots.contains(slot));
            booked.contains(slot)
                && old.any(|old| observed.notices.iter().all(|it| it.id != old.id))
        };
        // Under a shared limit, the other job may have taken the slot's quota to another node.
        let shares_limit = |other: usize| {
            let mut path = self.world.path(jobs[job].role);
            path.any(|role| {
                self.world.is_under(jobs[other].role, role)
                    && self.world.roles[role].limit != [None; 3]
            })
        };
        let mut slots = self.observed.notices.iter().flat_map(|it| &it.slots);
        slots.any(|slot| {
            slot.job == job
                && (change(job, slot.node).is_lt() || is_renewed(slot))
                && (0..jobs.len()).filter(outranks).any(|it| {
                    let nodes = 0..self.world.nodes.len();
                    let mut nodes = nodes.filter(|node| *node == slot.node || shares_limit(it));
                    nodes.any(|node| {
                        change(it, node).is_gt() || booked.contains(&Task { job: it, node })
                    })
                })
        })
    }

    /// A job is owed a start for as long as there is a witness. A start of its own does not restart
    /// that clock, unless something else has happened meanwhile that may have brought it more, or
    /// the start itself can: with a gang or a layout.
    fn update_debt(&mut self, job: usize, observed: &Observation, booked: &[Task], at: Span) {
        let tasks = |observed: &Observation, own: bool| {
            let staying = observed
                .staying
                .iter()
                .filter(move |task| (task.job == job) == own);
            staying.copied().collect::<Vec<Task>>()
        };
        let others = |observed: &Observation| {
            let notices = observed.notices.iter().filter(|notice| notice.job != job);
            (
                notices.cloned().collect::<Vec<_>>(),
                observed.stopping.clone(),
            )
        };
        let count = |tasks: &[Task], task: &Task| tasks.iter().filter(|it| *it == task).count();
        let (before, now) = (tasks(&self.observed, false), tasks(observed, false));
        if now.iter().any(|it| count(&now, it) > count(&before, it))
            || others(observed) != others(&self.observed)
        {
            self.disturbed[job] = at;
        }
        let witness = witness(self.world, observed, job);
        let mut since = self.owed[job].as_ref().map_or(at, |(since, _)| *since);
        if tasks(observed, true) != tasks(&self.observed, true) {
            let own = &self.world.jobs[job];
            let is_plain = own.min == 1 && own.layout == Layout::Anywhere;
            since = since.max(if is_plain { self.disturbed[job] } else { at });
        }
        // A gang that loses its running tasks needs a new ticket.
        let members =
            |observed: &Observation| observed.running().iter().filter(|it| it.job == job).count();
        if self.world.jobs[job].min > 1 && members(observed) < members(&self.observed) {
            since = at;
        }
        // With less capacity the reserves can take further victims, and those are owed their grace too.
        let [had, has] = [&self.observed, observed].map(|it| it.capacity(self.world));
        let is_reserved = |kind: usize| self.world.roles.iter().any(|it| it.reserve[kind] > 0);
        // Each other job displaces it at most once, which bounds the whole wait.
        let has_given_way = self.has_given_way(job, observed, booked);
        self.displacements[job] += usize::from(has_given_way);
        if has_given_way && self.displacements[job] < self.world.jobs.len()
            || all_kinds().any(|kind| has[kind] < had[kind] && is_reserved(kind))
        {
            since = at;
        }
        self.owed[job] = witness.map(|witness| (since, witness));
    }
}
