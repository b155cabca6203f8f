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
    /// The message of the log's protocol that announces it.
    pub announcement: Vec<u8>,
    /// Bytes of the whole content.
    pub bytes: u64,
    /// The machine's digest.
    pub digest: u64,
    /// Where the content begins that follows.
    pub offset: u64,
}

/// Receives one snapshot at a time; a second transfer would write into the same file.
#[derive(Clone, Debug)]
pub struct SnapshotReceiver {
    handle: Handle,
    kept: Arc<Mutex<Option<PartialSnapshot>>>,
    taken: Arc<AtomicBool>,
}

/// The exclusive right to write the snapshot file, released on drop.
#[derive(Debug)]
struct WriteLock(Arc<AtomicBool>);

impl Drop for WriteLock {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

/// A snapshot that has not arrived whole.
#[derive(Debug)]
pub struct PartialSnapshot {
    offer: Offer,
    writer: Box<dyn SnapshotWriter>,
    bytes: u64,
    /// As long as a call writes it.
    taken: Option<WriteLock>,
}

impl PartialSnapshot {
    /// All of its content is here.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.bytes == self.offer.bytes
    }

    fn is(&self, offer: &Offer) -> bool {
        let own = &self.offer;
        (&own.announcement, own.digest, own.bytes)
            == (&offer.announcement, offer.digest, offer.bytes)
    }
}

/// What kept a snapshot from being written, with the cause.
fn no_room(setback: &MaintenanceError) -> Refusal {
    let MaintenanceError { source, .. } = setback;
    Refusal::new(Code::DiskFull, format!("{setback}: {source}"))
}

impl SnapshotReceiver {
    /// Creates an idle receiver.
    #[must_use]
    pub fn new(handle: Handle) -> Self {
        Self {
            handle,
            kept: Arc::default(),
            taken: Arc::default(),
        }
    }

    fn hold(&self) -> Result<WriteLock, Refusal> {
        let before = self.taken.swap(true, Ordering::Acquire);
        if before {
            let detail = "this master is already receiving a snapshot";
            return Err(Refusal::busy(detail, Span::seconds(1)));
        }
        Ok(WriteLock(Arc::clone(&self.taken)))
    }

    /// How many bytes of the offered snapshot have been received. Drops any other partial snapshot.
    ///
    /// # Errors
    /// `BUSY` while one arrives, `INVALID` for a false announcement, `DISK_FULL`.
    pub async fn here(&self, offer: &Offer) -> Result<u64, Refusal> {
        let taken = self.hold()?;
        let mut arriving = self.open(offer).await?;
        arriving.taken = Some(taken);
        let bytes = arriving.bytes;
        self.keep(Some(arriving));
        Ok(bytes)
    }

    /// Starts or resumes a transfer.
    ///
    /// # Errors
    /// `BUSY` while one arrives, `INVALID` for an offset where nothing ends or a false
    /// announcement, `DISK_FULL`.
    pub async fn begin(&self, offer: Offer) -> Result<PartialSnapshot, Refusal> {
        let taken = self.hold()?;
        let mut arriving = self.open(&offer).await?;
        if arriving.bytes != offer.offset {
            let fault = format!(
                "is {}, but this master has received {} bytes",
                offer.offset, arriving.bytes
            );
            self.keep(Some(arriving));
            return Err(Refusal::field("offset", fault));
        }
        arriving.taken = Some(taken);
        Ok(arriving)
    }

    /// What is here of it, in this process or on the disk, or a new file.
    async fn open(&self, offer: &Offer) -> Result<PartialSnapshot, Refusal> {
        if let Some(arriving) = self.take(offer) {
            return Ok(arriving);
        }
        let (mut writer, offer) = (self.writer(offer).await?, offer.clone());
        let resumed = tokio::task::spawn_blocking(move || {
            let bytes = writer.resume(offer.bytes, offer.digest)?;
            Ok(PartialSnapshot {
                offer,
                writer,
                bytes,
                taken: None,
            })
        });
        resumed
            .await
            .map_err(|_| Refusal::new(Code::Internal, "reading the partial snapshot panicked"))?
            .map_err(|setback| no_room(&setback))
    }

    async fn writer(&self, offer: &Offer) -> Result<Box<dyn SnapshotWriter>, Refusal> {
        let announcement = offer.announcement.clone();
        let begun = self
            .handle
            .read(move |master| master.replica().receive_snapshot(&announcement));
        begun
            .await?
            .map_err(|setback| no_room(&setback))?
            .map_err(|error| Refusal::field("announcement", error.to_string()))
    }

    /// Writes one piece behind what is here. What arrived before a damaged piece is kept.
    ///
    /// # Errors
    /// `INVALID` for a damaged piece, `DISK_FULL`, `INTERNAL`.
    pub async fn write(
        &self,
        arriving: PartialSnapshot,
        content: Vec<u8>,
        checksum: u32,
    ) -> Result<PartialSnapshot, Refusal> {
        let length = content.len() as u64;
        let fits = content.len() <= PIECE && arriving.bytes + length <= arriving.offer.bytes;
        if !fits || crc32c::crc32c(&content) != checksum {
            self.keep(Some(arriving));
            return Err(Refusal::field("bytes", "a piece arrived damaged"));
        }
        let written = tokio::task::spawn_blocking(move || {
            let mut arriving = arriving;
            let written = arriving.writer.write_all(&content);
            arriving.bytes += length;
            // What a failed write left is of no use: the next attempt begins anew.
            written.map(|()| arriving)
        });
        written
            .await
            .map_err(|_| Refusal::new(Code::Internal, "writing the snapshot panicked"))?
            .map_err(|error| Refusal::new(Code::DiskFull, error.to_string()))
    }

    /// Keeps what has arrived for the next attempt.
    pub fn keep(&self, mut arriving: Option<PartialSnapshot>) {
        // Release the lock only after the transfer is stored.
        let _taken = arriving.as_mut().and_then(|arriving| arriving.taken.take());
        *self.kept.lock() = arriving;
    }

    fn take(&self, offer: &Offer) -> Option<PartialSnapshot> {
        let mut kept = self.kept.lock();
        kept.take().filter(|arriving| arriving.is(offer))
    }

    /// Completes the file and waits until the loop has taken it in.
    ///
    /// # Errors
    /// `DISK_FULL`, `NO_LEADER` when the loop ends, `INTERNAL`.
    pub async fn finish(&self, arriving: PartialSnapshot) -> Result<(), Refusal> {
        let PartialSnapshot {
            offer,
            writer,
            taken: _taken,
            ..
        } = arriving;
        let finished = tokio::task::spawn_blocking(move || writer.finish(offer.digest));
        let manifest = finished
            .await
            .map_err(|_| Refusal::new(Code::Internal, "finishing the snapshot panicked"))?
            .map_err(|setback| no_room(&setback))?;
        let (taken, done) = oneshot::channel();
        let received = Box::new(Received {
            manifest,
            message: offer.announcement,
        });
        let event = Event::Peer(PeerEvent::SnapshotReceived { received, taken });
        self.handle.send_patiently(event).await?;
        let ending = |_| Refusal::new(Code::NoLeader, "this master is shutting down");
        done.await.map_err(ending)
    }
}
