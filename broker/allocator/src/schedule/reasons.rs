//! The waiting reasons that only a search for victims can give.

use std::collections::BTreeSet;
use std::rc::Rc;

use mete_model::quota::Charge;
use mete_model::{Code, FrameworkId};

use super::cluster::{Cluster, Request};
use super::input::{Rule, Ticket};
use super::ledger::ROOT;
use super::search::{Goal, Victims};
use crate::quota::ownership::leading_kinds;
use crate::round::{Pass, Round};
use crate::view::QueueKey;

/// Whether preemption could end a wait that has this reason.
#[must_use]
pub fn wants_room(reason: Code) -> bool {
    !matches!(
        reason,
        Code::Offered
            | Code::FrameworkAway
            | Code::Infeasible
            | Code::Declined
            | Code::NoAgents
            | Code::Maintenance
            | Code::Booking
            | Code::Capped
            | Code::NotDecided
            | Code::NothingWaits
    )
}

/// What the stages found out about the claims that still wait.
#[derive(Debug, Default)]
pub(super) struct Outcome<'a> {
    /// The lines of owners for which no victims make room, and the reason to give.
    pub(super) blocked: Vec<(FrameworkId, &'a BTreeSet<QueueKey>, Code)>,
    pub(super) is_quiet: bool,
}

impl Outcome<'_> {
    /// Refines the reasons of the claims that the round leaves waiting.
    pub(super) fn explain(&self, round: &mut Round, cluster: &Cluster<'_>, tickets: &[Ticket]) {
        let ending = cluster.awaiting_ends();
        let claims = tickets.iter().filter_map(|it| it.claim.as_ref());
        let reclaiming: BTreeSet<_> = claims.map(|it| (it.0, &it.1)).collect();
        for waiting in round.waiting.iter_mut().filter(|it| wants_room(it.reason)) {
            let (framework, id) = (waiting.framework, &waiting.claim);
            let blocked = || {
                let key = QueueKey::of(id, cluster.view.claim(framework, id)?);
                let mut lines = self.blocked.iter();
                Some(lines.find(|it| it.0 == framework && it.1.contains(&key))?.2)
            };
            let reason = if reclaiming.contains(&(framework, id)) {
                Some(Code::Reclaiming)
            } else if ending.contains(&(framework, id)) {
                Some(Code::Ending)
            } else {
                // The allocator's reason names the limit.
                blocked().filter(|_| waiting.reason != Code::QuotaLimit)
            };
            if let Some(reason) = reason {
                waiting
                    .short
                    .take_if(|_| reason != Code::NoShape || waiting.reason != reason);
                (waiting.reason, waiting.pass) = (reason, Pass::Owned);
                (waiting.bound, waiting.behind) = (None, None);
            }
        }
    }
}

impl<'a> Cluster<'a> {
    /// Why an owner has no room. A role whose nodes are full of its own work is not kept from anything.
    pub(super) fn obstacle(&mut self, request: &Rc<Request<'a>>) -> Option<Code> {
        let count = self.next_size(request);
        let has_room = |role: &usize| self.ledger.roles[*role].tasks_left(&request.charge) >= count;
        self.ledger.path(request.role).find(has_room)?;
        Some(match self.is_blocked_by_strict_owner(request) {
            true => Code::LumpBlocked,
            false => Code::NoShape,
        })
    }

    /// Whether an owner would have room if the tasks that only partly fit a guarantee were borrowed.
    fn is_blocked_by_strict_owner(&mut self, request: &Rc<Request<'a>>) -> bool {
        let exceeds = |cover: usize, charge: &Charge| {
            let role = &self.ledger.roles[cover];
            let mut leads = leading_kinds(&role.guarantee, charge).into_iter();
            leads.any(|it| role.covered.get(it) > role.guarantee.get(it))
        };
        let partly_owned = self.tasks.iter().enumerate().filter(|(_, it)| {
            it.cover != ROOT && self.is_strict(it.role, it.cover) && exceeds(it.cover, &it.charge)
        });
        let partly_owned: Vec<usize> = partly_owned.map(|(index, _)| index).collect();
        if partly_owned.is_empty() {
            return false;
        }
        let (start, count) = (self.checkpoint(), self.next_size(request));
        partly_owned
            .into_iter()
            .for_each(|it| self.set_cover(it, ROOT));
        let has_room = self.all_scopes(request, count).into_iter().any(|scope| {
            let goal = Goal {
                booking: self.book(request, (Rule::Guarantee, scope), count),
                wanted: count,
                victims: Victims::Any,
            };
            self.place(goal, count, &mut None)
        });
        self.roll_back(start);
        has_room
    }
}
