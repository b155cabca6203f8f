//! The agent's durable state: the checkpoint file, and its live records in memory for compaction.

use std::io;
use std::sync::{Arc, Mutex};

use mete_proto::internal::v1::DeviceAllocation;

use mete_model::Local;

use crate::checkpoint::records::Folded;
use crate::checkpoint::{Checkpoint, Record};
use crate::core::RunKey;

#[derive(Clone, Debug)]
pub(super) struct SharedStore(Arc<Mutex<Store>>);

impl SharedStore {
    pub(super) fn new(store: Store) -> Self {
        Self(Arc::new(Mutex::new(store)))
    }

    /// Runs `work` on a blocking thread.
    ///
    /// # Errors
    /// An earlier call panicked, so the checkpoint's state is unknown.
    pub(super) async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Store) -> T + Send + 'static,
    ) -> io::Result<T> {
        let store = Arc::clone(&self.0);
        let working = tokio::task::spawn_blocking(move || {
            let lost = |_| {
                io::Error::other("the checkpoint is unusable because an earlier write panicked")
            };
            let mut store = store.lock().map_err(lost)?;
            Ok(work(&mut store))
        });
        working.await.map_err(io::Error::other)?
    }
}

#[derive(Debug)]
pub(super) struct Store {
    checkpoint: Checkpoint,
    /// All live records, including those that are not durable yet.
    folded: Folded,
}

impl Store {
    pub(super) fn new(checkpoint: Checkpoint, folded: Folded) -> Self {
        Self { checkpoint, folded }
    }

    pub(super) fn pages(&self) -> Local {
        self.folded.pages()
    }

    pub(super) fn allocations(&self, key: &RunKey) -> Vec<DeviceAllocation> {
        self.folded.allocations(key)
    }

    /// Makes the records durable, atomically. On a full disk it compacts into the preallocated
    /// space.
    ///
    /// # Errors
    /// They are not durable. After `StorageFull` [`Self::compact`] may be tried.
    pub(super) fn keep(&mut self, records: &[Record]) -> io::Result<()> {
        for record in records {
            self.folded.add(record);
        }
        match self.checkpoint.append(records) {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => self.compact(),
            Err(error) => Err(error),
            Ok(()) => {
                if self.checkpoint.wants_compaction()
                    && let Err(error) = self.compact()
                {
                    // The old file is intact and stays in use.
                    tracing::warn!(%error, "cannot compact the checkpoint");
                }
                Ok(())
            }
        }
    }

    /// Compacts the checkpoint, including every record passed to [`Self::keep`].
    ///
    /// # Errors
    /// The file is as it was.
    pub(super) fn compact(&mut self) -> io::Result<()> {
        self.checkpoint.compact(&self.folded.live_records())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mete_model::{FrameworkId, RunId, TaskId};
    use uuid::Uuid;

    use super::*;
    use crate::checkpoint::records::to_entry;
    use crate::core::{Record as Decided, RunKey};

    fn open(directory: &Path) -> Store {
        let id = Uuid::from_u128(1);
        let (checkpoint, found) = Checkpoint::open(directory, id, id).expect("always opens");
        Store::new(checkpoint, Folded::of(&found.records))
    }

    /// Records that leave nothing live.
    fn forget_records(round: u64) -> Vec<Record> {
        let forget = |attempt: u32| {
            let key = RunKey {
                framework: FrameworkId(Uuid::from_u128(3)),
                run: RunId::new(TaskId::new(&format!("t{round}")).expect("a name"), attempt),
            };
            to_entry(&Decided::Forget(key)).to_record()
        };
        (1..=100).map(forget).collect()
    }

    #[test]
    fn full_disk_triggers_compaction() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let Some(disk) = mete_test_support::SmallDisk::mount(directory.path(), 4 << 10) else {
            return;
        };
        let mut store = open(directory.path());
        disk.take_all_but(0, "filler");
        let mut written = 0;
        for round in 0..600 {
            let records = forget_records(round);
            written += records
                .iter()
                .map(|record| record.payload.len())
                .sum::<usize>();
            store.keep(&records).expect("there is space kept for it");
        }
        assert!(
            written > 2 << 20,
            "{written} B: less than the allocated space"
        );
        drop(store);
        open(directory.path());
    }
}
