//! The stored formats: converts commands and the state to and from protobuf bytes.
//!
//! Every later release must read what this one writes; `tests/corpus` pins that. Messages change
//! only by addition, and a `format` number rises when an older release could misread new data.
//! Damaged bytes give a typed error, never a panic.
//!
//! Checksums and files belong to [`crate::store`].

mod accounting;
mod bill;
pub mod command;
mod digest;
mod edit;
mod holdbacks;
mod launch;
mod marks;
mod migrate;
pub(crate) mod policy;
mod read;
mod recent_usage;
mod settings;
pub mod snapshot;
mod snapshot_read;
mod snapshot_write;
mod status;
mod ticket;
mod timeline;
mod verdict;

use mete_proto::convert::Faults;

pub use command::{decode_command, encode_command};
pub use digest::{DIGEST_VERSION, digest, is_comparable, verifies};
pub use snapshot::{PartsReader, SnapshotError, write_parts};

/// The format of commands that this release writes, and the highest it reads.
pub const COMMAND_FORMAT: u32 = 1;

/// The format of snapshots that this release writes, and the highest it reads.
pub const SNAPSHOT_FORMAT: u32 = 1;

/// Why stored bytes cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    /// The bytes are not a valid protobuf message.
    #[error("stored {what} of {size} bytes is damaged: {source}")]
    Damaged {
        /// The kind of data.
        what: &'static str,
        /// Its size in bytes.
        size: usize,
        /// Where reading stopped.
        source: prost::DecodeError,
    },
    /// Written by a newer release.
    #[error(
        "stored {what} has format {found}, this release reads formats 1 to {known}; \
         start the release that wrote it, or a later one"
    )]
    Newer {
        /// The kind of data.
        what: &'static str,
        /// The format of the bytes.
        found: u32,
        /// The highest that this release reads.
        known: u32,
    },
    /// The message decodes, but its fields are invalid.
    #[error("stored {what} is invalid: {faults}")]
    Meaningless {
        /// The kind of data.
        what: &'static str,
        /// Every field that is wrong.
        faults: Faults,
    },
}

fn check_format(what: &'static str, found: u32, known: u32) -> Result<(), FormatError> {
    if found == 0 || found > known {
        return Err(FormatError::Newer { what, found, known });
    }
    Ok(())
}
