//! What owned tasks must leave, so that other roles can use their GPUs.
//!
//! Nothing ends an owned task for another role. So a task that would hold the CPUs or memory beside free
//! GPUs, or a model that others were promised, gets no mark in that place.

use mete_model::quota::{Charge, Kind};

use super::cluster::{Cluster, Origin, Task, Tenure};
use super::ledger::ROOT;
use crate::gpu_room::{Room, gpus_in, most_owned};
use crate::quota::ownership::{is_gpu, parent_class};

impl<'a> Cluster<'a> {
    /// Whether other guarantees stay usable if `role` covers these tasks too.
    pub(super) fn leaves_headroom<'t>(
        &self,
        role: usize,
        tasks: impl Iterator<Item = &'t Task<'a>> + Clone,
    ) -> bool
    where
        'a: 't,
    {
        if !self.others_own_gpus(role) {
            return true;
        }
        let tasks = tasks.filter(|it| it.tenure == Tenure::Counted);
        let mut uncovered = Charge::default();
        (tasks.clone().filter(|it| it.cover == ROOT)).for_each(|it| uncovered.add(it.weight()));
        self.leaves_models(role, &uncovered)
            && tasks.clone().all(|task| {
                let on_node = tasks.clone().filter(|it| it.node == task.node);
                self.leaves_room(role, task.node, &Vec::from_iter(on_node))
            })
    }

    pub(super) fn others_own_gpus(&self, role: usize) -> bool {
        let own = &self.ledger.roles[role].guarantee;
        let mut all = self.ledger.guaranteed.iter();
        all.any(|(kind, it)| is_gpu(kind) && it > own.get(kind))
    }

    /// Whether an owner's slot is owned only as long as an owned victim holds GPUs beside it.
    pub(super) fn disowns_neighbor(&self, victim: &Task<'a>) -> bool {
        let mut slots = self.slots_on(victim.node).map(|it| &self.tasks[it]);
        victim.cover != ROOT
            && gpus_in(&victim.resources) > 0
            && slots.any(|slot| {
                slot.booking()
                    .is_some_and(|it| self.bookings[it].is_owner())
                    && !self.leaves_headroom(slot.cover, std::iter::once(slot))
            })
    }

    /// Whether the owned tasks of a node leave enough for each GPU that none of them holds.
    fn leaves_room(&self, role: usize, node: usize, new: &[&Task<'a>]) -> bool {
        let Some(total) = self.view.agent(self.nodes[node].agent).map(|it| &it.total) else {
            return true;
        };
        // The marks of the last plan count too, since roles are marked one after another.
        let is_owned = |task: &&Task<'a>| {
            let previous = task.running().and_then(|it| self.ledger.row(it.mark?));
            let cover = previous.filter(|_| self.is_marking).unwrap_or(task.cover);
            task.stays()
                && !self.ledger.is_above(cover, role)
                && new.iter().all(|it| !std::ptr::eq(*it, *task))
        };
        let others = self.nodes[node].tasks.iter().map(|it| &self.tasks[*it]);
        let is_slot = new.iter().any(|it| matches!(it.origin, Origin::Slot(_)));
        let (new, set) = (
            new.iter().map(|it| &*it.resources),
            self.view.placement().keep_per_gpu,
        );
        let is_settled = |task: &&Task<'a>| match task.origin {
            Origin::Running(_) => true,
            Origin::Offer | Origin::Placement(_) => false,
            Origin::Slot(booking) => self.bookings[booking].ticket.is_some(),
        };
        let holds = |counts_all: bool| {
            let others = others
                .clone()
                .filter(|it| is_owned(it) && (counts_all || is_settled(it)));
            let gpus = new.clone().map(gpus_in).sum();
            most_owned(total, set, others.map(|it| &*it.resources), gpus)
                .holds(Room::sum(new.clone()))
        };
        // A ticket outlasts this plan, so it cannot count on GPUs that the next one may give elsewhere.
        gpus_in(total) == 0 || holds(true) && (!is_slot || holds(false))
    }

    /// Whether enough of each GPU model is left for the guarantees that name it.
    fn leaves_models(&self, role: usize, more: &Charge) -> bool {
        let unused = |row: usize, model: &Kind| {
            let role = &self.ledger.roles[row];
            role.guarantee
                .get(model)
                .saturating_sub(role.covered.get(model))
        };
        let mut models = more.iter().filter(|(kind, _)| parent_class(kind).is_some());
        models.all(|(model, amount)| {
            let rows = 0..self.ledger.roles.len();
            let tops = rows.filter(|it| self.ledger.roles[*it].parent == Some(ROOT));
            let promised: u64 = tops.map(|it| unused(it, model)).sum();
            let own = unused(role, model);
            let taken = self.ledger.roles[ROOT].covered.get(model);
            let left = self.capacity.get(model).saturating_sub(taken);
            amount <= own
                || promised <= own
                || amount.saturating_add(promised.saturating_sub(own)) <= left
        })
    }
}
