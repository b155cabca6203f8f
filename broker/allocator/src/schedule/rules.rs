//! The rules for victims: which tasks a booking may end.
//!
//! [`Cluster::may_take`] judges a task by itself. [`Cluster::is_lawful`] then judges what its role is
//! left with, once all victims are gone. More victims never cure a refusal, so a search can stop there.

use mete_model::fraction::Fraction;
use mete_model::quota::{Charge, Kind};

use super::cluster::{Booking, Cluster, Fate, Origin, Request, Standing, Task, Tenure};
use super::input::{Progress, Rule, Running};
use super::ledger::ROOT;
use super::price::is_protected;
use crate::gpu_room::gpus_in;
use crate::quota::ownership::{is_gpu, is_within, leading_kinds, owned_tasks};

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
        if by.spared.contains(&index) || !self.can_give_way(booking, task) {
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
            Rule::Guarantee | Rule::Swap if task.is_held && task.cover == ROOT => true,
            Rule::Guarantee => is_borrowed,
            Rule::Swap => is_borrowed || is_outside && task.tenure == Tenure::Counted,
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
            Rule::Move => running.is_some_and(|it| {
                it.moves.is_some()
                    && !(it.is_settling || is_protected(it) || task.gang.is_some())
                    && !matches!(task.tenure, Tenure::Resident(_))
                    && task.band <= request.claim.terms.band
            }),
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
    /// must be allowed to end them without a swap. Any task that is no victim of `other` passes this test.
    pub(super) fn may_inherit(&self, booking: usize, other: usize, index: usize) -> bool {
        let (by, victim) = (&self.bookings[booking], &self.tasks[index]);
        victim.ends_for() != Some(other)
            || victim.running().is_some_and(|it| it.is_stopping)
            || self.may_take(booking, index)
                && (by.rule != Rule::Swap || self.standing(victim, by.scope) != Standing::Owned)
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
                && (it.is_settling
                    || it.started_ago.is_some_and(|ago| ago <= request.rights.waited)
                    || self.work.apart.contains(&(&request.claim.role, it.role))
                    || rank(it.role).is_some_and(|it| Some(it) < rank(&request.claim.role)))
    }

    /// Whether the roles of victims that have just been ended can do without them. `short` has the
    /// kinds that the booking lacked.
    pub(super) fn is_lawful(&self, booking: usize, victims: &[usize], short: &Charge) -> bool {
        let by = &self.bookings[booking];
        let mut tasks = victims.iter().map(|it| &self.tasks[*it]);
        match by.rule {
            Rule::Swap => tasks.all(|task| {
                self.standing(task, by.scope) != Standing::Owned
                    || self.is_swap(booking, task)
                    || self.yields(by, task, short)
            }),
            Rule::FairShare => tasks.all(|task| self.keeps_target(by, task, short)),
            // A move must gain more room than it restarts.
            Rule::Move => by.request.charge.iter().all(|(kind, need)| {
                let moved = tasks.clone().map(|it| it.charge.get(kind));
                moved.fold(0, u64::saturating_add) <= need
            }),
            Rule::Guarantee | Rule::Band | Rule::IdleGpus | Rule::IdleRoom | Rule::Limit => true,
        }
    }

    /// Whether a victim's role and its ancestors use as much of their guarantees without it.
    pub(super) fn keeps_guarantee(&self, by: &Booking<'_>, task: &Task<'_>, has_run: bool) -> bool {
        let mut branch = self.ledger.branch(task.role, by.request.role);
        task.tenure != Tenure::Counted
            || branch.all(|role| self.ledger.roles[role].keeps_guarantee((task.weight(), has_run)))
    }

    /// An owned task may go if its role borrows as much elsewhere, and the claimant borrows nothing.
    ///
    /// Tasks that have yet to start make up for a running one only once its ticket is open, or in a plan that
    /// displaces one of them. That one would otherwise start, allow the swap, and be preempted at once.
    pub(super) fn is_swap(&self, booking: usize, task: &Task<'_>) -> bool {
        let by = &self.bookings[booking];
        let mut slots = self
            .bookings
            .iter()
            .flat_map(|it| &it.slots)
            .map(|it| &self.tasks[*it]);
        let is_displaced = |slot: &Task<'_>| {
            slot.fate == Fate::Dropped(Some(booking))
                && self.ledger.is_within(slot.role, task.cover)
        };
        self.ledger.roles[by.scope].borrows_nothing(&by.request.charge)
            && (self.keeps_guarantee(by, task, self.is_under_way(task))
                || task.running().is_some()
                    && self.keeps_guarantee(by, task, false)
                    && (by.ticket.is_some() || slots.any(is_displaced)))
    }

    /// Whether a task runs, or victims have been signalled for it. An offer, which may never start, is no
    /// substitute for it.
    pub(super) fn is_under_way(&self, task: &Task<'_>) -> bool {
        let is_committed = |it: usize| self.bookings[it].progress == Progress::Committed;
        task.running().is_some() || task.booking().is_some_and(is_committed)
    }

    /// An owned task gives up a kind that its role borrows, such as the CPUs of a task that is owned by
    /// its GPU. The claimant must own that kind, or use less of it than the node's proportion where
    /// the task uses more.
    fn yields(&self, by: &Booking<'_>, task: &Task<'_>, short: &Charge) -> bool {
        // Owners of different kinds can each have a right to the next one's room, in a circle. So a task
        // that has a ticket starts first, and the tickets do not replace each other without end.
        if task
            .booking()
            .is_some_and(|it| self.bookings[it].ticket.is_some())
        {
            return false;
        }
        let cover = &self.ledger.roles[task.cover];
        let task_leads = leading_kinds(&cover.guarantee, &task.charge);
        let scope = &self.ledger.roles[by.scope];
        let claim_leads = leading_kinds(&scope.guarantee, &by.request.charge);

        let is_borrowed = |kind: &Kind| {
            let with_task = cover
                .covered
                .get(kind)
                .saturating_add(task.weight().get(kind));
            let is_owned_by_it = task_leads.iter().any(|lead| is_within(kind, lead))
                && with_task <= cover.guarantee.get(kind).max(task.weight().get(kind));
            let mut branch = self.ledger.branch(task.role, by.request.role);
            !is_owned_by_it
                && branch.all(|row| {
                    let reserved = (kind, self.ledger.idle_reserves(row, kind));
                    self.ledger.roles[row].does_without(reserved, task.usage())
                })
        };
        let claim_owns = |kind: &Kind| {
            let need = by.request.charge.get(kind);
            let reserved = self.ledger.reserved_beside(by.request.role, by.scope, kind);
            let idle = reserved.min(self.ledger.idle_reserves(by.scope, kind));
            let used = scope.counted.get(kind).saturating_add(idle);
            need > 0 && used.saturating_add(need) <= scope.guarantee.get(kind)
        };
        let total = self.view.agent(self.nodes[task.node].agent);
        let total = total.map(|it| Charge::of(&it.total)).unwrap_or_default();
        let hoarding = |kind: &Kind| {
            let of_task = hoards(&task.charge, &task_leads, kind, &total);
            let of_claim = hoards(&by.request.charge, &claim_leads, kind, &total);
            // A claim is always in proportion to its own leading kind, so it must own that.
            of_task.zip(of_claim.filter(|_| !claim_leads.contains(&kind)))
        };

        let contested = || {
            let held = task.charge.iter().map(|(kind, _)| kind);
            held.filter(|kind| short.get(kind) > 0)
        };
        // The task would take its room straight back by a swap, if the claim's role uses its whole
        // guarantee already, or by this rule, if only the claim hoards a kind.
        !scope.keeps_guarantee((&by.request.charge, false))
            && contested().any(|it| {
                is_borrowed(it) && (claim_owns(it) || hoarding(it) == Some((true, false)))
            })
            && contested()
                .all(|it| claim_owns(it) || is_borrowed(it) && hoarding(it) != Some((false, true)))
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

/// Whether a task holds a larger part of a node in one kind than in its leading kinds.
fn hoards(task: &Charge, leads: &[&Kind], kind: &Kind, node: &Charge) -> Option<bool> {
    let part =
        |kind: &Kind| (node.get(kind) > 0).then(|| Fraction::new(task.get(kind), node.get(kind)));
    Some(part(kind)? > leads.iter().filter_map(|it| part(it)).max()?)
}
