//! The state digest: a hash that is equal on replicas that hold the same records.
//!
//! The digest is stored and sent with each snapshot, so it is a stable format. It is computed from
//! the records' stored messages, never from their memory layout. Its top byte is the algorithm's
//! version, so a later release can change the algorithm and still verify old digests.
//!
//! Version 1 is 64-bit FNV-1a over all records in snapshot order, folded into the lower 56 bits.
//! Each record contributes its length (4 bytes, little endian) and its stored message with the spec
//! position set to 0. A run is followed by the FNV-1a of its spec's message (8 bytes). Piece
//! boundaries do not affect the digest.

use std::sync::Arc;

use mete_model::ExtendedSpec;
use mete_proto::internal::v1::SnapshotPart;
use mete_proto::internal::v1::snapshot_part::Part as Stored;
use mete_proto::types::v1 as wire;
use mete_state::Part;
use prost::Message;

use super::read::Positions;
use super::snapshot_write::put_part;

/// The digest version that this release writes, and the only one that it can verify.
pub const DIGEST_VERSION: u8 = 1;

/// Size at which the cache of spec hashes is cleared.
const MAX_CACHED_SPECS: usize = 4_096;

/// The lower 56 bits.
const HASH: u64 = u64::MAX >> 8;

/// The digest of a state's records, in the form that this release writes.
pub fn digest(parts: impl Iterator<Item = Part>) -> u64 {
    let mut specs = Specs::default();
    let (mut hash, mut message) = (Fnv::default(), Vec::new());
    for part in parts {
        let (stored, spec) = specs.take(&part);
        message.clear();
        // Writing to a vector cannot fail.
        stored
            .encode(&mut message)
            .expect("memory takes any message");
        let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
        hash.write(&length.to_le_bytes());
        hash.write(&message);
        if let Some(spec) = spec {
            hash.write(&spec.to_le_bytes());
        }
    }
    let Fnv(hash) = hash;
    (u64::from(DIGEST_VERSION) << 56) | ((hash ^ (hash >> 56)) & HASH)
}

/// Whether this release can compute a digest of this version.
#[must_use]
pub fn knows_digest_version(digest: u64) -> bool {
    digest >> 56 == u64::from(DIGEST_VERSION)
}

/// The specs seen so far, each encoded and hashed once.
#[derive(Default)]
struct Specs {
    positions: Positions<Arc<ExtendedSpec>>,
    list: Vec<wire::TaskSpec>,
    hashes: Vec<u64>,
}

impl Specs {
    /// A record's message with the spec position zeroed, and the spec's hash.
    fn take(&mut self, part: &Part) -> (SnapshotPart, Option<u64>) {
        if self.list.len() >= MAX_CACHED_SPECS {
            *self = Self::default();
        }
        let mut stored = put_part(part, &mut self.positions, &mut self.list);
        for spec in self.list.iter().skip(self.hashes.len()) {
            let mut hash = Fnv::default();
            hash.write(&spec.encode_to_vec());
            self.hashes.push(hash.0);
        }
        let position = match &mut stored.part {
            Some(Stored::Run(run) | Stored::History(run)) => std::mem::take(&mut run.spec),
            _ => return (stored, None),
        };
        let index = usize::try_from(position).unwrap_or(usize::MAX);
        (stored, self.hashes.get(index).copied())
    }
}

/// FNV-1a, 64 bits.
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
