//! The checkers, which observe a simulation and report violations of safety and liveness.
//!
//! The safety checkers are independent of one another and of how the simulation is built.
//! `liveness` drives the recovery phase and runs the final checks.

pub(crate) mod expiry;
pub(crate) mod fencing;
pub(crate) mod history;
pub(crate) mod ledger;
pub(crate) mod linearizability;
pub(crate) mod liveness;
pub(crate) mod status;
pub(crate) mod tickets;

use crate::Violation;
use crate::random::Digest;

/// All checkers, and the violations that they found.
#[derive(Debug, Default)]
pub(crate) struct Checkers {
    pub(crate) violations: Vec<Violation>,
    pub(crate) history: history::History,
    pub(crate) ledger: ledger::Ledger,
    pub(crate) status: status::Statuses,
    pub(crate) fencing: fencing::Fencing,
    pub(crate) linear: linearizability::Linear,
}

impl Checkers {
    /// A hash of everything they saw.
    pub(crate) fn digest(&self, digest: &mut Digest) {
        self.history.digest(digest);
        self.status.digest(digest);
        self.linear.digest(digest);
        for violation in &self.violations {
            digest.add_bytes(violation.detail.as_bytes());
        }
    }
}
