//! A bounded queue from the synchronous event loop to one async stream.
//!
//! The [`Queue`] inside decides what happens on overflow; this module only moves items and wakes
//! the reader. Dropping the reader closes the outbox and notifies the loop.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use tokio_stream::Stream;

/// Steps of work on one item before yielding to other tasks.
const MAX_STEPS_PER_POLL: usize = 16;

/// The queue inside an outbox, which decides the order of delivery.
pub trait Queue: Send {
    /// The message type.
    type Item: Send;

    /// The next item, or why there is none.
    fn pop(&mut self) -> Popped<Self::Item>;

    /// True once when the queue has been full and is empty again.
    fn take_drained(&mut self) -> bool;
}

/// The answer of [`Queue::pop`].
#[derive(Debug, PartialEq, Eq)]
pub enum Popped<T> {
    /// Send this.
    Item(T),
    /// The next item is incomplete; poll again at once.
    Soon,
    /// Nothing at the moment.
    Empty,
    /// The stream has ended.
    End,
}

/// The loop's side of a stream.
#[derive(Debug)]
pub struct Outbox<Q> {
    inner: Mutex<Inner<Q>>,
}

#[derive(Debug)]
struct Inner<Q> {
    queue: Q,
    reader: Option<Waker>,
    closed: bool,
}

/// Receives notices from the reader's thread. Must not block.
pub trait Listener: Send + Sync {
    /// The queue has been full and is empty again.
    fn drained(&self);
    /// The reader is gone.
    fn closed(&self);
}

impl<Q: Queue> Outbox<Q> {
    /// An outbox around an empty queue.
    #[must_use]
    pub fn new(queue: Q) -> Arc<Self> {
        Arc::new(Self {
            inner: Mutex::new(Inner {
                queue,
                reader: None,
                closed: false,
            }),
        })
    }

    /// Runs `put` on the queue and wakes the reader.
    pub fn put<T>(&self, put: impl FnOnce(&mut Q) -> T) -> T {
        let mut inner = self.inner.lock();
        let result = put(&mut inner.queue);
        let reader = inner.reader.take();
        drop(inner);
        if let Some(reader) = reader {
            reader.wake();
        }
        result
    }

    /// True when the reader has gone.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.inner.lock().closed
    }

    /// The reader's side. At most one per outbox.
    #[must_use]
    pub fn reader(self: &Arc<Self>, listener: Arc<dyn Listener>) -> Reader<Q> {
        Reader {
            outbox: Arc::clone(self),
            listener,
        }
    }
}

/// The transport's side of a stream. Dropping it closes the outbox.
pub struct Reader<Q: Queue> {
    outbox: Arc<Outbox<Q>>,
    listener: Arc<dyn Listener>,
}

impl<Q: Queue> std::fmt::Debug for Reader<Q> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Reader")
    }
}

impl<Q: Queue> Stream for Reader<Q> {
    type Item = Q::Item;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        for _ in 0..MAX_STEPS_PER_POLL {
            let mut inner = self.outbox.inner.lock();
            let popped = inner.queue.pop();
            let drained = inner.queue.take_drained();
            if matches!(popped, Popped::Empty) {
                inner.reader = Some(context.waker().clone());
            }
            drop(inner);
            if drained {
                self.listener.drained();
            }
            match popped {
                Popped::Item(item) => return Poll::Ready(Some(item)),
                // The event loop may add items between two steps.
                Popped::Soon => {}
                Popped::Empty => return Poll::Pending,
                Popped::End => return Poll::Ready(None),
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

impl<Q: Queue> Drop for Reader<Q> {
    fn drop(&mut self) {
        self.outbox.inner.lock().closed = true;
        self.listener.closed();
    }
}
