//! What a claim may ask for: how many of its tasks still need room, and whose guarantee it may invoke.

use std::collections::BTreeSet;
use std::rc::Rc;

use mete_model::device::WHOLE;
use mete_model::quota::{Charge, Kind, RoleQuota};

use super::cluster::{Booking, ClaimKey, Cluster, Origin, Request, Task};
use super::input::{Group, Progress, Rule};
use super::ledger::ROOT;
use crate::quota::ownership::{leading_kinds, owned_tasks};

/// The guarantees that an owner invokes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reach {
    /// Its own, up to its proportion of what there is in a shortage.
    Shortage,
    Own,
    /// Its ancestors', up to its part by weight.
    Part,
    Ancestors,
}

pub(super) type Stage = (Rule, Reach);

impl<'a> Cluster<'a> {
    /// A new booking without slots, for `count` tasks that start together. Its victims are signalled after
    /// the grace of the claim's role.
    pub(super) fn book(
        &mut self,
        request: &Rc<Request<'a>>,
        (rule, scope): (Rule, usize),
        count: u32,
    ) -> usize {
        let grace = self.ledger.roles[request.role]
            .quota(self.view)
            .map(|it| it.grace);
        let booking = Booking {
            request: Rc::clone(request),
            rule,
            scope,
            deadline: self
                .view
                .now()
                .after(grace.unwrap_or_else(|| RoleQuota::default().grace)),
            ticket: None,
            progress: Progress::Planned,
            offered: 0,
            gang: (count > 1).then(|| self.new_gang(count as usize)),
            named: Vec::new(),
            avoided: Vec::new(),
            slots: Vec::new(),
        };
        self.bookings.push(booking);
        self.bookings.len().saturating_sub(1)
    }

    /// How many of the tasks that the view has waiting for a claim have a placement or a slot.
    pub(super) fn served(&self, claim: ClaimKey<'a>) -> u32 {
        let bookings: BTreeSet<usize> = self
            .starting(claim)
            .filter_map(|it| self.tasks[it].booking())
            .collect();
        let offered = bookings.into_iter().map(|it| self.bookings[it].offered);
        let all = u32::try_from(self.starting(claim).count()).unwrap_or(u32::MAX);
        offered.fold(all, u32::saturating_sub)
    }

    /// Those of them that the caps do not count yet.
    pub(super) fn newly_served(&self, claim: ClaimKey<'a>) -> u32 {
        let is_new = |it: &usize| match self.tasks[*it].origin {
            Origin::Slot(booking) => self.bookings[booking].ticket.is_none(),
            Origin::Running(_) | Origin::Offer | Origin::Placement(_) => true,
        };
        u32::try_from(self.starting(claim).filter(is_new).count()).unwrap_or(u32::MAX)
    }

    /// How many tasks of a claim must start together next.
    pub(super) fn next_size(&self, request: &Request<'a>) -> u32 {
        let min = request.claim.terms.min;
        if min <= 1 {
            return 1;
        }
        // Each ticket is offered alone, so slots count only if one booking has all that is missing.
        let slots = self.starting(request.key);
        let slots = slots.filter_map(|it| self.tasks[it].booking());
        let others = self
            .members(request)
            .len()
            .saturating_sub(slots.clone().count());
        let missing = min.saturating_sub(u32::try_from(others).unwrap_or(u32::MAX));
        let mut bookings = BTreeSet::from_iter(slots).into_iter();
        if bookings.any(|it| self.slots(it).count() >= missing as usize) {
            return 1;
        }
        missing.max(1)
    }

    /// The scopes in which a stage may book `count` more tasks of a request.
    pub(super) fn scopes_of(
        &self,
        request: &Request<'a>,
        (rule, reach): Stage,
        count: u32,
    ) -> Vec<usize> {
        let (task, role) = (
            (request.role, &request.charge),
            &self.ledger.roles[request.role],
        );
        match rule {
            Rule::Guarantee if request.claim.terms.no_reclaim => {
                match (reach, role.unassigned) {
                    (Reach::Shortage | Reach::Own, None) => self.scopes(task, reach, count),
                    // No child can take back what it was never promised.
                    (Reach::Ancestors, Some(unassigned)) => {
                        let left = owned_tasks(unassigned, &request.charge, &|kind| {
                            role.counted.get(kind)
                        });
                        role.parent.filter(|_| left >= count).into_iter().collect()
                    }
                    (Reach::Shortage | Reach::Own | Reach::Part | Reach::Ancestors, _) => {
                        Vec::new()
                    }
                }
            }
            Rule::Guarantee => {
                let mut scopes = self.scopes(task, reach, count);
                scopes.retain(|it| !self.grows_borrowed_gang(request, *it));
                scopes
            }
            Rule::FairShare if !role.is_due(&request.charge, count) => Vec::new(),
            Rule::IdleGpus | Rule::Band | Rule::FairShare | Rule::IdleRoom | Rule::Limit => {
                vec![request.role]
            }
        }
    }

    /// Whether a request adds to a gang whose minimum ends, or is not covered by `scope`. It must not
    /// preempt for that: the new member would be owned and shield the gang, whose lender would end
    /// another member, and the request would take that room back, without end.
    fn grows_borrowed_gang(&self, request: &Request<'a>, scope: usize) -> bool {
        let (framework, id) = request.key;
        let min = request.claim.terms.min;
        let agents = self.view.members(framework, id).into_iter().flatten();
        let nodes = agents.filter_map(|(agent, _)| self.node_of(*agent));
        let tasks = nodes
            .flat_map(|it| &self.nodes[it].tasks)
            .map(|it| &self.tasks[*it]);
        let members = tasks.filter(|task| {
            let running = task
                .running()
                .filter(|it| it.key.0 == framework && !it.is_stopping);
            running.is_some_and(|it| it.group == Some(Group::Gang(id, min)))
        });
        let members = members.chain(self.starting(request.key).map(|it| &self.tasks[it]));
        let is_covered = |it: &&Task<'_>| it.stays() && self.ledger.is_within(it.cover, scope);
        min > 1
            && members.clone().filter(is_covered).count() < min as usize
            && members.count() >= min as usize
    }

    /// All roles whose guarantee a request may invoke, nearest first.
    pub(super) fn all_scopes(&self, request: &Request<'a>, count: u32) -> Vec<usize> {
        let reaches = [Reach::Own, Reach::Ancestors].into_iter();
        reaches
            .flat_map(|it| self.scopes_of(request, (Rule::Guarantee, it), count))
            .collect()
    }

    /// The roles in reach whose guarantee or nodes may hold `count` more tasks, nearest first.
    pub(super) fn scopes(
        &self,
        (leaf, task): (usize, &Charge),
        reach: Reach,
        count: u32,
    ) -> Vec<usize> {
        let role = &self.ledger.roles[leaf];
        let is_within_bound = match reach {
            Reach::Shortage => {
                self.ledger.is_short
                    && owned_tasks(&role.proportion, task, &|kind| role.covered.get(kind)) >= count
            }
            Reach::Part => owned_tasks(&role.part, task, &|kind| role.counted.get(kind)) >= count,
            Reach::Own | Reach::Ancestors => true,
        };
        if !is_within_bound {
            return Vec::new();
        }
        // A fraction costs nothing on a device that its role occupies already.
        let is_fraction = task.iter().any(|(kind, amount)| {
            matches!(kind, Kind::Device(_)) && !amount.is_multiple_of(WHOLE.into())
        });
        let in_reach = self.ledger.path(leaf).filter(|it| {
            *it != ROOT && (*it == leaf) == matches!(reach, Reach::Shortage | Reach::Own)
        });
        let scopes = in_reach.filter(|scope| {
            let role = &self.ledger.roles[*scope];
            role.has_nodes
                || role.tasks_left(task) >= count
                || is_fraction && !leading_kinds(&role.guarantee, task).is_empty()
        });
        scopes.collect()
    }
}
