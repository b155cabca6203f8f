//! Stores the highest job number under the key that outlives the queue, so that numbers never
//! restart. Job numbers name output files.

use mete_sdk::Result;
use mete_sdk::model::RETAINED_KEY;

use super::EventLoop;
use crate::records::Writes;

impl EventLoop {
    pub(super) async fn load_last_number(&mut self) -> Result<()> {
        let record = self.stored(RETAINED_KEY).await?.pop();
        let bytes = record.and_then(|(_, value)| value.first_chunk().copied());
        self.last_number = bytes.map_or(0, u64::from_be_bytes);
        Ok(())
    }

    /// Adds the record to `writes` if the number has risen.
    pub(super) fn store_last_number(&mut self, writes: &mut Writes) {
        let last = self.shared.read(|queue| queue.table().last_number());
        if last > self.last_number {
            self.last_number = last;
            writes
                .puts
                .push((RETAINED_KEY.into(), last.to_be_bytes().into()));
        }
    }
}
