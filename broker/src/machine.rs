//! Adapts the replicated [`State`] to the replica's [`Machine`] trait.
//!
//! This is the only writer of the shared state. An entry that cannot be decoded ends the process,
//! because a replica that skipped a committed command would diverge. A command that raises the
//! level beyond this release is an error and is not applied.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::sync::Arc;

use mete_model::Timestamp;
use mete_state::{Command, LEVEL, Outcome, Part, Rejection, State};
use parking_lot::RwLock;

use crate::format;
use crate::replica::{Encoding, Image, Machine, RestoreError};
use crate::state_checks::StateChecks;
use crate::store::TooNew;

/// The state, shared between the loop and readers.
pub type SharedState = Arc<RwLock<State>>;

/// An applied command and its outcome.
#[derive(Clone, Debug)]
pub struct AppliedCommand {
    /// Its log index.
    pub revision: u64,
    /// The state's clock after it.
    pub at: Timestamp,
    /// The command.
    pub command: Command,
    /// Its outcome, or the rejection.
    pub result: Result<Outcome, Rejection>,
}

/// The state behind its lock.
#[derive(Debug)]
pub struct StateMachine {
    state: SharedState,
    /// The highest level of commands that it applies.
    max_level: u32,
    checks: StateChecks,
    /// Whether state checks run on a thread or inline.
    encoding: Encoding,
}

impl StateMachine {
    /// A machine with an empty state.
    #[must_use]
    pub fn new() -> Self {
        Self::of(State::new())
    }

    /// The initial machine of a new cluster, identical on all founders. An existing store replaces
    /// it.
    #[must_use]
    pub fn founding(founders: &BTreeMap<u64, String>) -> Self {
        Self::of(State::founded(founders))
    }

    /// A machine with this state.
    #[must_use]
    pub fn of(state: State) -> Self {
        Self {
            state: Arc::new(RwLock::new(state)),
            max_level: LEVEL,
            checks: StateChecks::default(),
            encoding: Encoding::Thread,
        }
    }

    /// Sets whether state checks run on a thread or inline.
    #[must_use]
    pub fn encoding(self, encoding: Encoding) -> Self {
        Self { encoding, ..self }
    }

    /// Sets the highest level that the machine applies.
    #[must_use]
    pub fn with_max_level(self, level: u32) -> Self {
        Self {
            max_level: level,
            ..self
        }
    }

    /// The results of the state checks.
    #[must_use]
    pub fn checks(&self) -> StateChecks {
        self.checks.clone()
    }

    /// The state, for readers.
    #[must_use]
    pub fn shared(&self) -> SharedState {
        Arc::clone(&self.state)
    }
}

impl Default for StateMachine {
    fn default() -> Self {
        Self::new()
    }
}

impl Machine for StateMachine {
    /// Boxed, because it is large and moved often.
    type Outcome = Box<AppliedCommand>;
    type Image = StateImage;

    fn apply(
        &mut self,
        index: u64,
        _term: u64,
        command: &[u8],
    ) -> Result<Box<AppliedCommand>, TooNew> {
        let stamped = match format::decode_command(command) {
            Ok(stamped) => stamped,
            Err(error) => panic!("entry {index} of the log cannot be applied: {error}"),
        };
        if let Command::RaiseLevel { level } = stamped.command {
            check_level(level, self.max_level)?;
        }
        let mut state = self.state.write();
        let before = state.clock();
        let result = state.apply(index, &stamped);
        let at = state.clock();
        if self.checks.is_due(before, at) {
            let copy = state.clone();
            drop(state);
            self.checks.run(index, copy, self.encoding);
        }
        Ok(Box::new(AppliedCommand {
            revision: index,
            at,
            command: stamped.command,
            result,
        }))
    }

    fn image(&self) -> StateImage {
        let state = self.state.read();
        StateImage(state.clone())
    }

    fn restore(&mut self, source: &mut dyn Read, digest: u64) -> Result<(), RestoreError> {
        let restored = restore(source, digest, self.max_level)?;
        let mut state = self.state.write();
        *state = restored;
        Ok(())
    }
}

/// A point-in-time copy of the state, to be encoded on another thread.
#[derive(Debug)]
pub struct StateImage(pub State);

impl Image for StateImage {
    fn digest(&self) -> u64 {
        format::digest(self.0.to_parts())
    }

    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        format::write_parts(self.0.to_parts(), out)
    }
}

fn check_level(level: u32, max_level: u32) -> Result<(), TooNew> {
    if level > max_level {
        return Err(TooNew {
            level,
            known: max_level,
        });
    }
    Ok(())
}

fn restore(source: &mut dyn Read, written: u64, max_level: u32) -> Result<State, RestoreError> {
    let mut failed: Option<RestoreError> = None;
    let mut reader = format::PartsReader::new(source);
    let parts = reader.by_ref().map_while(|part| {
        let read = part.map_err(|error| RestoreError::Content(error.to_string()));
        // The meta record comes first, so the level is checked before any newer record is read.
        let checked = read.and_then(|part| {
            if let Part::Meta(meta) = &part {
                check_level(meta.level, max_level)?;
            }
            Ok(part)
        });
        checked.map_err(|error| failed = Some(error)).ok()
    });
    let restored = State::from_parts(parts);
    if let Some(failed) = failed {
        return Err(failed);
    }
    let restored = restored.map_err(|error| RestoreError::Content(error.to_string()))?;
    let found = reader.digest();
    if !format::verifies(written, found) {
        return Err(RestoreError::Digest { written, found });
    }
    Ok(restored)
}

#[cfg(test)]
mod tests;
