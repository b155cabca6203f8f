//! Enters the open tickets as bookings, so that they keep their victims and deadlines.

use std::rc::Rc;

use mete_model::{Resources, Timestamp};

use super::cluster::{Cluster, Fate, Request, Standing};
use super::input::{Progress, Rights, Rule, Ticket};
use super::ledger::Bounds;

impl<'a> Cluster<'a> {
    /// Enters the open tickets. Those without a claim go first, since any other may count on their victims,
    /// and then those that can no longer change.
    pub(super) fn keep_tickets(&mut self) {
        let goes_first = |it: &&Ticket| it.claim.is_none() || it.progress == Progress::Committed;
        let (mut settled, others): (Vec<_>, Vec<_>) =
            self.work.tickets.iter().partition(goes_first);
        settled.sort_by_key(|it| it.claim.is_some());
        settled.iter().for_each(|it| _ = self.keep(it, true));
        let shortages = settled
            .iter()
            .any(|it| it.claim.is_some())
            .then(|| self.ledger.accept_short_reserves());
        // A ticket may count on a victim that only a later one has the right to end.
        let tickets = others.into_iter();
        let deferred: Vec<&Ticket> = tickets.filter(|it| !self.keep(it, false)).collect();
        if deferred.len() < 2 || !self.attempt(|cluster| cluster.keep_together(&deferred)) {
            deferred.into_iter().for_each(|it| _ = self.keep(it, true));
        }
        // What their victims make up for is not short, and no new booking may use it.
        if let Some(shortages) = shortages {
            self.ledger.review_short_reserves(&shortages);
        }
        // The victims of later tickets may have left room in a guarantee to the slots that came first.
        let bookings = 0..self.bookings.len();
        let committed = bookings.filter(|it| self.bookings[*it].progress == Progress::Committed);
        self.mark_unstarted(committed.flat_map(|it| self.slots(it)).collect());
    }

    /// Keeps tickets that count on each other's victims. It assumes that all those end, and returns
    /// whether some ticket then has the right to end each.
    fn keep_together(&mut self, tickets: &[&'a Ticket]) -> bool {
        for ticket in tickets {
            let mut victims = self.victims_of(ticket);
            victims.retain(|it| self.tasks[*it].stays() && !self.tasks[*it].is_lost());
            self.end(&victims, ticket.deadline, None);
            self.assumed.extend(victims);
        }
        let are_kept = tickets.iter().all(|it| self.keep(it, false));
        let assumed = std::mem::take(&mut self.assumed);
        are_kept
            && assumed
                .iter()
                .all(|it| self.tasks[*it].ends_for().is_some())
    }

    fn is_assumed(&self, victim: usize) -> bool {
        self.assumed.contains(&victim) && self.tasks[victim].ends_for().is_none()
    }

    pub(super) fn victims_of(&self, ticket: &'a Ticket) -> Vec<usize> {
        let victims = ticket.victims.iter();
        victims
            .filter_map(|it| self.noticed.get(&(it.0, &it.1)).copied())
            .collect()
    }

    /// Books as much of an open ticket as its rule still allows. Its other tasks wait like any others.
    /// Unless this is the last try, it books nothing and returns false if another ticket may help.
    fn keep(&mut self, ticket: &'a Ticket, is_last_try: bool) -> bool {
        let victims = self.victims_of(ticket);
        let Some((framework, id)) = &ticket.claim else {
            let reachable = victims.into_iter().filter(|it| !self.tasks[*it].is_lost());
            self.end(&reachable.collect::<Vec<_>>(), ticket.deadline, None);
            return true;
        };
        let Some(request) = self.request(*framework, id, Rights::default()) else {
            return true;
        };
        let is_safe = |it: &usize| self.is_safe_from(ticket, &request, *it);
        if ticket.is_settled() && victims.iter().any(is_safe) {
            return true;
        }
        let is_committed = ticket.progress == Progress::Committed;
        // A gang's minimum may be in an earlier ticket, which is entered after this one.
        let mut earlier = self.work.tickets.iter().filter(|it| it.id < ticket.id);
        let count =
            if is_committed && (ticket.offered > 0 || earlier.any(|it| it.claim == ticket.claim)) {
                1
            } else {
                self.next_size(&request)
            };
        let mut choices = Vec::new();
        if ticket.rule == Rule::Guarantee && !is_committed {
            choices.extend(
                self.all_scopes(&request, count)
                    .into_iter()
                    .map(|it| (Rule::Guarantee, it)),
            );
            // If other jobs have filled the guarantee, a band may still take the same victims.
            choices.push((Rule::Band, request.role));
        } else {
            choices.push((ticket.rule, request.role));
        }
        let bookings: Vec<usize> = choices
            .into_iter()
            .map(|it| self.book(&request, it, count))
            .collect();
        for &booking in &bookings {
            let by = &mut self.bookings[booking];
            (by.ticket, by.deadline) = (ticket.id, ticket.deadline);
            (by.progress, by.offered) = (ticket.progress, ticket.offered);
            by.named.clone_from(&victims);
        }
        // The first choice that keeps the most slots wins.
        let mut best = (0, None);
        for booking in bookings {
            let start = self.checkpoint();
            let kept = self.restore(booking, ticket, &victims);
            if kept == ticket.slots.len() && kept >= count as usize {
                return true;
            }
            self.roll_back(start);
            if kept > best.0 && kept >= count as usize {
                best = (kept, Some(booking));
            }
        }
        let mut others = self.work.tickets.iter().filter(|it| it.id != ticket.id);
        if !is_last_try && others.any(|it| it.victims.iter().any(|it| ticket.victims.contains(it)))
        {
            return false;
        }
        if let (_, Some(booking)) = best {
            self.restore(booking, ticket, &victims);
        }
        true
    }

    /// Whether a ticket is left alone with a victim that another role owns, or one of its own role that
    /// it does not outrank. It has counted on another ticket to end that task.
    fn is_safe_from(&self, ticket: &'a Ticket, request: &Request<'_>, victim: usize) -> bool {
        let task = &self.tasks[victim];
        let mut others = self.work.tickets.iter().filter(|it| it.id != ticket.id);
        let is_out_of_reach = if task.role == request.role {
            task.band >= request.claim.terms.band
        } else {
            self.standing(task, request.role) == Standing::Owned
        };
        ticket.rule != Rule::IdleGpus
            && is_out_of_reach
            && task.running().is_some_and(|it| !it.is_stopping)
            && !others.any(|it| self.victims_of(it).contains(&victim))
    }

    /// Ends those of a ticket's victims that a booking may take, and adds the slots that then fit.
    fn restore(&mut self, booking: usize, ticket: &Ticket, victims: &[usize]) -> usize {
        let (start, deadline) = (self.checkpoint(), ticket.deadline);
        let slots = ticket.slots.iter();
        let slots: Vec<(usize, &Resources)> = slots
            .filter_map(|(agent, it)| Some((self.node_of(*agent)?, it)))
            .collect();
        let by = &self.bookings[booking];
        let (request, scope) = (Rc::clone(&by.request), by.scope);
        let mut victims = victims.to_vec();
        victims.sort_by_key(|it| self.standing(&self.tasks[*it], scope));
        for index in victims {
            let (task, is_assumed) = (&self.tasks[index], self.is_assumed(index));
            let has_ended = !task.stays() && !is_assumed;
            if has_ended && !task.is_in_way(deadline) || task.is_lost() {
                continue;
            }
            let is_settled = ticket.is_settled() || has_ended;
            self.attempt(|cluster| {
                if is_assumed {
                    cluster.set_fate(index, Fate::Stays);
                }
                let unit = cluster.ending_with(index);
                (is_settled || cluster.may_take_all(booking, &unit)) && {
                    cluster.end(&unit, deadline, Some(booking));
                    is_settled || cluster.is_lawful(booking, &unit, &request.charge)
                }
            });
        }
        let is_committed = ticket.progress == Progress::Committed;
        for (node, resources) in slots {
            let slot = self.slot(booking, node, resources.clone());
            // A signalled victim is awaited however long it takes.
            let at = if is_committed {
                Timestamp(u64::MAX)
            } else {
                deadline
            };
            let bounds = if is_committed {
                Bounds::Limits
            } else {
                slot.bounds()
            };
            let has_quota = slot
                .charge
                .iter()
                .all(|it| self.ledger.exceeded_by(slot.role, it, bounds).is_none());
            if has_quota
                && self.room(node, at).contains(resources)
                && (is_committed || self.is_entitled(booking, &slot))
            {
                self.add(slot);
            }
        }
        self.mark_slots(booking, usize::MAX);
        let by = &self.bookings[booking];
        let ends_anything = || {
            self.victims_since(start)
                .iter()
                .any(|it| self.tasks[*it].ends_for() == Some(booking))
        };
        if by.rule == Rule::Band && ticket.rule != Rule::Band && !ends_anything() {
            return 0;
        }
        self.slots(booking).count()
    }
}
