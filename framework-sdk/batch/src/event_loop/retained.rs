//! The record under the key that outlives the queue. With it, job numbers never restart, because
//! they name output files, and a later queue continues the same history.

use mete_sdk::Result;
use mete_sdk::model::{RETAINED_KEY, Timestamp};

use super::EventLoop;
use crate::job::Job;
use crate::job::payload::Payload;
use crate::records::Writes;

/// Stored as three big-endian numbers. Older releases read and write only the first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Retained {
    pub last_number: u64,
    /// Tells this queue's rows from those of others in the same database.
    pub queue: u64,
    /// The latest end of a job that has left the store.
    pub removed_until: Timestamp,
}

impl Retained {
    fn decode(bytes: &[u8]) -> Self {
        let mut numbers = bytes.as_chunks().0.iter().copied().map(u64::from_be_bytes);
        let mut next = || numbers.next().unwrap_or(0);
        Self {
            last_number: next(),
            queue: next(),
            removed_until: Timestamp(next()),
        }
    }

    /// Completes the record of a new queue, or of an older release, which may have deleted jobs.
    fn completed(mut self, framework: &str, jobs: &[Box<Job>], now: Timestamp) -> Self {
        if self.queue > 0 {
            return self;
        }
        // Derived, so that a backup from before this record gets the same.
        let hash = Payload::new(framework.as_bytes()).hash;
        self.queue = hash
            .first_chunk()
            .map_or(0, |it| u64::from_be_bytes(*it) >> 12)
            + 1;
        if jobs
            .first()
            .map_or(self.last_number > 0, |it| it.number > 1)
        {
            let oldest = jobs.iter().filter_map(|it| it.ended).min();
            self.removed_until = oldest.unwrap_or(now);
        }
        self
    }
}

impl EventLoop {
    /// Reads the record, given the stored jobs.
    pub(super) async fn load_retained(&mut self, jobs: &[Box<Job>]) -> Result<Retained> {
        let (_, bytes) = self
            .shared
            .stored(RETAINED_KEY)
            .await?
            .pop()
            .unwrap_or_default();
        self.retained = Retained::decode(&bytes);
        let framework = self.session.framework_id().unwrap_or_default();
        let retained = self.retained.completed(&framework, jobs, self.shared.now());
        self.queue_id = retained.queue;
        if let Some(history) = &self.shared.history {
            history.queue.get_or_init(|| retained.queue.cast_signed());
        }
        Ok(retained)
    }

    /// Adds the record to `writes` if it has changed.
    pub(super) fn store_retained(&mut self, writes: &mut Writes) {
        let current = self.shared.read(|queue| Retained {
            last_number: queue.table().last_number(),
            queue: self.queue_id,
            removed_until: queue.ended_jobs.removed_until(),
        });
        if current.last_number > 0 && std::mem::replace(&mut self.retained, current) != current {
            let numbers = [current.last_number, current.queue, current.removed_until.0];
            let bytes = numbers.map(u64::to_be_bytes).concat();
            writes.puts.push((RETAINED_KEY.into(), bytes));
        }
    }
}
