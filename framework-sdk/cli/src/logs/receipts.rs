//! Tells a node how much of a log the attached client has delivered, and that the client is there.

use std::convert::Infallible;
use std::time::Duration;

use mete_proto::exec::DETACH_AFTER;
use mete_sdk::node::NodeClient;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::Source;

/// A chunk has at most 64 KiB of the log, so this many are a quarter of what a task may be ahead.
const CHUNKS_PER_RECEIPT: u64 = 64;
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone)]
struct Delivered {
    source: Source,
    position: Vec<u8>,
    chunks: u64,
}

pub(super) struct Receipts {
    delivered: Mutex<Delivered>,
    due: Notify,
}

impl Receipts {
    pub(super) fn new(source: Source) -> Self {
        Self {
            delivered: Mutex::new(Delivered {
                source,
                position: Vec::new(),
                chunks: 0,
            }),
            due: Notify::new(),
        }
    }

    /// Records that the chunk which ends at `position` was written out.
    pub(super) fn record(&self, source: &Source, position: &[u8]) {
        let mut delivered = self.delivered.lock();
        (delivered.source.node_address).clone_from(&source.node_address);
        position.clone_into(&mut delivered.position);
        delivered.chunks += 1;
        if delivered.chunks.is_multiple_of(CHUNKS_PER_RECEIPT) {
            self.due.notify_one();
        }
    }

    /// Sends receipts, also while nothing can be delivered. A short task needs none.
    pub(super) async fn keep_sending(&self) -> Infallible {
        let mut pause = DETACH_AFTER / 4;
        loop {
            let _elapsed = timeout(pause, self.due.notified()).await;
            let is_sent = self.send(false).await;
            pause = if is_sent {
                DETACH_AFTER / 4
            } else {
                RETRY_INTERVAL
            };
        }
    }

    /// Lets the task go on at once. Without this, it does so after [`DETACH_AFTER`].
    pub(super) async fn detach(&self) {
        self.send(true).await;
    }

    async fn send(&self, is_last: bool) -> bool {
        let Delivered {
            source, position, ..
        } = self.delivered.lock().clone();
        let node = NodeClient::new(mete_client::dialer(), &source.node_address);
        let position = (!is_last).then_some(position);
        let sending = node.acknowledge_log(&source.framework_id, &source.run, position);
        matches!(timeout(SEND_TIMEOUT, Box::pin(sending)).await, Ok(Ok(())))
    }
}
