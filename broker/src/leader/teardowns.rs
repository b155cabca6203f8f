//! Continues the teardowns that have more tasks than one command kills.

use std::collections::BTreeSet;

use mete_model::FrameworkId;
use mete_state::{Command, State};

/// The torn-down frameworks that may have tasks left to kill.
#[derive(Debug)]
pub(crate) struct Teardowns(BTreeSet<FrameworkId>);

impl Teardowns {
    pub(crate) fn begin(state: &State) -> Self {
        Self(state.tombstones().map(|it| it.framework).collect())
    }

    pub(crate) fn add(&mut self, framework: FrameworkId) {
        self.0.insert(framework);
    }

    /// The commands that kill each framework's next batch.
    pub(crate) fn next_batches(&mut self, state: &State) -> impl Iterator<Item = Command> {
        self.0
            .retain(|it| state.runs_to_tear_down(*it).next().is_some());
        self.0.iter().map(|&framework| Command::ExpireFramework {
            framework,
            incarnation: 0,
        })
    }
}
