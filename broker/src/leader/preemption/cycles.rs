//! Detects preemption livelock and pauses the claims involved.
//!
//! With several resource kinds, a claim can win resources, lose them to an owner of another kind,
//! and win them again. A claim that keeps doing so is paused for ten minutes, and then until the
//! targets change. Claims that preempt by band or fair share are paused before owners.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use mete_model::quota::Cause;
use mete_model::{Span, Timestamp};
use mete_state::{Run, State, Ticket};

use super::ClaimKey;

/// How often a claim may lose tasks after a win by band or fair share.
const MAX_LOSSES: u32 = 2;
/// How often in a row a claim may win, and then lose all that a ticket has brought.
const MAX_WASTED: u32 = 4;
/// A win has lasted once this many later ones stand too. A cycle may involve several tickets of a claim.
const RECENT_WINS: usize = 3;
/// How often in a row a claim's tickets for a band or fair share may give way.
const MAX_DISPLACED: u32 = 4;
pub(super) const MEMORY: Span = Span::minutes(60);
/// The shortest pause. Preemption itself moves the targets until it has settled.
pub(super) const MIN_PAUSE: Span = Span::minutes(10);

/// The rules by which a claim may not preempt for now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pause {
    BandAndFairShare,
    All,
}

#[derive(Clone, Debug, Default)]
struct ClaimHistory {
    /// It has won room by band or fair share, and lost none since.
    has_won: bool,
    losses: u32,
    /// When its recent tickets were open, and how many of the tasks launched then were not preempted.
    wins: Vec<(RangeInclusive<Timestamp>, u32)>,
    /// It has won since it last lost a whole ticket.
    has_recovered: bool,
    wasted: u32,
    /// The claims from which its recent tickets took what those had won by band or fair share.
    rivals: BTreeSet<ClaimKey>,
    displaced: u32,
    last_displaced: Option<Timestamp>,
    changed: Timestamp,
    /// The revision of the targets at the end of the shortest pause.
    targets: u64,
}

impl ClaimHistory {
    fn win(&mut self, ticket: &Ticket, at: Timestamp) {
        self.has_won |= ticket.cause == Cause::R0 || ticket.cause.is_fair();
        self.displaced = 0;
        self.has_recovered = true;
        self.wins.push((ticket.opened..=at, ticket.launched));
        if self.wins.len() > RECENT_WINS {
            self.wins.remove(0);
            self.wasted = 0;
            self.rivals.clear();
        }
        if self.pause().is_none() {
            self.changed = at;
        }
    }

    fn lose(&mut self, run: &Run, at: Timestamp) {
        if std::mem::take(&mut self.has_won) {
            self.losses = self.losses.saturating_add(1);
            self.changed = at;
        }
        let mut wins = self.wins.iter_mut().rev();
        if let Some((_, left)) = wins.find(|(open, _)| open.contains(&run.launched)) {
            *left = left.saturating_sub(1);
            if *left == 0 && std::mem::take(&mut self.has_recovered) {
                self.wasted = self.wasted.saturating_add(1);
                self.changed = at;
            }
        }
        self.wins.retain(|(_, left)| *left > 0);
    }

    /// Tickets that were open together count once. One that has preempted already loses what it won.
    fn give_way(&mut self, ticket: &Ticket, at: Timestamp) {
        if self.last_displaced < Some(at) && self.last_displaced <= Some(ticket.opened) {
            self.displaced = self.displaced.saturating_add(1);
            self.losses = self.losses.saturating_add((ticket.reclaimed() > 0).into());
            self.last_displaced = Some(at);
            self.changed = at;
        }
    }

    fn pause(&self) -> Option<Pause> {
        if self.wasted >= MAX_WASTED {
            return Some(Pause::All);
        }
        (self.losses >= MAX_LOSSES || self.displaced >= MAX_DISPLACED)
            .then_some(Pause::BandAndFairShare)
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Cycles(BTreeMap<ClaimKey, ClaimHistory>);

impl Cycles {
    /// Records a ticket that has ended.
    pub(super) fn add(&mut self, ticket: &Ticket, gave_way: bool, state: &State) {
        let at = ticket.ended.unwrap_or_default();
        let mut rivals = Vec::new();
        for (_, victim) in ticket.victims().filter(|(_, it)| it.end.is_reclaimed()) {
            let live = state.run(victim.framework, &victim.run);
            if let Some(run) = live.or_else(|| state.past_run(victim.framework, &victim.run))
                && let Some(claim) = run.claim.clone().map(|it| (run.framework, it))
                && let Some(history) = self.0.get_mut(&claim)
            {
                rivals.extend(history.has_won.then(|| claim.clone()));
                history.lose(run, at);
                if history.wasted >= MAX_WASTED {
                    self.pause_rivals_first(&claim, at);
                }
            }
        }
        let Some(by) = &ticket.claimant else { return };
        let history = self.0.entry((by.framework, by.claim.clone()));
        if ticket.launched > 0 {
            let history = history.or_default();
            history.win(ticket, at);
            history.rivals.extend(rivals);
        } else if gave_way && (ticket.cause == Cause::R0 || ticket.cause.is_fair()) {
            history.or_default().give_way(ticket, at);
        }
    }

    /// Gives a claim that is due for a full pause a fresh start, if a rival can be paused instead.
    ///
    /// An owner can lose several times in each turn of a cycle, and so reach its limit before the
    /// claim that drives the cycle does. But only the owner was promised its room.
    fn pause_rivals_first(&mut self, claim: &ClaimKey, at: Timestamp) {
        let Some(mut history) = self.0.remove(claim) else {
            return;
        };
        for rival in std::mem::take(&mut history.rivals) {
            if let Some(rival) = self.0.get_mut(&rival).filter(|it| it.pause().is_none()) {
                (rival.losses, rival.changed) = (MAX_LOSSES, at);
                history.wasted = 0;
            }
        }
        self.0.insert(claim.clone(), history);
    }

    /// Forgets what is old, and ends pauses. `targets` is their current revision.
    pub(super) fn expire(&mut self, state: &State, targets: u64, now: Timestamp) {
        self.0.retain(|(framework, claim), history| {
            if history.pause().is_none() {
                return now < history.changed.after(MEMORY);
            }
            if now < history.changed.after(MIN_PAUSE) {
                history.targets = targets;
                return true;
            }
            history.targets == targets && state.claim(*framework, claim).is_some()
        });
    }

    pub(super) fn pause(&self, claim: &ClaimKey) -> Option<Pause> {
        self.0.get(claim)?.pause()
    }
}
