//! Stops preemption that goes in circles.
//!
//! With several resource kinds, a claim can win room by its band or fair share, lose it to an owner
//! of another kind, and win it again. A claim that has done so twice may use only its guarantee,
//! for a while and then until the targets change.

use std::collections::BTreeMap;

use mete_model::quota::Cause;
use mete_model::{Span, Timestamp};
use mete_state::{State, Ticket};

use super::ClaimKey;

/// How often a claim may lose what it won, and how long each time is remembered.
const MAX_LOSSES: u32 = 2;
const MEMORY: Span = Span::minutes(60);
/// The shortest pause. Preemption itself moves the targets until it has settled.
const MIN_PAUSE: Span = Span::minutes(10);

#[derive(Debug, Default)]
struct History {
    /// It has won room by band or fair share, and lost none since.
    has_won: bool,
    losses: u32,
    changed: Timestamp,
    /// The revision of the targets at the end of the shortest pause.
    targets: u64,
}

#[derive(Debug, Default)]
pub(super) struct Cycles(BTreeMap<ClaimKey, History>);

impl Cycles {
    /// Learns from a ticket that is over.
    pub(super) fn add(&mut self, ticket: &Ticket, state: &State) {
        let at = ticket.ended.unwrap_or_default();
        for (_, victim) in ticket.victims().filter(|(_, it)| it.end.is_reclaimed()) {
            let live = state.run(victim.framework, &victim.run);
            let run = live.or_else(|| state.past_run(victim.framework, &victim.run));
            let claim = run.and_then(|run| Some((run.framework, run.claim.clone()?)));
            if let Some(history) = claim.and_then(|claim| self.0.get_mut(&claim))
                && std::mem::take(&mut history.has_won)
            {
                history.losses = history.losses.saturating_add(1);
                history.changed = at;
            }
        }
        let is_optional = ticket.cause == Cause::R0 || ticket.cause.is_fair();
        if let Some(by) = ticket
            .claimant
            .as_ref()
            .filter(|_| is_optional && ticket.launched > 0)
        {
            let history = self.0.entry((by.framework, by.claim.clone())).or_default();
            (history.has_won, history.changed) = (true, at);
        }
    }

    /// Forgets what is old, and ends pauses. `targets` is their current revision.
    pub(super) fn expire(&mut self, state: &State, targets: u64, now: Timestamp) {
        self.0.retain(|(framework, claim), history| {
            if history.losses < MAX_LOSSES {
                return now < history.changed.after(MEMORY);
            }
            if now < history.changed.after(MIN_PAUSE) {
                history.targets = targets;
                return true;
            }
            history.targets == targets && state.claim(*framework, claim).is_some()
        });
    }

    /// Whether a claim may not preempt by band or fair share.
    pub(super) fn is_paused(&self, claim: &ClaimKey) -> bool {
        self.0.get(claim).is_some_and(|it| it.losses >= MAX_LOSSES)
    }
}
