//! Bounds that several claims share, such as the caps of a site policy. The caller keeps them.

use mete_model::{ClaimId, FrameworkId};

/// Says how many tasks a round may place, given those that it has placed so far.
pub trait Caps {
    /// How many more tasks of the claim fit.
    fn room(&self, framework: FrameworkId, claim: &ClaimId) -> u32;

    /// Records the number of the claim's tasks that the round has placed in all.
    fn set_placed(&self, framework: FrameworkId, claim: &ClaimId, tasks: u32);
}

/// No bounds.
#[derive(Debug)]
pub struct Uncapped;

impl Caps for Uncapped {
    fn room(&self, _: FrameworkId, _: &ClaimId) -> u32 {
        u32::MAX
    }

    fn set_placed(&self, _: FrameworkId, _: &ClaimId, _: u32) {}
}
