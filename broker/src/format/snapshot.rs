//! Encodes the state's records as a stream of length-prefixed pieces, and decodes it.
//!
//! A piece is a length (4 bytes, little endian) and a message of about [`PIECE`] bytes. The last
//! piece holds the record count, so truncation is detected. Only one piece is buffered at a time.

use std::collections::HashSet;
use std::io::{self, Read, Write};
use std::sync::Arc;

use mete_model::TaskSpec;
use mete_proto::internal::v1 as stored;
use mete_state::Part;
use prost::Message;

use super::digest::Digest;
use super::read::Positions;
use super::snapshot_write::put_part;
use super::{FormatError, SNAPSHOT_FORMAT, check_format};

/// Bytes of a piece at which the next one begins.
pub const PIECE: usize = 1 << 20;

/// The largest piece that is read: a full one, and one record as large as a record can be.
pub const LARGEST_PIECE: usize = 16 << 20;

const WHAT: &str = "snapshot piece";

/// Why a snapshot cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The source failed, or ended in the middle of a piece.
    #[error("cannot read piece {piece} of the snapshot")]
    Read {
        /// Counted from 0.
        piece: u64,
        /// The cause.
        source: io::Error,
    },
    /// A piece's declared size exceeds the limit.
    #[error(
        "piece {piece} of the snapshot declares {size} bytes, above the limit of {LARGEST_PIECE}"
    )]
    TooLarge {
        /// Counted from 0.
        piece: u64,
        /// The declared size.
        size: u32,
    },
    /// A piece cannot be read.
    #[error("piece {piece} of the snapshot: {source}")]
    Format {
        /// Counted from 0.
        piece: u64,
        /// The cause.
        source: FormatError,
    },
    /// The trailer does not match the content.
    #[error("the snapshot ends after {found} records but was written with {written}")]
    Count {
        /// Records read.
        found: u64,
        /// Records declared in the trailer.
        written: u64,
    },
}

/// Writes records as a stream of pieces.
pub fn write_parts(parts: impl Iterator<Item = Part>, out: &mut dyn Write) -> io::Result<()> {
    let mut total: u64 = 0;
    let mut piece = Piece::default();
    for part in parts {
        total = total.saturating_add(1);
        piece.add(&part)?;
        if piece.parts.len() + piece.specs.len() >= PIECE {
            std::mem::take(&mut piece).write(None, out)?;
        }
    }
    piece.write(Some(total), out)
}

/// The fields of a `SnapshotPiece`, encoded one value at a time. As structs, the records of a piece
/// would take twenty times its size.
#[derive(Debug, Default)]
struct Piece {
    parts: Vec<u8>,
    specs: Vec<u8>,
    positions: Positions<Arc<TaskSpec>>,
}

impl Piece {
    fn add(&mut self, part: &Part) -> io::Result<()> {
        let [mut parts, mut specs] = <[stored::SnapshotPiece; 2]>::default();
        parts.parts = vec![put_part(part, &mut self.positions, &mut specs.specs)];
        parts.encode(&mut self.parts)?;
        Ok(specs.encode(&mut self.specs)?)
    }

    /// Protobuf reads concatenated messages as one.
    fn write(self, total: Option<u64>, out: &mut dyn Write) -> io::Result<()> {
        let [mut head, mut end] = <[stored::SnapshotPiece; 2]>::default();
        (head.format, end.total) = (SNAPSHOT_FORMAT, total);
        let (head, end) = (head.encode_to_vec(), end.encode_to_vec());
        let fields = [head, self.parts, self.specs, end];
        let size = u32::try_from(fields.iter().map(Vec::len).sum::<usize>())
            .map_err(|_| io::Error::other("a snapshot piece exceeds 4 GiB"))?;
        out.write_all(&size.to_le_bytes())?;
        fields.iter().try_for_each(|it| out.write_all(it))
    }
}

/// Reads the records of a snapshot one by one; specs that are equal are shared again.
///
/// Iteration ends after the first error.
#[derive(Debug)]
pub struct PartsReader<R> {
    source: R,
    ready: std::vec::IntoIter<Part>,
    specs: HashSet<Arc<TaskSpec>>,
    digest: Digest,
    piece: u64,
    found: u64,
    ended: bool,
}

impl<R: Read> PartsReader<R> {
    /// Begins to read.
    pub fn new(source: R) -> Self {
        Self {
            source,
            ready: Vec::new().into_iter(),
            specs: HashSet::new(),
            digest: Digest::default(),
            piece: 0,
            found: 0,
            ended: false,
        }
    }

    /// The digest of the stored messages that were read so far.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.digest.finish()
    }

    fn next_piece(&mut self) -> Result<(), SnapshotError> {
        let piece = self.piece;
        let bytes = self.read_bytes()?;
        let (parts, total) = decode_piece(&bytes, &mut self.specs, &mut self.digest)
            .map_err(|source| SnapshotError::Format { piece, source })?;
        self.piece = piece.saturating_add(1);
        let count = u64::try_from(parts.len()).unwrap_or(u64::MAX);
        self.found = self.found.saturating_add(count);
        self.ready = parts.into_iter();
        if let Some(written) = total {
            self.ended = true;
            if written != self.found {
                let found = self.found;
                return Err(SnapshotError::Count { found, written });
            }
        }
        Ok(())
    }

    fn read_bytes(&mut self) -> Result<Vec<u8>, SnapshotError> {
        let piece = self.piece;
        let failed = |source| SnapshotError::Read { piece, source };
        let mut size = [0; 4];
        self.source.read_exact(&mut size).map_err(failed)?;
        let size = u32::from_le_bytes(size);
        let length = usize::try_from(size).unwrap_or(usize::MAX);
        if length > LARGEST_PIECE {
            return Err(SnapshotError::TooLarge { piece, size });
        }
        let mut bytes = vec![0; length];
        self.source.read_exact(&mut bytes).map_err(failed)?;
        Ok(bytes)
    }
}

impl<R: Read> Iterator for PartsReader<R> {
    type Item = Result<Part, SnapshotError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(part) = self.ready.next() {
                return Some(Ok(part));
            }
            if self.ended {
                return None;
            }
            if let Err(error) = self.next_piece() {
                self.ended = true;
                self.ready = Vec::new().into_iter();
                return Some(Err(error));
            }
        }
    }
}

fn decode_piece(
    bytes: &[u8],
    interned: &mut HashSet<Arc<TaskSpec>>,
    digest: &mut Digest,
) -> Result<(Vec<Part>, Option<u64>), FormatError> {
    let mut piece =
        stored::SnapshotPiece::decode(bytes).map_err(|source| FormatError::Damaged {
            what: WHAT,
            size: bytes.len(),
            source,
        })?;
    check_format(WHAT, piece.format, SNAPSHOT_FORMAT)?;
    digest.add_piece(&mut piece);
    let total = piece.total;
    mete_proto::convert::whole(|faults| super::snapshot_read::read_piece(piece, interned, faults))
        .map(|parts| (parts, total))
        .map_err(|faults| FormatError::Meaningless { what: WHAT, faults })
}
