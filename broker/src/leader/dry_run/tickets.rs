//! Forecasts the tickets that the leader is about to open, by running its next rounds on a copy.

use mete_model::{Claim, FrameworkId};
use mete_state::State;

use super::{DryRun, DryRunInput, QUIET_ROUNDS};

/// Declares the claims and returns the state after the scheduler has considered each of them.
/// Copies the whole state, so it must not run on the master's loop.
#[must_use]
pub fn forecast(input: DryRunInput, framework: FrameworkId, claims: Vec<Claim>) -> Option<State> {
    let mut dry_run = DryRun::begin(input).ok()?;
    dry_run.declare(framework, claims, Vec::new())?;
    for _ in 0..=QUIET_ROUNDS {
        dry_run.round();
    }
    Some(dry_run.state)
}
