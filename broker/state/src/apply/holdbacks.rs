//! Keeps a copy of the leader's holdbacks. No rule of the state reads it.

use mete_model::quota::Holdback;

use super::{ApplyContext, Plan, masters};
use crate::effect::Verdict;
use crate::rejection::Rejection;
use crate::state::{Preview, State};

#[derive(Debug)]
pub(crate) struct SetHoldbacks<'a>(&'a [Holdback]);

pub(crate) fn set<'a>(state: &State, all: &'a [Holdback]) -> Result<SetHoldbacks<'a>, Rejection> {
    masters::require_level(state, crate::SAFE_SHARING_LEVEL, "recording holdbacks")?;
    Ok(SetHoldbacks(all))
}

impl Plan for SetHoldbacks<'_> {
    fn preview(&self) -> Preview {
        Preview::Change
    }

    fn write(self, state: &mut State, _: &mut ApplyContext) -> Verdict {
        state.meta.holdbacks = self.0.to_vec();
        Verdict::Done
    }
}

impl State {
    /// The holdbacks that a leader has logged last.
    #[must_use]
    pub fn holdbacks(&self) -> &[Holdback] {
        &self.meta.holdbacks
    }
}
