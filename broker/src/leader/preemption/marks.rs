//! The role that covers each owned task. Tasks without an entry are borrowed.

use std::collections::BTreeMap;

use mete_allocator::schedule::RunKey;
use mete_model::{FrameworkId, RolePath, RunId};
use mete_state::State;

#[derive(Clone, Debug, Default)]
pub(crate) struct Marks(BTreeMap<FrameworkId, BTreeMap<RunId, RolePath>>);

impl Marks {
    pub(crate) fn of(&self, framework: FrameworkId, run: &RunId) -> Option<&RolePath> {
        self.0.get(&framework)?.get(run)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Applies the scheduler's changes, and forgets the runs that the state no longer has.
    pub(super) fn update(&mut self, changes: Vec<(RunKey, Option<RolePath>)>, state: &State) {
        for ((framework, run), mark) in changes {
            let marks = self.0.entry(framework).or_default();
            match mark {
                Some(role) => marks.insert(run, role),
                None => marks.remove(&run),
            };
        }
        self.0.retain(|framework, marks| {
            if marks.len() > state.run_count(*framework) {
                marks.retain(|run, _| state.run(*framework, run).is_some());
            }
            !marks.is_empty()
        });
    }
}
