//! The snapshot file format, in which every byte is covered by a checksum.
//!
//! ```text
//! header  magic "metesnap", version, cluster, index, term, membership, CRC32C
//! piece   'p', length ≤ 1 MiB, CRC32C, content          (repeated)
//! footer  'f', number of pieces, bytes, digest, CRC32C
//! ```
//!
//! A file is written as `snap-….new`, synced and renamed, and its directory is synced before the
//! log refers to it. A finished name is therefore always complete, and a file that no record refers
//! to is left over from a crash. The exception is `snap-….part-…`, a partially received snapshot,
//! whose transfer resumes after its last valid piece, even across a restart.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Seek as _, SeekFrom, Write};
use std::path::{Path, PathBuf};

use crate::store::chunk::{Reader, RecordError, put_applied};
use crate::store::error::no_room;
use crate::store::layout;
use crate::store::{
    Applied, ClusterId, MaintenanceError, Manifest, Origin, SnapshotSource, SnapshotWriter,
};

const MAGIC: &[u8; 8] = b"metesnap";
const VERSION: u8 = 1;
/// The most content bytes of one piece.
const PIECE_BYTES: usize = 1 << 20;
/// What a full piece takes in the file: its tag, length and checksum come first.
const PIECE_ON_DISK: u64 = 9 + PIECE_BYTES as u64;
/// Bounds what a damaged header can make a reader allocate.
const HEADER_LIMIT: u32 = 1 << 20;

/// Writes the snapshot format to any sink, such as a file or a backup stream.
#[derive(Debug)]
pub struct Framed<W> {
    out: W,
    piece: Vec<u8>,
    pieces: u64,
    bytes: u64,
}

impl<W: Write> Framed<W> {
    /// Begins with the header.
    pub fn begin(mut out: W, cluster: &ClusterId, at: &Applied) -> io::Result<Self> {
        out.write_all(&header(cluster, at))?;
        Ok(Self {
            out,
            piece: Vec::with_capacity(PIECE_BYTES),
            pieces: 0,
            bytes: 0,
        })
    }

    /// Ends with the footer and gives `out` back with the number of content bytes.
    pub fn end(mut self, digest: u64) -> io::Result<(W, u64)> {
        self.complete(digest)?;
        Ok((self.out, self.bytes))
    }

    fn complete(&mut self, digest: u64) -> io::Result<()> {
        if !self.piece.is_empty() {
            self.write_piece()?;
        }
        self.out
            .write_all(&footer(self.pieces, self.bytes, digest))?;
        self.out.flush()
    }

    fn write_piece(&mut self) -> io::Result<()> {
        // A piece never exceeds PIECE_BYTES, which fits.
        let length = u32::try_from(self.piece.len()).unwrap_or(u32::MAX);
        self.out.write_all(b"p")?;
        self.out.write_all(&length.to_le_bytes())?;
        self.out
            .write_all(&crc32c::crc32c(&self.piece).to_le_bytes())?;
        self.out.write_all(&self.piece)?;
        self.pieces += 1;
        self.piece.clear();
        Ok(())
    }
}

impl<W: Write> Write for Framed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = PIECE_BYTES - self.piece.len();
        let taken = bytes.get(..room).unwrap_or(bytes);
        self.piece.extend_from_slice(taken);
        self.bytes += taken.len() as u64;
        if self.piece.len() == PIECE_BYTES {
            self.write_piece()?;
        }
        Ok(taken.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes one snapshot file. Dropped before it is finished, it leaves nothing, unless it was
/// resumed and no write has failed; a process that dies leaves a `.new` file, which the next start
/// deletes.
#[derive(Debug)]
pub struct FileWriter {
    dir: PathBuf,
    unfinished: PathBuf,
    framed: Framed<BufWriter<File>>,
    cluster: ClusterId,
    manifest: Manifest,
    /// So much stays free: the log must never find the disk full.
    floor_bytes: u64,
    /// What this leaves on the disk if nobody finishes it.
    left: Option<PathBuf>,
    /// That is kept for the next attempt.
    is_kept: bool,
}

impl Drop for FileWriter {
    fn drop(&mut self) {
        let Some(left) = self.left.as_ref().filter(|_| !self.is_kept) else {
            return;
        };
        if let Err(error) = fs::remove_file(left) {
            let path = left.display();
            tracing::warn!(%path, %error, "cannot delete an unfinished snapshot; the next start removes it");
        }
    }
}

impl FileWriter {
    /// Begins the file for the machine at `at` in the store's directory.
    pub fn create(
        dir: &Path,
        cluster: &ClusterId,
        at: &Applied,
        origin: Origin,
    ) -> io::Result<Self> {
        let file = layout::snapshot_name(at.index, origin);
        let unfinished = dir.join(format!("{file}.new"));
        let file_made = File::create(&unfinished)?;
        let left = Some(unfinished.clone());
        let framed = Framed::begin(BufWriter::new(file_made), cluster, at)?;
        let manifest = Manifest {
            file,
            at: at.clone(),
            bytes: 0,
            digest: 0,
        };
        Ok(Self {
            dir: dir.to_owned(),
            unfinished,
            framed,
            cluster: *cluster,
            manifest,
            floor_bytes: 0,
            left,
            is_kept: false,
        })
    }

    /// Gives up as soon as the disk has less than this free.
    #[must_use]
    pub fn leaving_free(mut self, floor_bytes: u64) -> Self {
        self.floor_bytes = floor_bytes;
        self
    }

    /// Reuses the file of an earlier attempt, or renames the new one so that a later attempt finds
    /// it.
    fn go_on(&mut self, bytes: u64, digest: u64) -> io::Result<u64> {
        let at = &self.manifest.at;
        let name = layout::part_name(at.index, bytes, digest);
        let part = self.dir.join(name);
        self.framed.out.flush()?;
        let header = self.framed.out.get_mut().stream_position()?;
        let cluster = self.cluster;
        let pieces = whole_pieces(&part, &cluster, at).unwrap_or(0);
        if pieces == 0 {
            layout::drop_parts(&self.dir, u64::MAX);
            fs::rename(&self.unfinished, &part)?;
        } else {
            let mut file = File::options().write(true).open(&part)?;
            let end = header.saturating_add(pieces.saturating_mul(PIECE_ON_DISK));
            file.set_len(end)?;
            file.seek(SeekFrom::Start(end))?;
            self.framed.out = BufWriter::new(file);
            fs::remove_file(&self.unfinished)?;
        }
        self.framed.pieces = pieces;
        self.framed.bytes = pieces.saturating_mul(PIECE_BYTES as u64);
        self.left = Some(part.clone());
        self.unfinished = part;
        self.is_kept = true;
        Ok(self.framed.bytes)
    }

    /// To be asked before a piece goes to the disk.
    fn look_for_room(&self) -> io::Result<()> {
        let free = layout::free_bytes(&self.dir)?;
        let wanted = self.floor_bytes.saturating_add(PIECE_BYTES as u64);
        if free < wanted {
            return Err(no_room(free, wanted));
        }
        Ok(())
    }

    fn complete(&mut self, digest: u64) -> io::Result<()> {
        self.look_for_room()?;
        self.framed.complete(digest)?;
        (self.manifest.digest, self.manifest.bytes) = (digest, self.framed.bytes);
        self.framed.out.get_ref().sync_all()?;
        let finished = self.dir.join(&self.manifest.file);
        fs::rename(&self.unfinished, &finished)?;
        (self.left, self.is_kept) = (Some(finished), false);
        layout::sync_dir(&self.dir)?;
        self.left = None;
        Ok(())
    }
}

impl Write for FileWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let is_full = self.framed.piece.len().saturating_add(bytes.len()) >= PIECE_BYTES;
        let room = if is_full {
            self.look_for_room()
        } else {
            Ok(())
        };
        let written = room.and_then(|()| self.framed.write(bytes));
        // On a full disk nothing is kept for later.
        self.is_kept &= written.is_ok();
        written
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SnapshotWriter for FileWriter {
    fn resume(&mut self, bytes: u64, digest: u64) -> Result<u64, MaintenanceError> {
        self.go_on(bytes, digest).map_err(MaintenanceError::io(
            "resume the snapshot",
            &self.unfinished,
        ))
    }

    fn finish(mut self: Box<Self>, digest: u64) -> Result<Manifest, MaintenanceError> {
        let completed = self.complete(digest);
        self.is_kept &= completed.is_ok();
        completed.map_err(MaintenanceError::io(
            "complete the snapshot",
            &self.unfinished,
        ))?;
        Ok(self.manifest.clone())
    }
}

/// Whole pieces of full length that a file begins with, if it is of this cluster and place.
fn whole_pieces(path: &Path, cluster: &ClusterId, at: &Applied) -> io::Result<u64> {
    let mut reader = SnapshotReader::open(path)?;
    let mut pieces: u64 = 0;
    if (reader.cluster(), reader.at()) == (cluster, at) {
        while matches!(reader.next_piece(), Ok(true)) && reader.piece.len() == PIECE_BYTES {
            pieces = pieces.saturating_add(1);
        }
    }
    Ok(pieces)
}

fn header(cluster: &ClusterId, at: &Applied) -> Vec<u8> {
    let mut body = Vec::new();
    body.extend_from_slice(cluster);
    put_applied(&mut body, at);
    let mut out = MAGIC.to_vec();
    out.push(VERSION);
    // A membership is a few hundred bytes.
    out.extend_from_slice(&u32::try_from(body.len()).unwrap_or(u32::MAX).to_le_bytes());
    out.extend_from_slice(&body);
    out.extend_from_slice(&crc32c::crc32c(&body).to_le_bytes());
    out
}

fn footer(pieces: u64, bytes: u64, digest: u64) -> Vec<u8> {
    let mut body = Vec::new();
    for number in [pieces, bytes, digest] {
        body.extend_from_slice(&number.to_le_bytes());
    }
    let mut out = vec![b'f'];
    out.extend_from_slice(&body);
    out.extend_from_slice(&crc32c::crc32c(&body).to_le_bytes());
    out
}

/// Reads a snapshot file, checking every piece before a byte of it is given out.
///
/// Works over any byte source, so that a file that is being received is checked by the same code.
#[derive(Debug)]
pub struct SnapshotReader<R> {
    input: R,
    cluster: ClusterId,
    at: Applied,
    piece: Vec<u8>,
    position: usize,
    pieces: u64,
    bytes: u64,
    digest: Option<u64>,
}

impl SnapshotReader<BufReader<File>> {
    /// Opens a file and checks its header.
    ///
    /// # Errors
    /// `InvalidData` if it is not a snapshot or its header does not hold, `Unsupported` if it is of
    /// a version that this release does not know; else what the file system says.
    pub fn open(path: &Path) -> io::Result<Self> {
        Self::new(BufReader::with_capacity(1 << 16, File::open(path)?))
    }
}

impl<R: Read> SnapshotReader<R> {
    /// Checks the header of `input`.
    ///
    /// # Errors
    /// As [`SnapshotReader::open`].
    pub fn new(mut input: R) -> io::Result<Self> {
        let magic: [u8; 8] = read_array(&mut input)?;
        let [version] = read_array(&mut input)?;
        if magic != *MAGIC {
            return Err(invalid("it is not a snapshot"));
        }
        if version != VERSION {
            let what = format!("this release cannot read snapshot format version {version}");
            return Err(io::Error::new(io::ErrorKind::Unsupported, what));
        }
        let length = u32::from_le_bytes(read_array(&mut input)?);
        if length > HEADER_LIMIT {
            return Err(invalid("its header is too long"));
        }
        let body = read_checked(&mut input, length, None)?;
        let mut read = Reader { left: &body };
        let form = |_: RecordError| invalid("its header is malformed");
        let cluster = read.array().map_err(form)?;
        let at = read.applied().map_err(form)?;
        let piece = Vec::new();
        let (pieces, bytes, digest) = (0, 0, None);
        Ok(Self {
            input,
            cluster,
            at,
            piece,
            position: 0,
            pieces,
            bytes,
            digest,
        })
    }

    /// The cluster it belongs to.
    pub fn cluster(&self) -> &ClusterId {
        &self.cluster
    }

    /// Index, term and membership it holds.
    pub fn at(&self) -> &Applied {
        &self.at
    }

    /// The digest in the footer; known once the end was reached.
    pub fn digest(&self) -> Option<u64> {
        self.digest
    }

    /// Reads the next piece; false at the footer.
    fn next_piece(&mut self) -> io::Result<bool> {
        if self.digest.is_some() {
            return Ok(false);
        }
        let [tag] = read_array(&mut self.input)?;
        match tag {
            b'p' => {
                let length = u32::from_le_bytes(read_array(&mut self.input)?);
                let crc = u32::from_le_bytes(read_array(&mut self.input)?);
                if length == 0 || length as usize > PIECE_BYTES {
                    return Err(invalid(&format!(
                        "piece {} has an invalid length",
                        self.pieces
                    )));
                }
                self.piece = read_checked(&mut self.input, length, Some(crc))?;
                self.position = 0;
                self.pieces += 1;
                self.bytes += u64::from(length);
                Ok(true)
            }
            b'f' => {
                self.end()?;
                Ok(false)
            }
            _ => Err(invalid(&format!(
                "an unknown tag follows piece {}",
                self.pieces
            ))),
        }
    }

    fn end(&mut self) -> io::Result<()> {
        let body = read_checked(&mut self.input, 24, None)?;
        let mut read = Reader { left: &body };
        let form = |_: RecordError| invalid("its footer is malformed");
        let pieces = read.u64().map_err(form)?;
        let bytes = read.u64().map_err(form)?;
        let digest = read.u64().map_err(form)?;
        if (pieces, bytes) != (self.pieces, self.bytes) {
            return Err(invalid(&format!(
                "its footer counts {pieces} pieces and {bytes} bytes, but it has {} pieces and \
                 {} bytes",
                self.pieces, self.bytes
            )));
        }
        let mut beyond = [0_u8; 1];
        if self.input.read(&mut beyond)? != 0 {
            return Err(invalid("it has trailing data after its footer"));
        }
        self.digest = Some(digest);
        Ok(())
    }
}

impl<R: Read> Read for SnapshotReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.position == self.piece.len() && !self.next_piece()? {
            return Ok(0);
        }
        let rest = self.piece.get(self.position..).unwrap_or_default();
        let taken = rest.len().min(buffer.len());
        let (Some(from), Some(to)) = (rest.get(..taken), buffer.get_mut(..taken)) else {
            return Ok(0);
        };
        to.copy_from_slice(from);
        self.position += taken;
        Ok(taken)
    }
}

impl<R: Read + Send + std::fmt::Debug> SnapshotSource for SnapshotReader<R> {}

/// Reads a whole file, checks everything, gives the manifest it deserves.
///
/// # Errors
/// As [`SnapshotReader::open`].
pub fn inspect(path: &Path) -> io::Result<(ClusterId, Manifest)> {
    let mut reader = SnapshotReader::open(path)?;
    let bytes = io::copy(&mut reader, &mut io::sink())?;
    let file = path
        .file_name()
        .map(|name| name.to_string_lossy().into_owned())
        .unwrap_or_default();
    let digest = reader.digest().ok_or_else(|| invalid("it has no footer"))?;
    Ok((
        reader.cluster,
        Manifest {
            file,
            at: reader.at,
            bytes,
            digest,
        },
    ))
}

fn read_array<const N: usize>(input: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes).map_err(short)?;
    Ok(bytes)
}

/// Reads `length` bytes whose checksum is given, or follows them.
fn read_checked(input: &mut impl Read, length: u32, crc: Option<u32>) -> io::Result<Vec<u8>> {
    let mut body = vec![0; length as usize];
    input.read_exact(&mut body).map_err(short)?;
    let crc = match crc {
        Some(crc) => crc,
        None => u32::from_le_bytes(read_array(input)?),
    };
    if crc32c::crc32c(&body) != crc {
        return Err(invalid("it has a checksum mismatch"));
    }
    Ok(body)
}

/// A file that ends too early is damaged content, not a broken disk.
fn short(error: io::Error) -> io::Error {
    if error.kind() == io::ErrorKind::UnexpectedEof {
        return invalid("it is truncated");
    }
    error
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}

#[cfg(test)]
mod tests;
