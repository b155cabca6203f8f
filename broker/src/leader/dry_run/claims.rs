//! Forecasts what claims get now, and which tickets the leader opens for them.

use mete_model::{Claim, FrameworkId, Span};
use mete_state::{Rejection, State};

use super::{DryRun, DryRunInput, MAX_ROUNDS, QUIET_ROUNDS};
use crate::leader::LeaderTerm;

/// A copy of the cluster in which some claims have been declared.
#[derive(Debug)]
pub struct ClaimForecast(DryRun);

impl ClaimForecast {
    /// Declares the claims in their order, and starts what there is room for. Copies the whole
    /// state, so it must not run on the master's loop.
    ///
    /// # Errors
    /// The rejection that declaring them would get.
    pub fn begin(
        input: DryRunInput,
        framework: FrameworkId,
        claims: &[Claim],
    ) -> Result<Self, Rejection> {
        let mut run = DryRun::begin(input)?;
        for claim in claims {
            run.pass(Span(1));
            run.declare(framework, vec![claim.clone()], Vec::new())?;
        }
        for _ in 0..MAX_ROUNDS {
            run.lead();
            let before = run.state.revision();
            for offers in run.bundles() {
                run.accept(&offers);
            }
            run.apply_proposals();
            if run.state.revision() == before {
                break;
            }
        }
        Ok(Self(run))
    }

    /// Runs on until the scheduler has considered preemption for each claim.
    pub fn plan_preemption(&mut self) {
        for _ in 0..=QUIET_ROUNDS {
            self.0.round();
        }
    }

    /// The copy's state.
    #[must_use]
    pub const fn state(&self) -> &State {
        &self.0.state
    }

    /// The copy's leader.
    #[must_use]
    pub const fn leader(&self) -> &LeaderTerm {
        &self.0.term
    }
}
