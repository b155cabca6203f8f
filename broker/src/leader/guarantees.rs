//! How much of its guarantee each role uses, without a snapshot of the whole cluster.

use std::collections::BTreeMap;

use mete_allocator::Targets;
use mete_allocator::quota::ownership::{leading_kinds, owned, owned_tasks};
use mete_model::RolePath;
use mete_model::quota::{Charge, Kind};
use mete_state::{AgentCondition, Run, State};

/// A role and its ancestors.
pub(super) fn path_of(role: &RolePath) -> impl Iterator<Item = RolePath> {
    role.with_ancestors()
        .filter_map(|it| RolePath::new(it).ok())
}

#[derive(Clone, Debug)]
pub(crate) struct Guarantees<'a> {
    state: &'a State,
    targets: &'a Targets,

    /// By role: its guarantee and what counts against it. Filled on first use.
    roles: BTreeMap<RolePath, (Charge, Charge)>,
}

impl<'a> Guarantees<'a> {
    /// Leaves out victims, and runs on owned or unreachable nodes. `scans_runs` also leaves out those
    /// that are being killed or reach their time limit before any ticket is due, which takes a pass over
    /// all runs.
    pub(crate) fn of(state: &'a State, targets: &'a Targets, scans_runs: bool) -> Self {
        let mut guarantees = Self {
            state,
            targets,
            roles: BTreeMap::new(),
        };
        let deadline = state
            .open_tickets()
            .filter(|it| it.claimant.is_some())
            .map(|it| it.deadline)
            .min();
        for agent in state.agents().filter(|_| !targets.guaranteed.is_empty()) {
            let is_lost = agent.condition != AgentCondition::Ready;
            let has_tickets = state.tickets_on(agent.id).next().is_some();
            if !(scans_runs || is_lost || has_tickets || state.node_owner(agent.id).is_some()) {
                continue;
            }
            let is_left_out = |run: &&Run| {
                is_lost
                    || run.kill.is_some()
                    || run
                        .started
                        .zip(run.spec.time_limit)
                        .is_some_and(|(at, limit)| scans_runs && Some(at.after(limit)) <= deadline)
                    || state.host_of(run).is_some()
                    || has_tickets && state.ticket_of_run(run.framework, &run.id).is_some()
            };
            for run in state.runs_on(agent.id).filter(is_left_out) {
                guarantees.change(&run.role, &Charge::of(&run.resources), Charge::subtract);
            }
        }
        guarantees
    }

    fn role(&mut self, path: RolePath) -> &mut (Charge, Charge) {
        self.roles.entry(path).or_insert_with_key(|path| {
            let guarantee = self
                .targets
                .roles
                .get(path)
                .map(|it| it.effective_guarantee());
            (guarantee.unwrap_or_default(), self.state.used_by_role(path))
        })
    }

    /// Changes the usage of a role and its ancestors.
    pub(super) fn change(
        &mut self,
        role: &RolePath,
        amounts: &Charge,
        apply: fn(&mut Charge, &Charge),
    ) {
        path_of(role).for_each(|path| apply(&mut self.role(path).1, amounts));
    }

    /// Whether the nodes of a role or an ancestor would hold a task without their borrowers, by amounts.
    pub(super) fn has_node_room(&self, role: &RolePath, task: &Charge) -> bool {
        path_of(role)
            .filter_map(|path| self.targets.roles.get(&path))
            .any(|it| {
                !it.node_room.is_zero()
                    && task.iter().all(|(kind, need)| {
                        matches!(kind, Kind::Counted(_)) || need <= it.node_room.get(kind)
                    })
            })
    }

    /// Whether the amounts of a role or an ancestor may cover one more such task.
    pub(super) fn has_room(&mut self, role: &RolePath, task: &Charge) -> bool {
        path_of(role).any(|path| {
            let (guarantee, used) = self.role(path);
            owned_tasks(guarantee, task, &|kind| used.get(kind)) > 0
        })
    }

    /// Whether a role or an ancestor owns a task that is part of its usage.
    pub(super) fn covers(&mut self, role: &RolePath, task: &Charge) -> bool {
        path_of(role).any(|path| self.owns(path, task))
    }

    /// Stops counting a run if its role and all ancestors keep what they own without it. Returns whether
    /// they do. Ask once for each run.
    pub(crate) fn take_borrowed(&mut self, run: &Run) -> bool {
        self.take_borrowed_for(run, None)
    }

    /// Stops counting a run that is about to end, unless `scans_runs` has left it out. Ask once for each run.
    pub(crate) fn take(&mut self, run: &Run) {
        let state = self.state;
        if run.kill.is_none()
            && (state.agent(run.agent)).is_some_and(|it| it.condition == AgentCondition::Ready)
            && state.ticket_of_run(run.framework, &run.id).is_none()
            && state.host_of(run).is_none()
        {
            self.change(&run.role, &Charge::of(&run.resources), Charge::subtract);
        }
    }

    /// Counts a new task of a role, if the guarantee of the role or of an ancestor without victims covers it.
    pub(crate) fn add_owned(&mut self, role: &RolePath, task: &Charge, victims: &[&Run]) -> bool {
        let is_outside = |path: &RolePath| !victims.iter().any(|it| it.role.is_within(path));
        let is_owned = path_of(role).filter(is_outside).any(|path| {
            let (guarantee, used) = self.role(path);
            owned_tasks(guarantee, task, &|kind| used.get(kind)) > 0
        });
        self.change(role, task, Charge::add);
        is_owned
    }

    /// Like [`Self::take_borrowed`], but the ancestors that it shares with `claimant` lose nothing.
    pub(crate) fn take_borrowed_for(&mut self, run: &Run, claimant: Option<&RolePath>) -> bool {
        if self.state.ticket_of_run(run.framework, &run.id).is_some() {
            return true;
        }
        if let Some(owner) = self.state.host_of(run) {
            return !run.role.is_within(owner);
        }
        let task = Charge::of(&run.resources);
        let is_shared = |path: &RolePath| claimant.is_some_and(|it| it.is_within(path));
        let is_borrowed = path_of(&run.role).filter(|it| !is_shared(it)).all(|path| {
            let (guarantee, used) = &*self.role(path);
            let without = |kind: &Kind| used.get(kind).saturating_sub(task.get(kind));
            leading_kinds(guarantee, &task).into_iter().all(|lead| {
                owned(guarantee, lead, &|kind| used.get(kind)) == owned(guarantee, lead, &without)
            })
        });
        if is_borrowed {
            self.change(&run.role, &task, Charge::subtract);
        }
        is_borrowed
    }

    /// Whether the role's own guarantee owns a task that is part of its usage.
    pub(super) fn owns(&mut self, role: RolePath, task: &Charge) -> bool {
        let (guarantee, used) = &*self.role(role);
        let without = |kind: &Kind| used.get(kind).saturating_sub(task.get(kind));
        leading_kinds(guarantee, task).into_iter().any(|lead| {
            let all = owned(guarantee, lead, &|kind| used.get(kind));
            all.saturating_sub(owned(guarantee, lead, &without)) >= task.get(lead)
        })
    }
}
