//! Writes access records, all or none.

use mete_model::Code;

use super::{ApplyContext, Plan, masters, preview_of};
use crate::ACCESS_LEVEL;
use crate::access::AccessWrite;
use crate::effect::Verdict;
use crate::limits::ACCESS_RECORDS;
use crate::rejection::Rejection;
use crate::state::{Preview, State};

#[derive(Debug)]
pub(crate) struct Writes<'a>(&'a [AccessWrite]);

pub(crate) fn write<'a>(state: &State, writes: &'a [AccessWrite]) -> Result<Writes<'a>, Rejection> {
    masters::require_level(state, ACCESS_LEVEL, "secure clusters")?;
    if let Some(stale) = writes.iter().find(|it| state.access(&it.key) != it.old) {
        let detail = format!("{} has changed meanwhile; try again", stale.key);
        return Err(Rejection::new(Code::Conflict, detail));
    }
    if state.access.len() >= ACCESS_RECORDS && writes.iter().any(|it| it.old.is_empty()) {
        let detail = format!("the limit of {ACCESS_RECORDS} members and tokens is reached");
        return Err(Rejection::new(Code::Busy, detail));
    }
    Ok(Writes(writes))
}

impl Plan for Writes<'_> {
    fn preview(&self) -> Preview {
        preview_of(self.0.iter().any(|it| it.old != it.new), &Verdict::Done)
    }

    fn write(self, state: &mut State, _: &mut ApplyContext) -> Verdict {
        for AccessWrite { key, new, .. } in self.0 {
            if new.is_empty() {
                state.access.remove(key);
            } else {
                state.access.insert(key.clone(), new.clone());
            }
        }
        Verdict::Done
    }
}
