//! What a start by a backfill reservation still means for its role's later claims.

use super::Amounts;
use crate::{ClaimId, FrameworkId, RolePath, Span};

/// The leader works on these in memory, and logs a copy for its successor.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Holdback {
    /// The role.
    pub role: RolePath,
    /// How long its next claim above its target must still wait.
    pub cooldown: Span,
    /// The need of the running claim above its target, which lengthens the cooldown.
    pub width: Amounts,
    /// The running claim that other owners would preempt if the role took the rest of the room.
    pub claim: Option<(FrameworkId, ClaimId)>,
    /// What that claim holds.
    pub need: Amounts,
    /// What the other owners leave to the role meanwhile.
    pub room: Amounts,
}
