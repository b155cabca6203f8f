//! Forecasts the tickets that the leader is about to open, by running its next rounds on a copy.

use mete_model::{Claim, FrameworkId};
use mete_state::{Caller, Command, State};

use super::{Cast, PLANNED_AT_ONCE, QUIET, Rehearsal};

/// Caps the rounds that a long queue adds.
const MAX_EXTRA_ROUNDS: usize = 16;

/// Declares the claims and returns the state after the planner has considered each of them.
/// Copies the whole state, so it must not run on the master's loop.
#[must_use]
pub fn forecast(cast: Cast, framework: FrameworkId, claims: Vec<Claim>) -> Option<State> {
    let mut rehearsal = Rehearsal::begin(cast).ok()?;
    let known = rehearsal.state.framework(framework)?;
    let declare = Command::UpdateDemand {
        caller: Caller {
            framework,
            incarnation: known.incarnation,
            call: 0,
            answered: 0,
        },
        version: known.demand_version.saturating_add(1),
        upsert: claims,
        remove: Vec::new(),
    };
    rehearsal.command(declare).ok()?;
    rehearsal.round();
    let extra = rehearsal.term.reasons.waiting().div_ceil(PLANNED_AT_ONCE);
    for _ in 0..QUIET.saturating_add(extra.min(MAX_EXTRA_ROUNDS)) {
        rehearsal.round();
    }
    Some(rehearsal.state)
}
