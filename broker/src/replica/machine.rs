//! The state machine interface that a replica drives: command bytes in, outcomes out.
//!
//! The master implements [`Machine`] over the real state, and tests over a list. The replica never
//! interprets a command.

use std::io::{self, Read, Write};

use thiserror::Error;

use crate::store::TooNew;

/// The replicated machine behind a [`crate::replica::Replica`].
///
/// `apply` must be deterministic. A rejected command is an outcome, not an error. The only error is
/// a command of an unknown level. That, like a bug, must end the process, because a replica that
/// skipped a committed command would diverge.
pub trait Machine {
    /// The result of an applied command, which is returned to its proposer.
    type Outcome;
    /// A consistent copy of the machine, cheap to take and encoded on another thread.
    type Image: Image;

    /// Applies the command that was committed at `index` in `term`.
    ///
    /// # Errors
    /// [`TooNew`]: nothing was applied, and nothing after it may be.
    fn apply(&mut self, index: u64, term: u64, command: &[u8]) -> Result<Self::Outcome, TooNew>;

    /// Takes a consistent copy for a snapshot. Called on the loop's thread: keep it cheap.
    fn image(&self) -> Self::Image;

    /// Replaces the whole machine by what a snapshot holds. `source` ends where the snapshot ends.
    ///
    /// # Errors
    /// [`RestoreError`] if the bytes cannot be read as a snapshot with this `digest`; the machine may
    /// then be half changed and the caller must not go on with it.
    fn restore(&mut self, source: &mut dyn Read, digest: u64) -> Result<(), RestoreError>;
}

/// A copy of the machine that can be encoded on another thread.
pub trait Image: Send + 'static {
    /// A stable hash of the content, equal on all replicas that applied the same commands.
    fn digest(&self) -> u64;

    /// Writes the copy in the form that [`Machine::restore`] reads.
    ///
    /// # Errors
    /// Only the errors of `out`.
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()>;
}

/// Why a snapshot cannot be restored.
#[derive(Debug, Error)]
pub enum RestoreError {
    /// Reading the snapshot failed, or its checksum does not match.
    #[error("cannot read the snapshot")]
    Read(#[from] io::Error),
    /// It needs a newer release.
    #[error(transparent)]
    TooNew(#[from] TooNew),
    /// The bytes are intact, but not in a format that this release knows.
    #[error("cannot decode the snapshot: {0}")]
    Content(String),
    /// The restored machine differs from the one that was written.
    #[error(
        "the restored state has digest {found:016x}, but the snapshot was written with \
         {written:016x}; this release decodes it differently from the release that wrote it"
    )]
    Digest {
        /// Digest in the snapshot's footer.
        written: u64,
        /// Digest of what was restored.
        found: u64,
    },
}
