//! A cluster's externally visible state (tasks, waiting jobs and tickets), and totals over it.

use mete_broker::leader::LeaderTerm;
use mete_model::Span;
use mete_model::quota::{Cause, TicketId};
use mete_state::{Agent, AgentCondition, Run, State, Ticket, VictimEnd};

use super::model::{Amounts, Job, World, all_kinds, index};

/// A task of a job on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Task {
    pub(super) job: usize,
    pub(super) node: usize,
}

/// A ticket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Notice {
    pub(super) id: TicketId,
    pub(super) cause: Cause,
    pub(super) job: usize,
    pub(super) grace: Span,
    /// The tasks that it still frees capacity for.
    pub(super) slots: Vec<Task>,
    /// The live victims.
    pub(super) victims: Vec<Task>,
    /// The victims that it has ended.
    pub(super) preempted: Vec<Task>,
    /// The running tasks that it no longer needs.
    pub(super) spared: Vec<Task>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Observation {
    /// Tasks that are neither victims nor being killed.
    pub(super) staying: Vec<Task>,
    /// Tasks that are being killed, and are in no ticket.
    pub(super) stopping: Vec<Task>,
    /// Tasks that are being killed on unreachable nodes. They are not assumed to run, and so use no guarantee.
    pub(super) killed_unreachable: Vec<Task>,
    pub(super) notices: Vec<Notice>,
    /// By job: how many tasks wait.
    pub(super) waiting: Vec<u32>,
    /// Every live task, with the role that covers it.
    pub(super) marks: Vec<(Task, Option<usize>)>,
}

fn task(state: &State, run: &Run) -> Option<Task> {
    Some(Task {
        job: index(run.claim.as_ref()?.as_str()),
        node: index(&state.agent(run.agent)?.node_name),
    })
}

/// The ticket for which a run is being killed.
pub(super) fn killed_by(run: &Run) -> Option<TicketId> {
    Some(run.kill.as_ref()?.reclaimed.as_ref()?.ticket)
}

pub(super) fn notice(state: &State, ticket: &Ticket) -> Option<Notice> {
    let job = index(ticket.claimant.as_ref()?.claim.as_str());
    let victims = |is_selected: fn(VictimEnd) -> bool| {
        let victims = ticket
            .victims()
            .map(|(_, it)| it)
            .filter(|it| is_selected(it.end));
        let runs = victims.filter_map(|it| {
            let live = state.run(it.framework, &it.run);
            live.or_else(|| state.past_run(it.framework, &it.run))
        });
        // One that was stopping before the ticket, or that another evicts, is only named in it.
        let evicts = |run: &Run| {
            state
                .ticket_of_run(run.framework, &run.id)
                .is_some_and(|it| it.id == ticket.id)
        };
        let own = runs.filter(|run| match run.kill {
            Some(_) => {
                killed_by(run) == Some(ticket.id) && (run.phase.is_terminal() || evicts(run))
            }
            None => evicts(run),
        });
        own.filter_map(|run| task(state, run)).collect()
    };
    let spared = ticket.victims().filter(|it| it.1.end == VictimEnd::Spared);
    let spared = spared.filter_map(|(_, it)| task(state, state.run(it.framework, &it.run)?));
    let mut slots = Vec::new();
    for placement in &ticket.places {
        let node = index(&state.agent(placement.agent)?.node_name);
        slots.extend(placement.slots.iter().map(|_| Task { job, node }));
    }
    Some(Notice {
        id: ticket.id,
        cause: ticket.cause,
        job,
        grace: ticket.deadline.since(ticket.opened),
        slots,
        victims: victims(|end| end == VictimEnd::Live),
        preempted: victims(VictimEnd::is_reclaimed),
        spared: spared.collect(),
    })
}

pub(super) fn marks(
    world: &World,
    state: &State,
    leader: &LeaderTerm,
) -> Vec<(Task, Option<usize>)> {
    let live = state.all_runs().filter(|run| !run.phase.is_terminal());
    let marks = live.filter_map(|run| {
        let owner = leader.mark(run.framework, &run.id).map(|it| it.as_str());
        Some((
            task(state, run)?,
            world.roles.iter().position(|it| Some(&*it.path) == owner),
        ))
    });
    marks.collect()
}

/// Only a higher band of its own role may end an owned task, or a role below that uses its own guarantee.
fn is_safe_from(world: &World, victim: &Job, claimant: &Job) -> bool {
    match victim.role == claimant.role {
        true => victim.band >= claimant.band,
        false => !world.is_under(claimant.role, victim.role),
    }
}

/// The task of a victim that is shown as owned, and is safe from each ticket that names it.
pub(super) fn owned_victim(
    world: &World,
    state: &State,
    leader: &LeaderTerm,
    run: &Run,
) -> Option<Task> {
    let victim = task(state, run)?;
    let naming = state.tickets_on(run.agent).filter(|ticket| {
        (ticket.live()).any(|(_, it)| (it.framework, &it.run) == (run.framework, &run.id))
    });
    let claims = naming.filter_map(|it| it.claimant.as_ref());
    let claimants = Vec::from_iter(claims.map(|it| &world.jobs[index(it.claim.as_str())]));
    let is_safe = |it: &&Job| is_safe_from(world, &world.jobs[victim.job], it);
    let is_owned = leader.mark(run.framework, &run.id) == Some(&run.role);
    (is_owned && !claimants.is_empty() && claimants.iter().all(is_safe)).then_some(victim)
}

impl Observation {
    pub(super) fn of(world: &World, state: &State, leader: &LeaderTerm) -> Self {
        let mut observed = Self {
            notices: state
                .open_tickets()
                .filter_map(|it| notice(state, it))
                .collect(),
            waiting: vec![0; world.jobs.len()],
            marks: marks(world, state, leader),
            ..Self::default()
        };
        for run in state.all_runs().filter(|run| !run.phase.is_terminal()) {
            let named_by = state.ticket_of_run(run.framework, &run.id).map(|it| it.id);
            match &run.kill {
                Some(_) if named_by.is_none() || named_by != killed_by(run) => {
                    observed.stopping.extend(task(state, run));
                }
                None if named_by.is_none() => observed.staying.extend(task(state, run)),
                Some(_) | None => {}
            }
            let is_ready = |it: &Agent| it.condition == AgentCondition::Ready;
            if run.kill.is_some() && !state.agent(run.agent).is_some_and(is_ready) {
                observed.killed_unreachable.extend(task(state, run));
            }
        }
        observed.staying.sort_unstable();
        for record in state.frameworks().flat_map(|it| state.claims(it.id)) {
            observed.waiting[index(record.claim.id.as_str())] = record.remaining();
        }
        observed
    }

    /// How many such tasks are borrowed from an owner that invokes the guarantee of `scope`.
    pub(super) fn borrowed(&self, world: &World, task: Task, scope: usize) -> usize {
        let is_shared = |cover: usize| cover != scope && world.is_under(scope, cover);
        let marks = self.marks.iter().filter(|it| it.0 == task);
        marks.filter(|it| it.1.is_none_or(is_shared)).count()
    }

    /// Whether a node is tainted, and no waiting job may use it.
    pub(super) fn is_shunned(&self, world: &World, node: usize) -> bool {
        let (node, mut jobs) = (&world.nodes[node], world.jobs.iter().zip(&self.waiting));
        let may_use = |job: &Job| job.tolerates && job.rack.is_none_or(|it| it == node.rack);
        node.tainted && !jobs.any(|(job, waiting)| may_use(job) && *waiting > 0)
    }

    /// Such a node is capacity only as far as tasks use it.
    pub(super) fn capacity(&self, world: &World) -> Amounts {
        let (mut capacity, usage) = ([0; 3], Usage::of(world, &self.running()));
        for (node, used) in usage.nodes.iter().enumerate() {
            let counts = if self.is_shunned(world, node) {
                used
            } else {
                &world.nodes[node].capacity
            };
            all_kinds().for_each(|kind| capacity[kind] += counts[kind]);
        }
        capacity
    }

    /// Every task that holds resources.
    pub(super) fn running(&self) -> Vec<Task> {
        let victims = self.notices.iter().flat_map(|notice| &notice.victims);
        self.staying
            .iter()
            .chain(&self.stopping)
            .chain(victims)
            .copied()
            .collect()
    }
}

/// The resource usage of a set of tasks.
#[derive(Clone, Debug)]
pub(super) struct Usage {
    /// By role, without its children.
    own: Vec<Amounts>,
    /// Charged to no role.
    unowned: Amounts,
    pub(super) nodes: Vec<Amounts>,
}

impl Usage {
    pub(super) fn of<'a>(world: &World, tasks: impl IntoIterator<Item = &'a Task>) -> Self {
        let empty = Self {
            own: vec![[0; 3]; world.roles.len()],
            unowned: [0; 3],
            nodes: vec![[0; 3]; world.nodes.len()],
        };
        empty.with(world, tasks, [])
    }

    /// A copy with some tasks added and others removed.
    pub(super) fn with<'a>(
        &self,
        world: &World,
        more: impl IntoIterator<Item = &'a Task>,
        less: impl IntoIterator<Item = &'a Task>,
    ) -> Self {
        let mut usage = self.clone();
        let more = more.into_iter().map(|task| (task, true));
        for (task, is_added) in more.chain(less.into_iter().map(|task| (task, false))) {
            let job = &world.jobs[task.job];
            for sums in [&mut usage.own[job.role], &mut usage.nodes[task.node]] {
                for kind in all_kinds() {
                    let amount = job.task[kind];
                    sums[kind] = if is_added {
                        sums[kind] + amount
                    } else {
                        sums[kind] - amount
                    };
                }
            }
        }
        usage
    }

    /// Charges a task to the lowest ancestor that it shares with `role`, so that it fills no reserve
    /// below that.
    pub(super) fn lift(&mut self, world: &World, task: Task, role: usize) {
        let job = &world.jobs[task.job];
        let shared = world
            .path(job.role)
            .find(|ancestor| world.is_under(role, *ancestor));
        for kind in all_kinds() {
            self.own[job.role][kind] -= job.task[kind];
            shared.map_or(&mut self.unowned, |it| &mut self.own[it])[kind] += job.task[kind];
        }
    }

    /// What a role's subtree uses, with the idle reserves of its descendants. `None` is the cluster.
    pub(super) fn committed(&self, world: &World, role: Option<usize>, kind: usize) -> u64 {
        let children = world.children(role).map(|child| {
            let reserve = world.roles[child].reserve[kind];
            self.committed(world, Some(child), kind).max(reserve)
        });
        children.sum::<u64>() + role.map_or(self.unowned[kind], |role| self.own[role][kind])
    }

    /// Whether a role uses more of a kind than it owns.
    pub(super) fn borrows(&self, world: &World, role: usize, kind: usize) -> bool {
        self.committed(world, Some(role), kind) > world.guarantee(role, kind)
    }

    /// Whether a node is short of a kind.
    pub(super) fn overfills(&self, world: &World, node: usize, kind: usize) -> bool {
        self.nodes[node][kind] > world.nodes[node].capacity[kind]
    }
}
