//! A bounded response stream that a spawned task fills. Its final error always reaches the reader.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::handle::Handle;

/// Capacity of the stream, in messages.
const CAPACITY: usize = 4;

/// How long a send waits on a full stream.
pub const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// A stream of answers.
pub type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// The sending side of a response stream.
#[derive(Debug)]
pub struct Sink<T> {
    sender: mpsc::Sender<Result<T, Status>>,
    timeout: Duration,
}

/// Why a message was not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendError {
    /// The reader has gone away.
    Gone,
    /// The stream stayed full for [`SEND_TIMEOUT`].
    Slow,
}

impl<T> Sink<T> {
    /// Sends a message, waiting a limited time for space.
    pub async fn send(&self, message: T) -> Result<(), SendError> {
        match self.sender.send_timeout(Ok(message), self.timeout).await {
            Ok(()) => Ok(()),
            Err(mpsc::error::SendTimeoutError::Closed(_)) => Err(SendError::Gone),
            Err(mpsc::error::SendTimeoutError::Timeout(_)) => Err(SendError::Slow),
        }
    }

    /// Completes when the reader has gone away.
    pub async fn closed(&self) {
        self.sender.closed().await;
    }
}

/// Spawns `feed`, which runs until it returns or the reader goes away. Its error ends the stream.
pub fn stream<T, F>(feed: impl FnOnce(Sink<T>) -> F) -> Answers<T>
where
    T: Send + 'static,
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    stream_with_timeout(SEND_TIMEOUT, feed)
}

/// Like [`stream`], for what must be current. On a master that is cut off, a stream of changes would
/// look as on a quiet cluster, so it ends with `NO_LEADER`.
/// Call [`Handle::check_current`] first: clients try another master when a stream does not open.
pub fn current_stream<T, F>(handle: &Handle, feed: impl FnOnce(Sink<T>) -> F) -> Answers<T>
where
    T: Send + 'static,
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let handle = handle.clone();
    stream(|sink| {
        let feeding = feed(sink);
        async move {
            tokio::select! {
                end = feeding => end,
                refusal = handle.until_stale() => Err(refusal.into()),
            }
        }
    })
}

fn stream_with_timeout<T, F>(timeout: Duration, feed: impl FnOnce(Sink<T>) -> F) -> Answers<T>
where
    T: Send + 'static,
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let (sender, receiver) = mpsc::channel(CAPACITY + 1);
    // Reserve one slot, so that even a slow reader receives the final error.
    let error_slot = sender.clone().try_reserve_owned();
    let feeding = feed(Sink { sender, timeout });
    mete_client::spawn(async move {
        let end = feeding.await;
        if let (Err(status), Ok(error_slot)) = (end, error_slot) {
            error_slot.send(Err(status));
        }
    });
    Box::pin(ReceiverStream::new(receiver))
}

#[cfg(test)]
mod tests {
    use tokio_stream::StreamExt;

    use super::super::status;
    use super::*;

    #[tokio::test]
    async fn slow_reader_gets_backlog_then_error() {
        let (slow, was_slow) = tokio::sync::oneshot::channel();
        let feed = |sink: Sink<u32>| async move {
            let mut number = 0;
            loop {
                match sink.send(number).await {
                    Ok(()) => number += 1,
                    Err(SendError::Gone) => return Ok(()),
                    Err(SendError::Slow) => {
                        slow.send(()).expect("the test waits for it");
                        return Err(status::busy("slow", Duration::ZERO));
                    }
                }
            }
        };
        let mut stream = stream_with_timeout(Duration::from_millis(20), feed);
        was_slow.await.expect("a stream that nobody reads is slow");
        let mut received = Vec::new();
        let mut last = None;
        while let Some(item) = stream.next().await {
            match item {
                Ok(number) => received.push(number),
                Err(status) => last = Some(status.code()),
            }
        }
        assert_eq!(received, [0, 1, 2, 3]);
        assert_eq!(last, Some(tonic::Code::ResourceExhausted));
    }
}
