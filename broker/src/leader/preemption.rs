//! Feeds the [scheduler](mete_allocator::schedule), and turns the tickets that it wants into commands.
//!
//! The rules are all in the scheduler. This module keeps what they need from earlier rounds: marks,
//! credit and recent preemptions. The state validates each ticket again when it applies, and carries it out.

mod compare;
mod cycles;
mod fair_share;
mod history;
mod idle_gpus;
mod input;
mod lapses;
pub(crate) mod marks;
mod overcommit;
mod overdue;
mod reasons;
mod restarts;
mod scheduler;

use std::collections::BTreeMap;

use mete_model::{FrameworkId, RolePath, Span, Timestamp};
use mete_state::{Command, Effect, State};

use crate::leader::clock::Now;
use crate::leader::offers::Offers;
use crate::leader::offers::balance::above_limit;
use fair_share::{BelowTarget, ROUND_INTERVAL};
use history::History;

pub(crate) use lapses::cancel_declined;
pub(crate) use reasons::explained;

/// The leader's in-memory preemption state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Preemption {
    /// Roles that hold more than their limit, and since when.
    over_limit: BTreeMap<RolePath, Timestamp>,
    /// The number of periodic rounds so far.
    rounds: u64,
    /// Roles that wait below their targets.
    lacking: BelowTarget,
    /// Recent preemptions.
    past: History,
    pub(crate) idle_gpus: idle_gpus::IdleGpus,
    /// Set in a simulated master that skips idle time.
    forecast: Option<Forecast>,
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

/// When planning could next open a ticket, if the cluster does not change.
#[derive(Clone, Copy, Debug)]
enum Forecast {
    NextRound,
    /// In the first fair-share round that comes this long after the given one.
    FairShare {
        round: u64,
        after: Span,
    },
}

/// How long after its end a ticket still affects planning. A simulated master that skips idle time
/// wakes when one of these windows closes.
pub(crate) const TICKET_WINDOWS: [Span; 7] = [
    fair_share::WINDOW,
    fair_share::MOVE_WINDOW,
    history::MEMORY,
    history::THRASH_WINDOW,
    lapses::MEMORY,
    cycles::MEMORY,
    cycles::MIN_PAUSE,
];

type ClaimKey = (FrameworkId, mete_model::ClaimId);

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
        self.lacking.leave_out();
    }

    pub(crate) fn enable_skipping(&mut self) {
        self.forecast = Some(Forecast::NextRound);
    }

    /// Passes over up to `max` rounds in an unchanged cluster. Returns how many.
    pub(crate) fn skip_rounds(&mut self, max: u64, interval: Span) -> u64 {
        let Some(Forecast::FairShare { round, after }) = self.forecast else {
            return 0;
        };
        let next = self.rounds.saturating_add(1);
        let due = round.saturating_add(after.0 / interval.0).max(next);
        let due = due
            .checked_next_multiple_of(ROUND_INTERVAL)
            .unwrap_or(u64::MAX);
        let skipped = max.min(due - next);
        self.rounds += skipped;
        skipped
    }

    /// Notes a run's end, if that is what an effect reports.
    pub(crate) fn note_effect(&mut self, effect: &Effect, offers: &Offers, state: &State) {
        if let Effect::NotifyStatus {
            framework,
            run,
            sequence,
        } = effect
            && !self.lacking.is_empty()
            && let Some(run) = state.run(*framework, run)
            && run.sequence == *sequence
            && run.kill.as_ref().is_none_or(|it| it.reclaimed.is_none())
        {
            self.lacking.note_finished(run, &offers.published().targets);
        }
    }

    /// Starts a periodic round: reads the tickets that have ended, and wakes the open ones.
    fn begin_round(&mut self, offers: &mut Offers, state: &State, now: Now) {
        self.rounds = self.rounds.saturating_add(1);
        offers.penalise(self.past.read(state, now.at), state);
        self.past
            .cycles
            .expire(state, offers.published().revision, now.at);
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
