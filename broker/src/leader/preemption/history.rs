//! The last hour's preemptions, used to detect tasks that are preempted repeatedly and roles that
//! preempt each other in turn.
//!
//! The history is built from closed tickets. Those are replicated, so it survives a failover.
//! Only the record of displaced tickets does not.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use mete_model::quota::TicketId;
use mete_model::{FrameworkId, RolePath, Span, TaskId, Timestamp};
use mete_state::{Claimant, State, Ticket};

use super::cycles::Cycles;
use super::lapses::{are_one, is_lapse};

pub(super) const MEMORY: Span = Span::minutes(60);

/// A task preempted this often within [`MEMORY`] is exempt from fair share.
const MAX_PREEMPTIONS: usize = 3;

/// The window in which repeated or mutual preemption counts as thrashing.
pub(super) const THRASH_WINDOW: Span = Span::minutes(10);

/// The oldest entries are dropped first.
const MAX_ENTRIES: usize = 100_000;

/// A task, whatever its attempt.
type Task = (FrameworkId, TaskId);

/// One preempted task.
#[derive(Clone, Debug)]
struct Taken {
    at: Timestamp,
    task: Task,
    from: RolePath,
    by: Option<(Claimant, RolePath)>,
    is_fair: bool,
}

/// The preemptions of the last hour, oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    taken: VecDeque<Taken>,
    /// The last ticket that was read.
    last: Option<TicketId>,
    /// Thrashing pairs that were already logged.
    logged: BTreeSet<(RolePath, RolePath)>,
    pub(super) cycles: Cycles,
    /// The tickets that gave way to other claims under this leader, and when.
    pub(super) displaced: BTreeMap<TicketId, Timestamp>,
}

impl History {
    /// Reads newly closed tickets and drops old entries. Returns the framework of each recent
    /// ticket whose earmark went unused.
    pub(super) fn read(&mut self, state: &State, now: Timestamp) -> Vec<FrameworkId> {
        let newest = state.closed_tickets().next_back().map(|ticket| ticket.id);
        let tickets = state.closed_tickets().rev();
        let new: Vec<&Ticket> = tickets
            .take_while(|ticket| Some(ticket.id) != self.last)
            .collect();
        let is_lapse = |ticket: &&&Ticket| {
            let ended = ticket.ended.unwrap_or_default();
            is_lapse(ticket) && ended.after(THRASH_WINDOW) > now
        };
        let mut lapses: Vec<_> = new.iter().filter(is_lapse).collect();
        lapses.dedup_by(|one, other| are_one([one, other], state));
        let lapses = lapses
            .into_iter()
            .filter_map(|ticket| Some(ticket.claimant.as_ref()?.framework));
        let lapses: Vec<FrameworkId> = lapses.collect();
        let is_news = !new.is_empty() || !self.logged.is_empty();
        for ticket in new.into_iter().rev() {
            self.add(ticket, state);
            let gave_way = self.displaced.contains_key(&ticket.id);
            self.cycles.add(ticket, gave_way, state);
        }
        self.displaced.retain(|_, at| at.after(MEMORY) > now);
        self.last = newest.or(self.last);
        let surplus = self.taken.len().saturating_sub(MAX_ENTRIES);
        self.taken.drain(..surplus);
        while self
            .taken
            .front()
            .is_some_and(|taken| taken.at.after(MEMORY) <= now)
        {
            self.taken.pop_front();
        }
        if is_news {
            self.log_thrashing(now);
        }
        lapses
    }

    fn add(&mut self, ticket: &Ticket, state: &State) {
        let by = ticket.claimant.clone().zip(ticket.role.clone());
        let reclaimed = ticket.victims().filter(|(_, it)| it.end.is_reclaimed());
        for (_, victim) in reclaimed {
            let live = state.run(victim.framework, &victim.run);
            let run = live.or_else(|| state.past_run(victim.framework, &victim.run));
            let Some(run) = run else { continue };
            self.taken.push_back(Taken {
                at: ticket.ended.unwrap_or_default(),
                task: (victim.framework, victim.run.task.clone()),
                from: run.role.clone(),
                by: by.clone(),
                is_fair: ticket.cause.is_fair(),
            });
        }
    }

    /// Tasks that are exempt from fair share because they were preempted too often.
    pub(super) fn spared(&self) -> BTreeSet<&Task> {
        let mut hits: BTreeMap<&Task, usize> = BTreeMap::new();
        for taken in &self.taken {
            let hits = hits.entry(&taken.task).or_default();
            *hits = hits.saturating_add(1);
        }
        let spared = hits
            .into_iter()
            .filter(|(_, hits)| *hits >= MAX_PREEMPTIONS);
        spared.map(|(task, _)| task).collect()
    }

    /// Pairs of preempting and preempted role in which one claim preempted the same task twice, or
    /// each role preempted the other by fair share.
    pub(super) fn thrashing(&self, now: Timestamp) -> BTreeSet<(&RolePath, &RolePath)> {
        let mut seen: BTreeSet<(&Task, &Claimant)> = BTreeSet::new();
        let mut fair: BTreeSet<(&RolePath, &RolePath)> = BTreeSet::new();
        let mut thrashing = BTreeSet::new();
        let recent = self.taken.iter().rev();
        for taken in recent.take_while(|taken| taken.at.after(THRASH_WINDOW) > now) {
            let Some((claimant, role)) = &taken.by else {
                continue;
            };
            if !seen.insert((&taken.task, claimant)) {
                thrashing.insert((role, &taken.from));
            }
            if taken.is_fair && *role != taken.from {
                fair.insert((role, &taken.from));
            }
        }
        let both = fair
            .iter()
            .filter(|(by, from)| fair.contains(&(*from, *by)));
        thrashing.extend(both);
        thrashing
    }

    fn log_thrashing(&mut self, now: Timestamp) {
        let thrashing = self.thrashing(now).into_iter();
        let thrashing: BTreeSet<(RolePath, RolePath)> = thrashing
            .map(|(by, from)| (by.clone(), from.clone()))
            .collect();
        for (by, from) in thrashing.difference(&self.logged) {
            tracing::warn!(%by, %from, "preemption is thrashing; fair share is paused");
        }
        self.logged = thrashing;
    }
}
