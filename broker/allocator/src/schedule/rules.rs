//! The rules for victims: which tasks a booking may end.
//!
//! No rule reaches a task that another role owns. [`Cluster::may_take`] judges a task by itself. For fair
//! share, [`Cluster::is_lawful`] then judges what its role is left with once all victims are gone.

use mete_model::Span;
use mete_model::quota::Charge;

use super::cluster::{Booking, Cluster, Fate, Origin, Request, Standing, Task, Tenure};
use super::input::{Progress, Rule, Running};
use super::ledger::ROOT;
use crate::gpu_room::gpus_in;
use crate::quota::ownership::{is_gpu, owned_tasks};

/// Fair share takes only tasks that lose less than this.
pub const FAIR_SHARE_LOSS: Span = Span::minutes(60);

impl<'a> Cluster<'a> {
    /// Whether a booking may end some tasks that end together.
    pub(super) fn may_take_all(&self, booking: usize, unit: &[usize]) -> bool {
        let has_idle_gpus =
            |it: &usize| self.tasks[*it].running().is_some_and(|it| it.has_idle_gpus);
        unit.iter().all(|it| self.may_take(booking, *it))
            && (self.bookings[booking].rule != Rule::IdleGpus || unit.iter().any(has_idle_gpus))
    }

    /// Whether the rule of a booking reaches a task.
    pub(super) fn may_take(&self, booking: usize, index: usize) -> bool {
        let (by, task) = (&self.bookings[booking], &self.tasks[index]);
        if !self.can_give_way(booking, task) {
            return false;
        }
        let (request, running) = (&by.request, task.running());
        let is_own = task.role == request.role;
        // An ancestor's guarantee gives no right against its other children. They could take the room
        // back by band or fair share, without end.
        let is_outside = !self.ledger.is_within(task.role, by.scope);
        let is_borrowed = is_outside && self.standing(task, by.scope) != Standing::Owned;
        match by.rule {
            // A suspended borrower goes after all owners, also those of its own role.
            Rule::Guarantee if task.is_held && task.cover == ROOT => true,
            Rule::Guarantee => is_borrowed,
            Rule::Band => {
                task.band < request.claim.terms.band
                    && (is_borrowed || is_own && !self.would_launder(request, task))
            }
            Rule::FairShare => {
                is_borrowed && running.is_some_and(|it| !self.is_spared_by_fair_share(by, task, it))
            }
            Rule::IdleGpus => {
                running.is_some_and(|it| it.has_idle_gpus || gpus_in(&it.resources) == 0)
            }
            Rule::IdleRoom | Rule::Limit => false,
        }
    }

    /// Whether any rule could end a task for a booking.
    fn can_give_way(&self, booking: usize, task: &Task<'_>) -> bool {
        match task.origin {
            Origin::Running(it) => {
                let is_owner = self.bookings[booking].is_owner();
                !(it.no_reclaim && (!is_owner || self.has_promise(task))
                    || it.is_fixed
                    || it.is_exempt
                    || it.is_lost)
            }
            Origin::Offer | Origin::Placement(_) => true,
            Origin::Slot(other) => {
                let on_node = self.nodes[task.node].tasks.iter();
                // Slots that start later do not fill a reserve in the meantime.
                let mut branch = self
                    .ledger
                    .branch(task.role, self.bookings[booking].request.role);
                let fills_reserve = self.bookings[other].progress == Progress::Committed
                    && branch.any(|it| self.ledger.roles[it].has_idle_reserve_for(&task.charge));
                // The slot may itself have displaced another, whose victims it has inherited.
                let displaced = on_node.clone().map(|it| &self.tasks[*it]);
                let displaced = displaced.filter(|it| it.fate == Fate::Dropped(Some(other)));
                let mut sources = displaced.filter_map(Task::booking).chain([other]);
                other != booking
                    && !fills_reserve
                    && sources.all(|from| {
                        on_node
                            .clone()
                            .all(|it| self.may_inherit(booking, from, *it))
                    })
            }
        }
    }

    /// The victims of a displaced slot pass to the booking that takes its room or its quota, so it
    /// must be allowed to end them. Any task that is no victim of `other` passes this test.
    pub(super) fn may_inherit(&self, booking: usize, other: usize, index: usize) -> bool {
        let victim = &self.tasks[index];
        victim.ends_for() != Some(other)
            || victim.running().is_some_and(|it| it.is_stopping)
            || self.may_take(booking, index)
    }

    /// Whether a `no_reclaim` task still has the guarantee on which it started. Where no role owns
    /// GPUs, a task with GPUs has started on the guarantee of its other kinds.
    fn has_promise(&self, task: &Task<'_>) -> bool {
        let has_gpus = |charge: &Charge| charge.iter().any(|(kind, _)| is_gpu(kind));
        task.cover != ROOT
            || has_gpus(&task.charge) && !self.ledger.roles.iter().any(|it| has_gpus(&it.guarantee))
    }

    /// Whether an owned task has got its room while a claim of its role waited, on a guarantee that
    /// the claim cannot use. A band would turn what an owner reclaims into borrowed work, again and again.
    fn would_launder(&self, request: &Request<'_>, task: &Task<'_>) -> bool {
        let guarantee = &self.ledger.roles[task.cover].guarantee;
        task.tenure == Tenure::Counted
            && task.cover != ROOT
            && task
                .running()
                .is_none_or(|it| it.age < request.rights.waited)
            && owned_tasks(guarantee, &request.charge, &|_| 0) < request.claim.terms.min.max(1)
    }

    fn is_spared_by_fair_share(&self, by: &Booking<'_>, task: &Task<'_>, it: &Running<'_>) -> bool {
        let (request, rank) = (&by.request, |role| self.view.usage_rank(role));
        let mut own_branch = self.ledger.branch(request.role, task.role);
        // What a higher band took, fair share does not take back.
        task.band > request.claim.terms.band
            || !own_branch.all(|role| self.ledger.roles[role].is_due(&request.charge, 1))
            // The reasons below keep a notice from being given, but withdraw none.
            || it.notice.is_none()
                && (it.unsaved >= FAIR_SHARE_LOSS
                    || it.is_settling
                    || it.started_ago.is_some_and(|ago| ago <= request.rights.waited)
                    || rank(it.role).is_some_and(|it| Some(it) < rank(&request.claim.role)))
    }

    /// Whether the roles of victims that have just been ended can do without them. `short` has the
    /// kinds that the booking lacked.
    pub(super) fn is_lawful(&self, booking: usize, victims: &[usize], short: &Charge) -> bool {
        let by = &self.bookings[booking];
        let mut tasks = victims.iter().map(|it| &self.tasks[*it]);
        by.rule != Rule::FairShare || tasks.all(|task| self.keeps_target(by, task, short))
    }

    /// Whether a victim's role and its ancestors use as much of their guarantees without it.
    pub(super) fn keeps_guarantee(&self, by: &Booking<'_>, task: &Task<'_>) -> bool {
        let mut branch = self.ledger.branch(task.role, by.request.role);
        task.tenure != Tenure::Counted
            || branch.all(|role| self.ledger.roles[role].keeps_guarantee(task.weight()))
    }

    /// Whether a victim's role still has its target, in a kind that the claimant lacks.
    fn keeps_target(&self, by: &Booking<'_>, task: &Task<'_>, short: &Charge) -> bool {
        let held = task.charge.iter().map(|(kind, _)| kind);
        held.filter(|kind| short.get(kind) > 0).any(|kind| {
            let rows = self.ledger.branch(task.role, by.request.role);
            let mut roles = rows.map(|it| &self.ledger.roles[it]);
            roles.all(|role| role.used.get(kind) >= role.target.get(kind))
        })
    }
}
