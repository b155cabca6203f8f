//! Sets how long usage records are kept.

use mete_model::Span;

use super::validate::Faults;
use super::{ApplyContext, Plan, masters};
use crate::ACCOUNTING_LEVEL;
use crate::effect::Verdict;
use crate::limits::USAGE_RETENTION_DAYS;
use crate::rejection::Rejection;
use crate::state::{Preview, State};

#[derive(Debug)]
pub(crate) struct SetRetention(Span);

pub(crate) fn set_retention(
    state: &State,
    retention: Span,
    actor: &str,
) -> Result<SetRetention, Rejection> {
    masters::require_level(state, ACCOUNTING_LEVEL, "accounting")?;
    let mut faults = Faults::default();
    faults.short_text("actor", actor);
    faults.result()?;
    if !(Span::days(1)..=Span::days(USAGE_RETENTION_DAYS)).contains(&retention) {
        let fault = format!("must be 1 to {USAGE_RETENTION_DAYS} days, not {retention}");
        return Err(Rejection::field("retention", fault));
    }
    Ok(SetRetention(retention))
}

impl Plan for SetRetention {
    fn preview(&self) -> Preview {
        Preview::Change
    }

    fn write(self, state: &mut State, _: &mut ApplyContext) -> Verdict {
        if let Some(window) = &mut state.accounting.window {
            window.retention = self.0;
        }
        Verdict::Done
    }
}
