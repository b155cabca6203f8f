//! Feeds the [scheduler](mete_allocator::schedule), and turns the tickets that it wants into commands.
//!
//! The rules are all in the scheduler. This module keeps what they need from earlier rounds: the marks.
//! The state validates each ticket again when it applies, and carries it out.

mod compare;
mod fair_share;
mod idle_gpus;
mod input;
mod lapses;
pub(crate) mod marks;
mod overcommit;
mod overdue;
mod reasons;
mod restarts;
mod scheduler;

use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::TicketId;
use mete_model::{RolePath, Timestamp};
use mete_state::{Command, State};

use crate::leader::clock::Now;
use crate::leader::offers::Offers;
use crate::leader::offers::balance::above_limit;
use fair_share::ROUND_INTERVAL;

pub(crate) use lapses::{MEMORY as LAPSE_MEMORY, cancel_declined};
pub(crate) use reasons::explained;

/// The leader's in-memory preemption state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Preemption {
    /// Roles that hold more than their limit, and since when.
    over_limit: BTreeMap<RolePath, Timestamp>,
    /// The number of periodic rounds so far.
    rounds: u64,
    /// The roles with `reclaim = fair` that wait below their targets.
    lacking: BTreeSet<RolePath>,
    /// Set in a dry run that leaves out fair share.
    omits_fair_share: bool,
    /// The last closed ticket that was checked for a lapse.
    last_read: Option<TicketId>,
    pub(crate) idle_gpus: idle_gpus::IdleGpus,
    /// The last periodic round has left fair share nothing to try.
    has_tried_fair_share: bool,
    pub(crate) marks: marks::Marks,
    spending: scheduler::Spending,
    /// The last plan had no claim to serve by guarantee or band.
    is_quiet: bool,
    /// Victims are about to be signalled, so the round plans whatever that costs.
    pub(crate) is_evicting: bool,
    /// Suspended runs have their room, and a plan must show that no claim takes it.
    pub(crate) is_resuming: bool,
    pub(crate) restarts: restarts::Restarts,
}

impl Preemption {
    /// Continues with the marks of the previous leader.
    pub(crate) fn begin(state: &State) -> Self {
        Self {
            marks: marks::Marks::load(state),
            ..Self::default()
        }
    }

    /// Limits preemption to guarantees, bands and limits.
    pub(crate) fn disable_fair_share(&mut self) {
        self.omits_fair_share = true;
    }

    /// Passes over up to `max` rounds in an unchanged cluster. Returns how many.
    pub(crate) fn skip_rounds(&mut self, max: u64) -> u64 {
        let skipped = match self.has_tried_fair_share {
            true => max,
            false => max.min(ROUND_INTERVAL - 1 - self.rounds % ROUND_INTERVAL),
        };
        self.rounds += skipped;
        skipped
    }

    /// Starts a periodic round: reads the tickets that have ended, and wakes the open ones.
    fn begin_round(&mut self, offers: &mut Offers, state: &State, now: Now) {
        self.rounds = self.rounds.saturating_add(1);
        offers.penalise(lapses::read_new(state, &mut self.last_read, now.at), state);
        for ticket in state.open_tickets().filter(|it| it.claimant.is_some()) {
            offers.wake_ticket(ticket.id);
        }
    }

    /// Records since when each role exceeds its limit.
    fn note_limits(&mut self, state: &State, now: Now) {
        let mut before = std::mem::take(&mut self.over_limit);
        for role in above_limit(state) {
            let since = before.remove(&role.path).unwrap_or(now.at);
            self.over_limit.insert(role.path.clone(), since);
        }
    }
}

/// Cancels tickets whose node has room again, whose victim does not end, or whose room cannot be
/// offered. Their claims then get a new plan.
pub(crate) fn cancel_pointless(
    offers: &Offers,
    state: &State,
    now: Timestamp,
) -> impl Iterator<Item = Command> {
    let blocked = offers.blocked_earmarks().iter();
    let blocked = blocked.map(|&ticket| Command::CancelTicket {
        ticket,
        keep: 0,
        reason: "a limit or another role's reserve withholds its room".to_owned(),
        actor: String::new(),
    });
    overcommit::cancel_resolved(state)
        .chain(overdue::cancel_waiting(state, now))
        .chain(blocked)
}
