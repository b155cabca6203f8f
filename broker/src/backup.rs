//! Backup files: a header followed by a snapshot of the replicated state.
//!
//! ```text
//! head       magic "metebkup", version, length, BackupHead, CRC32C
//! snapshot   as the store keeps it: header, pieces, footer, every byte under a checksum
//! ```
//!
//! [`write()`] encodes a copy of the state, [`read`] verifies and decodes a file, and [`restore`]
//! bootstraps a new cluster from it. `mete_state::restore` defines what the new cluster inherits.
//!
//! A restore never writes into a non-empty directory. The caller must check that the old cluster is
//! stopped.

use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::path::{Path, PathBuf};

use mete_model::{Code, Timestamp};
use mete_proto::internal::v1 as stored;
use mete_state::{BadParts, LEVEL, RestoreParams, State};
use prost::Message;
use prost::bytes::Bytes;
use thiserror::Error;
use uuid::Uuid;

use crate::config::{Config, Storage};
use crate::error::RunError;
use crate::format::{self, FormatError, PartsReader, SnapshotError};
use crate::ids::{IdSource, RandomIds};
use crate::machine::{StateImage, StateMachine};
use crate::master::Master;
use crate::replica::{Image, bootstrap_from, highest_member};
use crate::store::{Applied, ClusterId, Framed, Settings, SledStore, SnapshotReader};

const MAGIC: &[u8; 8] = b"metebkup";
const VERSION: u8 = 1;

const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// Bounds the allocation that a corrupt header can cause.
const HEAD_LIMIT: u32 = 64 << 10;

/// How far a restore advances the term, so that offer ids of the old cluster stay invalid.
const RESTORE_TERMS: u64 = 1_000_000;

/// The header of a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Head {
    /// The cluster it is from.
    pub cluster: ClusterId,
    /// Index of the last entry that it holds.
    pub index: u64,
    /// That entry's term.
    pub term: u64,
    /// The cluster's level at that index.
    pub level: u32,
    /// Release of the master that made it.
    pub release: String,
    /// When it was made, by that master's clock.
    pub taken: Timestamp,
    /// That master's node id.
    pub node: u64,
    /// Whether that master was the leader.
    pub led: bool,
}

impl Head {
    fn to_bytes(&self) -> Vec<u8> {
        stored::BackupHead {
            cluster: Bytes::copy_from_slice(&self.cluster),
            index: self.index,
            term: self.term,
            level: self.level,
            release: self.release.clone(),
            taken_ms: self.taken.0,
            node: self.node,
            led: self.led,
        }
        .encode_to_vec()
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let head = stored::BackupHead::decode(bytes).ok()?;
        Some(Self {
            cluster: head.cluster[..].try_into().ok()?,
            index: head.index,
            term: head.term,
            level: head.level,
            release: head.release,
            taken: Timestamp(head.taken_ms),
            node: head.node,
            led: head.led,
        })
    }
}

/// Why a backup cannot be read.
#[derive(Debug, Error)]
pub enum BackupError {
    /// An I/O error.
    #[error("cannot {action} {path}", path = path.display())]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The file is truncated or corrupt.
    #[error("{path} is a damaged backup: {what}", path = path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The check that failed.
        what: String,
    },
    /// The file is not a backup, or a newer release wrote it.
    #[error("{path} cannot be read as a backup: {what}", path = path.display())]
    Foreign {
        /// The file.
        path: PathBuf,
        /// A description of the file.
        what: String,
    },
}

impl BackupError {
    /// The stable code.
    #[must_use]
    pub fn code(&self) -> Code {
        match self {
            Self::Io { .. } => Code::File,
            Self::Damaged { .. } => Code::SnapshotDamaged,
            Self::Foreign { .. } => Code::SnapshotForeign,
        }
    }

    fn next(&self) -> &'static str {
        match self {
            Self::Io { .. } => "check the file's path and permissions",
            Self::Damaged { .. } => "use another copy of this backup, or an older backup",
            Self::Foreign { .. } => {
                "use a file written by mete admin snapshot save, or a newer release"
            }
        }
    }
}

impl From<BackupError> for RunError {
    fn from(error: BackupError) -> Self {
        let (code, detail, next) = (error.code(), error.to_string(), error.next().to_owned());
        let source = match error {
            BackupError::Io { source, .. } => Some(source.into()),
            BackupError::Damaged { .. } | BackupError::Foreign { .. } => None,
        };
        Self {
            code,
            detail,
            next,
            source,
        }
    }
}

/// A point-in-time copy of the state, written out while the master keeps running.
#[derive(Debug)]
pub struct StateCopy {
    /// The backup's header.
    pub head: Head,
    /// Entries that this master knows to be committed and has not applied.
    pub behind: u64,
    /// Milliseconds since the last contact with the leader; `None` on the leader or without one.
    pub leader_contact_ms: Option<u64>,
    image: StateImage,
    at: Applied,
}

impl StateCopy {
    /// Takes the copy. Cheap enough for the event loop.
    #[must_use]
    pub fn of(master: &Master) -> Self {
        let replica = master.replica();
        let (image, at) = replica.copy();
        let (identity, status) = (replica.identity(), replica.status());
        let now = master.now();
        let last_contact = status
            .leader
            .and_then(|leader| master.last_contact_at(leader));
        Self {
            head: Head {
                cluster: identity.cluster,
                index: at.index,
                term: at.term,
                level: master.read_state(State::level),
                release: RELEASE.to_owned(),
                taken: now.at,
                node: identity.node,
                led: master.leader().is_some(),
            },
            behind: replica.committed().saturating_sub(at.index),
            leader_contact_ms: last_contact.map(|at| now.monotonic.since(at)),
            image,
            at,
        }
    }

    /// True on a joining master that has not received any state yet.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.at.index == 0
    }

    /// Writes the backup; returns the state's digest.
    pub fn write(&self, out: impl Write) -> io::Result<u64> {
        write(&self.image, &self.at, &self.head, out)
    }
}

/// Writes a backup of `image`, the state at `at`; returns its digest.
pub fn write(
    image: &StateImage,
    at: &Applied,
    head: &Head,
    mut out: impl Write,
) -> io::Result<u64> {
    write_head(head, &mut out)?;
    let digest = image.digest();
    let mut framed = Framed::begin(out, &head.cluster, at)?;
    image.write_to(&mut framed)?;
    framed.end(digest)?;
    Ok(digest)
}

fn write_head(head: &Head, out: &mut impl Write) -> io::Result<()> {
    let body = head.to_bytes();
    out.write_all(MAGIC)?;
    out.write_all(&[VERSION])?;
    // A head is a few hundred bytes.
    out.write_all(&u32::try_from(body.len()).unwrap_or(u32::MAX).to_le_bytes())?;
    out.write_all(&body)?;
    out.write_all(&crc32c::crc32c(&body).to_le_bytes())
}

/// A backup that was read whole, with every checksum and the digest checked.
#[derive(Debug)]
pub struct Backup {
    /// The backup's header.
    pub head: Head,
    /// The membership at its index, as a replica stores it.
    membership: Vec<u8>,
    /// Digest of the state.
    pub digest: u64,
    /// Length of the file.
    pub bytes: u64,
    /// [`checksum`] of the whole file.
    pub checksum: u32,
    /// The state.
    pub state: State,
}

/// Reads and checks a whole backup.
pub fn read(path: &Path) -> Result<Backup, BackupError> {
    let failed = |action| move |source| from_io(action, path, source);
    let file = File::open(path).map_err(failed("open"))?;
    let mut input = ChecksumReader {
        input: BufReader::with_capacity(1 << 16, file),
        bytes: 0,
        checksum: 0,
    };
    let head = read_head(&mut input, path)?;
    let mut snapshot = SnapshotReader::new(&mut input).map_err(failed("read"))?;
    let at = snapshot.at().clone();
    let damaged = |detail: String| BackupError::Damaged {
        path: path.to_owned(),
        what: detail,
    };
    if (snapshot.cluster(), at.index, at.term) != (&head.cluster, head.index, head.term) {
        return Err(damaged("its header does not match its snapshot".to_owned()));
    }
    let (state, found) = read_state(&mut snapshot, path)?;
    let mut trailing = [0_u8; 1];
    if snapshot.read(&mut trailing).map_err(failed("read"))? != 0 {
        return Err(damaged("it has trailing data after its records".to_owned()));
    }
    let written = snapshot.digest().unwrap_or_default();
    if !format::verifies(written, found) {
        let detail = format!(
            "its records have digest {found:016x}, but it was written with digest {written:016x}"
        );
        if head.release == RELEASE {
            return Err(damaged(detail));
        }
        // The checksums passed, so the file is intact but holds fields that this release ignores.
        return Err(BackupError::Foreign {
            path: path.to_owned(),
            what: format!(
                "{detail} by release {}; this is {RELEASE}, so restore it with that release",
                head.release
            ),
        });
    }
    Ok(Backup {
        head,
        membership: at.membership,
        digest: written,
        bytes: input.bytes,
        checksum: input.checksum,
        state,
    })
}

/// Extends a running CRC32C, which starts at 0, with `bytes`.
#[must_use]
pub fn checksum(before: u32, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(before, bytes)
}

/// A reader that counts and checksums its bytes.
struct ChecksumReader<R> {
    input: R,
    bytes: u64,
    checksum: u32,
}

impl<R: Read> Read for ChecksumReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.bytes = self.bytes.saturating_add(count as u64);
        self.checksum = checksum(self.checksum, buffer.get(..count).unwrap_or_default());
        Ok(count)
    }
}

fn from_io(action: &'static str, path: &Path, source: io::Error) -> BackupError {
    let (path, detail) = (path.to_owned(), source.to_string());
    let kind = source.kind();
    if kind == io::ErrorKind::InvalidData {
        BackupError::Damaged { path, what: detail }
    } else if kind == io::ErrorKind::UnexpectedEof {
        let detail = "it is truncated".to_owned();
        BackupError::Damaged { path, what: detail }
    } else if kind == io::ErrorKind::Unsupported {
        BackupError::Foreign { path, what: detail }
    } else {
        BackupError::Io {
            action,
            path,
            source,
        }
    }
}

fn read_head(input: &mut impl Read, path: &Path) -> Result<Head, BackupError> {
    let foreign = |detail: &str| BackupError::Foreign {
        path: path.to_owned(),
        what: detail.to_owned(),
    };
    let damaged = |detail: &str| BackupError::Damaged {
        path: path.to_owned(),
        what: detail.to_owned(),
    };
    let mut start = [0_u8; MAGIC.len()];
    match input.read_exact(&mut start) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            return Err(foreign("it is shorter than a backup header"));
        }
        result => result.map_err(|source| from_io("read", path, source))?,
    }
    if start != *MAGIC {
        return Err(foreign("it has no backup header"));
    }
    let mut read = |buffer: &mut [u8]| {
        let result = input.read_exact(buffer);
        result.map_err(|source| from_io("read", path, source))
    };
    let (mut version, mut length, mut crc) = ([0_u8; 1], [0_u8; 4], [0_u8; 4]);
    read(&mut version)?;
    if version != [VERSION] {
        let [version] = version;
        return Err(foreign(&format!(
            "it has format version {version}, and this release reads version {VERSION}"
        )));
    }
    read(&mut length)?;
    let length = u32::from_le_bytes(length);
    if length > HEAD_LIMIT {
        return Err(damaged("its header has an invalid length"));
    }
    let mut body = vec![0; length as usize];
    read(&mut body)?;
    read(&mut crc)?;
    if crc32c::crc32c(&body) != u32::from_le_bytes(crc) {
        return Err(damaged("its header has a checksum mismatch"));
    }
    let head = Head::from_bytes(&body).ok_or_else(|| damaged("its header is malformed"))?;
    if head.level > LEVEL {
        return Err(foreign(&format!(
            "its cluster has reached level {}, and this release supports levels up to {LEVEL}; \
             use release {} or a later one",
            head.level, head.release
        )));
    }
    Ok(head)
}

/// The state, and the digest of its stored messages.
fn read_state(source: impl Read, path: &Path) -> Result<(State, u64), BackupError> {
    let (mut reader, mut failed) = (PartsReader::new(source), None);
    let parts = reader.by_ref().map_while(|part| match part {
        Ok(part) => Some(part),
        Err(error) => {
            failed = Some(error);
            None
        }
    });
    let state = State::from_parts(parts).map(|state| (state, reader.digest()));
    let path = || path.to_owned();
    match failed {
        None => state.map_err(|bad: BadParts| BackupError::Damaged {
            path: path(),
            what: bad.to_string(),
        }),
        Some(SnapshotError::Read { source, .. }) => Err(from_io("read", &path(), source)),
        Some(SnapshotError::Format {
            source: newer @ FormatError::Newer { .. },
            ..
        }) => Err(BackupError::Foreign {
            path: path(),
            what: newer.to_string(),
        }),
        Some(error) => Err(BackupError::Damaged {
            path: path(),
            what: error.to_string(),
        }),
    }
}

/// The identity of a restored cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Founded {
    /// The id of the new cluster.
    pub cluster: Uuid,
    /// The node id of its only master.
    pub node: u64,
    /// The index at which its log begins.
    pub index: u64,
}

/// Bootstraps a single-master cluster from `backup` in an empty directory.
///
/// # Errors
/// [`RunError`]: `STATE_DIRECTORY` if the directory is in use. Any other error leaves no store that
/// could start.
pub fn restore(backup: Backup, directory: &Path, now: Timestamp) -> Result<Founded, RunError> {
    let Backup {
        head,
        membership,
        state,
        ..
    } = backup;
    let above = highest_member(&membership).map_err(|why| {
        let detail = format!("cannot read the Raft membership in the backup: {why}");
        RunError::new(Code::SnapshotDamaged, detail, "use an older backup")
    })?;
    let taken = state.revision();
    let state = state.restored_from_backup(&RestoreParams {
        cluster: head.cluster,
        at: now,
        above,
    });
    let founded = Founded {
        cluster: RandomIds.uuid(),
        node: state.last_master().saturating_add(1),
        index: head
            .index
            .saturating_add(state.revision().saturating_sub(taken)),
    };
    let term = head.term.saturating_add(RESTORE_TERMS);
    let settings = || Settings::new(directory);
    let mut store = SledStore::bootstrap(settings(), founded.cluster.into_bytes(), founded.node)?;
    let machine = StateMachine::of(state);
    bootstrap_from(&mut store, &machine, founded.node, (founded.index, term))?;
    drop((store, machine));
    // Verify the result with a normal startup, which reads everything and checks the digest.
    let mut config = Config::single(Storage::Directory {
        path: directory.to_owned(),
        found: false,
    });
    config.founders = Vec::new();
    let store = Box::new(SledStore::open(settings())?);
    Master::open(&config, store, Box::new(RandomIds), String::new())?.close()?;
    Ok(founded)
}

#[cfg(test)]
mod tests;
