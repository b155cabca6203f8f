//! `AdminService.SaveSnapshot`: streams a backup to the client.
//!
//! The event loop takes a cheap copy of the state, and a thread encodes it at the reader's pace.
//! State that changes meanwhile is held twice, so concurrent backups are limited and a slow reader
//! is cut off.

use std::io::{self, Write};
use std::sync::Arc;

use mete_model::Code;
use mete_proto::admin::v1 as wire;
use mete_proto::admin::v1::save_snapshot_response::Message;
use prost::bytes::Bytes;
use tokio::runtime::Handle as Runtime;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use super::feed_stream::{Answers, SendError, Sink, stream};
use super::status;
use crate::admin::list;
use crate::backup::{self, StateCopy};
use crate::handle::Handle;

/// Maximum number of concurrent backups.
const MAX_CONCURRENT: usize = 2;

/// Bytes of a message.
const PIECE: usize = 1 << 20;

/// Streams backups and limits their concurrency.
#[derive(Clone, Debug)]
pub(super) struct Saves {
    handle: Handle,
    permits: Arc<Semaphore>,
}

impl Saves {
    pub(super) fn new(handle: Handle) -> Self {
        Self {
            handle,
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT)),
        }
    }

    /// Starts a backup of every acknowledged command or, if `local`, of what this master has
    /// applied.
    pub(super) async fn begin(
        &self,
        local: bool,
    ) -> Result<Answers<wire::SaveSnapshotResponse>, Status> {
        let permit = Arc::clone(&self.permits).try_acquire_owned().map_err(|_| {
            let detail =
                format!("this master is already sending {MAX_CONCURRENT} backups; try again");
            status::refuse(Code::Busy, detail)
        })?;
        if !local {
            list::read_barrier(&self.handle).await?;
        }
        let copy = self.handle.read(StateCopy::of).await?;
        if copy.is_empty() {
            let detail = "this master has not received the cluster's state yet; ask another master";
            return Err(status::refuse(Code::NotFound, detail));
        }
        Ok(stream(move |sink| send(copy, sink, permit)))
    }
}

fn head_of(copy: &StateCopy) -> wire::SnapshotHead {
    let head = &copy.head;
    wire::SnapshotHead {
        cluster_id: uuid::Uuid::from_bytes(head.cluster).to_string(),
        index: head.index,
        term: head.term,
        level: head.level,
        version: head.release.clone(),
        taken_ms: head.taken.0,
        master: head.node,
        leads: head.led,
        behind: copy.behind,
        leader_heard_ms: copy.leader_contact_ms.filter(|_| !head.led),
    }
}

async fn send(
    copy: StateCopy,
    sink: Sink<wire::SaveSnapshotResponse>,
    permit: OwnedSemaphorePermit,
) -> Result<(), Status> {
    let runtime = Runtime::current();
    let sending = tokio::task::spawn_blocking(move || {
        // Hold the permit until the copy is dropped.
        let _permit = permit;
        let mut pieces = Pieces {
            sink,
            runtime,
            piece: Vec::with_capacity(PIECE),
            bytes: 0,
            checksum: 0,
        };
        pieces.send(Message::Head(head_of(&copy)))?;
        let digest = copy.write(&mut pieces)?;
        pieces.flush()?;
        pieces.send(Message::End(wire::SnapshotEnd {
            bytes: pieces.bytes,
            checksum: pieces.checksum,
            digest,
        }))
    });
    match sending.await {
        // A client that has disconnected needs no error.
        Ok(Err(error)) if error.kind() == io::ErrorKind::TimedOut => Err(status::refuse(
            Code::Busy,
            "the client read the backup too slowly; start again",
        )),
        Ok(Ok(()) | Err(_)) => Ok(()),
        Err(error) => Err(status::refuse(
            Code::Internal,
            format!("the backup thread failed: {error}"),
        )),
    }
}

/// The bytes of a file, cut into messages.
struct Pieces {
    sink: Sink<wire::SaveSnapshotResponse>,
    runtime: Runtime,
    piece: Vec<u8>,
    bytes: u64,
    checksum: u32,
}

impl Pieces {
    fn send(&mut self, message: Message) -> io::Result<()> {
        let message = wire::SaveSnapshotResponse {
            message: Some(message),
        };
        let sent = self.runtime.block_on(self.sink.send(message));
        sent.map_err(|not| {
            io::Error::from(match not {
                SendError::Gone => io::ErrorKind::BrokenPipe,
                SendError::Slow => io::ErrorKind::TimedOut,
            })
        })
    }
}

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let space = PIECE.saturating_sub(self.piece.len());
        let accepted = bytes.get(..space).unwrap_or(bytes);
        self.piece.extend_from_slice(accepted);
        if self.piece.len() >= PIECE {
            self.flush()?;
        }
        Ok(accepted.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.piece.is_empty() {
            return Ok(());
        }
        let piece = std::mem::replace(&mut self.piece, Vec::with_capacity(PIECE));
        self.bytes = self.bytes.saturating_add(piece.len() as u64);
        self.checksum = backup::checksum(self.checksum, &piece);
        self.send(Message::Piece(Bytes::from(piece)))
    }
}
