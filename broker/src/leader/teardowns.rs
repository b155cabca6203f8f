//! Continues the teardowns that have more tasks than one command kills.
//!
//! Kills go out only as fast as tasks end. Otherwise their statuses would queue up ahead of the agents'
//! heartbeats.

use std::collections::BTreeMap;

use mete_model::{FrameworkId, Span};
use mete_state::limits::TEARDOWN_BATCH;
use mete_state::{Command, State};

use crate::event::Monotonic;

/// How long tasks that do not end, as on an unreachable node, hold up the next batch.
const MAX_WAIT: Span = Span::seconds(5);
/// A leader that is behind waits longer by this multiple of its lag.
const LAG_FACTOR: u64 = 10;

/// When a framework's next batch is due.
#[derive(Clone, Copy, Debug)]
struct Pace {
    /// The number of runs that may be left by then.
    runs: usize,
    last_batch: Monotonic,
}

impl Pace {
    fn new(runs: usize, now: Monotonic) -> Self {
        Self {
            runs: runs.saturating_sub(TEARDOWN_BATCH / 2),
            last_batch: now,
        }
    }

    fn take_turn(&mut self, runs: usize, now: Monotonic, lag: Span) -> bool {
        if runs <= self.runs {
            self.runs = self.runs.saturating_sub(TEARDOWN_BATCH);
            self.last_batch = now;
        } else if now.since(self.last_batch)
            >= MAX_WAIT.0.saturating_add(lag.0.saturating_mul(LAG_FACTOR))
        {
            *self = Self::new(runs, now);
        } else {
            return false;
        }
        true
    }
}

/// The torn-down frameworks that may have tasks left to kill.
#[derive(Debug)]
pub(crate) struct Teardowns(BTreeMap<FrameworkId, Pace>);

impl Teardowns {
    pub(crate) fn begin(state: &State, now: Monotonic) -> Self {
        let mut all = Self(BTreeMap::new());
        for tombstone in state.tombstones() {
            all.add(tombstone.framework, state, now);
        }
        all
    }

    pub(crate) fn add(&mut self, framework: FrameworkId, state: &State, now: Monotonic) {
        self.0
            .entry(framework)
            .or_insert_with(|| Pace::new(state.runs(framework).count(), now));
    }

    /// The commands that kill the batches that are due.
    pub(crate) fn due(&mut self, state: &State, now: Monotonic, lag: Span) -> Vec<Command> {
        let mut commands = Vec::new();
        self.0.retain(|&framework, pace| {
            let is_unfinished = state.runs_to_tear_down(framework).next().is_some();
            if is_unfinished && pace.take_turn(state.runs(framework).count(), now, lag) {
                commands.push(Command::ExpireFramework {
                    framework,
                    incarnation: 0,
                });
            }
            is_unfinished
        });
        commands
    }
}
