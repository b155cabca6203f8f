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
use crate::store::error::no_space;
use crate::store::layout;
use crate::store::{
    Applied, ClusterId, MaintenanceError, Manifest, Origin, SnapshotSource, SnapshotWriter,
};

const MAGIC: &[u8; 8] = b"metesnap";
const VERSION: u8 = 1;
/// The maximum content bytes of one piece.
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

    /// Writes the footer, and returns `out` and the number of content bytes.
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
        let space = PIECE_BYTES - self.piece.len();
        let accepted = bytes.get(..space).unwrap_or(bytes);
        self.piece.extend_from_slice(accepted);
        self.bytes += accepted.len() as u64;
        if self.piece.len() == PIECE_BYTES {
            self.write_piece()?;
        }
        Ok(accepted.len())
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
    /// The space to leave free, so that the log never finds the disk full.
    floor_bytes: u64,
    /// The file that remains if the snapshot is not finished.
    left: Option<PathBuf>,
    /// Whether to keep that file for the next attempt.
    is_resumable: bool,
}

impl Drop for FileWriter {
    fn drop(&mut self) {
        let Some(left) = self.left.as_ref().filter(|_| !self.is_resumable) else {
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
        let created = File::create(&unfinished)?;
        let left = Some(unfinished.clone());
        let framed = Framed::begin(BufWriter::new(created), cluster, at)?;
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
            is_resumable: false,
        })
    }

    /// Makes writes fail once less than this is free on the disk.
    #[must_use]
    pub fn leaving_free(mut self, floor_bytes: u64) -> Self {
        self.floor_bytes = floor_bytes;
        self
    }

    /// Reuses the file of an earlier attempt, or renames the new one so that a later attempt finds
    /// it.
    fn resume_file(&mut self, bytes: u64, digest: u64) -> io::Result<u64> {
        let at = &self.manifest.at;
        let name = layout::part_name(at.index, bytes, digest);
        let part = self.dir.join(name);
        self.framed.out.flush()?;
        let header = self.framed.out.get_mut().stream_position()?;
        let cluster = self.cluster;
        let pieces = complete_pieces(&part, &cluster, at).unwrap_or(0);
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
        self.is_resumable = true;
        Ok(self.framed.bytes)
    }

    /// Call this before writing a piece.
    fn check_space(&self) -> io::Result<()> {
        let free = layout::free_bytes(&self.dir)?;
        let needed = self.floor_bytes.saturating_add(PIECE_BYTES as u64);
        if free < needed {
            return Err(no_space(free, needed));
        }
        Ok(())
    }

    fn complete(&mut self, digest: u64) -> io::Result<()> {
        self.check_space()?;
        self.framed.complete(digest)?;
        (self.manifest.digest, self.manifest.bytes) = (digest, self.framed.bytes);
        self.framed.out.get_ref().sync_all()?;
        let finished = self.dir.join(&self.manifest.file);
        fs::rename(&self.unfinished, &finished)?;
        (self.left, self.is_resumable) = (Some(finished), false);
        layout::sync_dir(&self.dir)?;
        self.left = None;
        Ok(())
    }
}

impl Write for FileWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let is_full = self.framed.piece.len().saturating_add(bytes.len()) >= PIECE_BYTES;
        let space = if is_full { self.check_space() } else { Ok(()) };
        let written = space.and_then(|()| self.framed.write(bytes));
        // On a full disk, do not keep the partial file.
        self.is_resumable &= written.is_ok();
        written
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SnapshotWriter for FileWriter {
    fn resume(&mut self, bytes: u64, digest: u64) -> Result<u64, MaintenanceError> {
        self.resume_file(bytes, digest)
            .map_err(MaintenanceError::io(
                "resume the snapshot",
                &self.unfinished,
            ))
    }

    fn finish(mut self: Box<Self>, digest: u64) -> Result<Manifest, MaintenanceError> {
        let completed = self.complete(digest);
        self.is_resumable &= completed.is_ok();
        completed.map_err(MaintenanceError::io(
            "complete the snapshot",
            &self.unfinished,
        ))?;
        Ok(self.manifest.clone())
    }
}

/// The number of intact, full pieces at the start of a file for this cluster and log position.
fn complete_pieces(path: &Path, cluster: &ClusterId, at: &Applied) -> io::Result<u64> {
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
    /// `InvalidData` if it is not a snapshot or its header is corrupt, `Unsupported` for an unknown
    /// version, or the file system's error.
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
            let detail = format!("this release cannot read snapshot format version {version}");
            return Err(io::Error::new(io::ErrorKind::Unsupported, detail));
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
        let mut trailing = [0_u8; 1];
        if self.input.read(&mut trailing)? != 0 {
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
        let count = rest.len().min(buffer.len());
        let (Some(from), Some(to)) = (rest.get(..count), buffer.get_mut(..count)) else {
            return Ok(0);
        };
        to.copy_from_slice(from);
        self.position += count;
        Ok(count)
    }
}

impl<R: Read + Send + std::fmt::Debug> SnapshotSource for SnapshotReader<R> {}

/// Verifies a whole file and returns its manifest.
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

fn invalid(detail: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, detail.to_owned())
}

#[cfg(test)]
mod tests;
