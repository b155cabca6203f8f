//! Receives a snapshot from the leader. An interrupted transfer is resumed, even after a restart.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mete_model::{Code, Span};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::snapshot_send::PIECE;
use crate::event::{Event, PeerEvent};
use crate::handle::Handle;
use crate::replica::Received;
use crate::request::Refusal;
use crate::store::{MaintenanceError, SnapshotWriter};

/// The snapshot that a sender offers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offer {
    /// The Raft message that announces it.
    pub announcement: Vec<u8>,
    /// Bytes of the whole content.
    pub bytes: u64,
    /// The machine's digest.
    pub digest: u64,
    /// The offset at which this transfer starts.
    pub offset: u64,
}

/// Receives one snapshot at a time; a second transfer would write into the same file.
#[derive(Clone, Debug)]
pub struct SnapshotReceiver {
    handle: Handle,
    saved: Arc<Mutex<Option<PartialSnapshot>>>,
    write_lock: Arc<AtomicBool>,
}

/// The exclusive right to write the snapshot file, released on drop.
#[derive(Debug)]
struct WriteLock(Arc<AtomicBool>);

impl Drop for WriteLock {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

/// A partially received snapshot.
#[derive(Debug)]
pub struct PartialSnapshot {
    offer: Offer,
    writer: Box<dyn SnapshotWriter>,
    bytes: u64,
    /// Set while a call writes it.
    write_lock: Option<WriteLock>,
}

impl PartialSnapshot {
    /// Whether all of its content was received.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.bytes == self.offer.bytes
    }

    fn is(&self, offer: &Offer) -> bool {
        let current = &self.offer;
        (&current.announcement, current.digest, current.bytes)
            == (&offer.announcement, offer.digest, offer.bytes)
    }
}

/// The refusal for a snapshot that could not be written.
fn no_space(error: &MaintenanceError) -> Refusal {
    let MaintenanceError { source, .. } = error;
    Refusal::new(Code::DiskFull, format!("{error}: {source}"))
}

impl SnapshotReceiver {
    /// Creates an idle receiver.
    #[must_use]
    pub fn new(handle: Handle) -> Self {
        Self {
            handle,
            saved: Arc::default(),
            write_lock: Arc::default(),
        }
    }

    fn hold(&self) -> Result<WriteLock, Refusal> {
        let before = self.write_lock.swap(true, Ordering::Acquire);
        if before {
            let detail = "this master is already receiving a snapshot";
            return Err(Refusal::busy(detail, Span::seconds(1)));
        }
        Ok(WriteLock(Arc::clone(&self.write_lock)))
    }

    /// How many bytes of the offered snapshot have been received. Drops any other partial snapshot.
    ///
    /// # Errors
    /// `BUSY` during another transfer, `INVALID` for a bad announcement, `DISK_FULL`.
    pub async fn received_bytes(&self, offer: &Offer) -> Result<u64, Refusal> {
        let write_lock = self.hold()?;
        let mut partial = self.open(offer).await?;
        partial.write_lock = Some(write_lock);
        let bytes = partial.bytes;
        self.keep(Some(partial));
        Ok(bytes)
    }

    /// Starts or resumes a transfer.
    ///
    /// # Errors
    /// `BUSY` during another transfer, `INVALID` for a bad offset or announcement, `DISK_FULL`.
    pub async fn begin(&self, offer: Offer) -> Result<PartialSnapshot, Refusal> {
        let write_lock = self.hold()?;
        let mut partial = self.open(&offer).await?;
        if partial.bytes != offer.offset {
            let fault = format!(
                "is {}, but this master has received {} bytes",
                offer.offset, partial.bytes
            );
            self.keep(Some(partial));
            return Err(Refusal::field("offset", fault));
        }
        partial.write_lock = Some(write_lock);
        Ok(partial)
    }

    /// Resumes the partial snapshot from memory or disk, or creates a new file.
    async fn open(&self, offer: &Offer) -> Result<PartialSnapshot, Refusal> {
        if let Some(partial) = self.take(offer) {
            return Ok(partial);
        }
        let (mut writer, offer) = (self.writer(offer).await?, offer.clone());
        let resumed = tokio::task::spawn_blocking(move || {
            let bytes = writer.resume(offer.bytes, offer.digest)?;
            Ok(PartialSnapshot {
                offer,
                writer,
                bytes,
                write_lock: None,
            })
        });
        resumed
            .await
            .map_err(|_| Refusal::new(Code::Internal, "reading the partial snapshot panicked"))?
            .map_err(|error| no_space(&error))
    }

    async fn writer(&self, offer: &Offer) -> Result<Box<dyn SnapshotWriter>, Refusal> {
        let announcement = offer.announcement.clone();
        let created = self
            .handle
            .read(move |master| master.replica().receive_snapshot(&announcement));
        created
            .await?
            .map_err(|failure| no_space(&failure))?
            .map_err(|error| Refusal::field("announcement", error.to_string()))
    }

    /// Appends one piece. If it is corrupt, the earlier pieces are saved for a resume.
    ///
    /// # Errors
    /// `INVALID` for a damaged piece, `DISK_FULL`, `INTERNAL`.
    pub async fn write(
        &self,
        partial: PartialSnapshot,
        content: Vec<u8>,
        checksum: u32,
    ) -> Result<PartialSnapshot, Refusal> {
        let length = content.len() as u64;
        let fits = content.len() <= PIECE && partial.bytes + length <= partial.offer.bytes;
        if !fits || crc32c::crc32c(&content) != checksum {
            self.keep(Some(partial));
            return Err(Refusal::field("bytes", "a piece arrived damaged"));
        }
        let written = tokio::task::spawn_blocking(move || {
            let mut partial = partial;
            let written = partial.writer.write_all(&content);
            partial.bytes += length;
            // A failed write leaves an unusable file, so the next attempt starts over.
            written.map(|()| partial)
        });
        written
            .await
            .map_err(|_| Refusal::new(Code::Internal, "writing the snapshot panicked"))?
            .map_err(|error| Refusal::new(Code::DiskFull, error.to_string()))
    }

    /// Saves a partial snapshot for the next attempt.
    pub fn keep(&self, mut partial: Option<PartialSnapshot>) {
        // Release the lock only after the transfer is stored.
        let _lock = partial
            .as_mut()
            .and_then(|partial| partial.write_lock.take());
        *self.saved.lock() = partial;
    }

    fn take(&self, offer: &Offer) -> Option<PartialSnapshot> {
        let mut saved = self.saved.lock();
        saved.take().filter(|partial| partial.is(offer))
    }

    /// Completes the file and waits until the event loop has handled it.
    ///
    /// # Errors
    /// `DISK_FULL`, `NO_LEADER` when the loop ends, `INTERNAL`.
    pub async fn finish(&self, partial: PartialSnapshot) -> Result<(), Refusal> {
        let PartialSnapshot {
            offer,
            writer,
            write_lock: _lock,
            ..
        } = partial;
        let finished = tokio::task::spawn_blocking(move || writer.finish(offer.digest));
        let manifest = finished
            .await
            .map_err(|_| Refusal::new(Code::Internal, "finishing the snapshot panicked"))?
            .map_err(|error| no_space(&error))?;
        let (taken, done) = oneshot::channel();
        let received = Box::new(Received {
            manifest,
            message: offer.announcement,
        });
        let event = Event::Peer(PeerEvent::SnapshotReceived { received, taken });
        self.handle.send_with_backpressure(event).await?;
        let ending = |_| Refusal::new(Code::NoLeader, "this master is shutting down");
        done.await.map_err(ending)
    }
}
