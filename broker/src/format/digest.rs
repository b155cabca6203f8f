//! The state digest: a hash that is equal on replicas that hold the same records.
//!
//! It covers the records' stored messages, never their memory layout, so a snapshot is verified as
//! it is read, before any record is converted.
//!
//! The lower 56 bits are 64-bit FNV-1a over all records in snapshot order, folded. Each record
//! contributes its length (4 bytes, little endian) and its stored message with the spec position set
//! to 0. A run is followed by the FNV-1a of its spec's message (8 bytes). Piece boundaries do not
//! affect the digest. The top byte is [`DIGEST_VERSION`].

use std::sync::Arc;

use mete_model::TaskSpec;
use mete_proto::internal::v1::snapshot_part::Part as Stored;
use mete_proto::internal::v1::{SnapshotPart, SnapshotPiece};
use mete_proto::types::v1 as wire;
use mete_state::Part;
use prost::Message;

use super::read::Positions;
use super::snapshot_write::put_part;

/// Rises when a release stores the same state in other messages than the release before it, because
/// their masters then cannot compare digests.
pub const DIGEST_VERSION: u8 = 2;

/// Size at which the cache of spec hashes is cleared.
const MAX_CACHED_SPECS: usize = 4_096;

/// The lower 56 bits.
const HASH: u64 = u64::MAX >> 8;

/// The digest of a state's records, in the form that this release writes.
pub fn digest(parts: impl Iterator<Item = Part>) -> u64 {
    let mut digest = Digest::default();
    let (mut positions, mut specs) = (Positions::<Arc<TaskSpec>>::default(), Vec::new());
    for part in parts {
        if digest.specs.len() >= MAX_CACHED_SPECS {
            positions = Positions::default();
            digest.specs.clear();
        }
        let mut stored = put_part(&part, &mut positions, &mut specs);
        digest.specs.extend(specs.drain(..).map(|it| hash_of(&it)));
        digest.add(&mut stored);
    }
    digest.finish()
}

/// Whether a master with this digest stores its state as this release does.
#[must_use]
pub fn is_comparable(digest: u64) -> bool {
    digest >> 56 == u64::from(DIGEST_VERSION)
}

/// Whether a snapshot that was `written` with one digest can have the records that were `read`. A
/// later release may have fields that this one skips, so only the checksums cover its snapshots.
#[must_use]
pub fn verifies(written: u64, read: u64) -> bool {
    written >> 56 > u64::from(DIGEST_VERSION) || written & HASH == read & HASH
}

/// The digest of the stored messages so far.
#[derive(Debug, Default)]
pub(super) struct Digest {
    hash: Fnv,
    /// The hash of the spec at each position.
    specs: Vec<u64>,
    message: Vec<u8>,
}

impl Digest {
    /// Adds the records of a piece, and leaves it as it was.
    pub(super) fn add_piece(&mut self, piece: &mut SnapshotPiece) {
        self.specs = piece.specs.iter().map(hash_of).collect();
        piece.parts.iter_mut().for_each(|part| self.add(part));
    }

    fn add(&mut self, part: &mut SnapshotPart) {
        let position = spec_position(part).map(std::mem::take);
        self.message.clear();
        part.encode(&mut self.message)
            .expect("memory takes any message");
        let length = u32::try_from(self.message.len()).unwrap_or(u32::MAX);
        self.hash.write(&length.to_le_bytes());
        self.hash.write(&self.message);
        if let (Some(field), Some(position)) = (spec_position(part), position) {
            *field = position;
            if let Some(spec) = self.specs.get(position as usize) {
                self.hash.write(&spec.to_le_bytes());
            }
        }
    }

    pub(super) fn finish(&self) -> u64 {
        let Fnv(hash) = self.hash;
        (u64::from(DIGEST_VERSION) << 56) | ((hash ^ (hash >> 56)) & HASH)
    }
}

fn spec_position(part: &mut SnapshotPart) -> Option<&mut u32> {
    match &mut part.part {
        Some(Stored::Run(run) | Stored::History(run)) => Some(&mut run.spec),
        _ => None,
    }
}

fn hash_of(spec: &wire::TaskSpec) -> u64 {
    let mut hash = Fnv::default();
    hash.write(&spec.encode_to_vec());
    hash.0
}

/// FNV-1a, 64 bits.
#[derive(Debug)]
struct Fnv(u64);

impl Default for Fnv {
    fn default() -> Self {
        Self(0xcbf2_9ce4_8422_2325)
    }
}

impl Fnv {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
}
