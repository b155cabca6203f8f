//! Layer 1: the events of a session as a stream.
//!
//! Offers have their own queue and are delivered first, so a backlog of status updates cannot make
//! them stale. They never overtake [`Event::Connected`], and those that expire in the queue are
//! dropped. All other events arrive in the order the master sent them. The consumer acknowledges
//! each status update with [`crate::Session::acknowledge`].

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::sync::mpsc;
use tokio_stream::Stream;

use crate::core::Core;
use crate::event::Event;
use crate::task::TaskUpdate;

/// The event stream of a session. Dropping it does not close the session: calls still work, and the
/// master keeps the updates that were not acknowledged.
#[derive(Debug)]
pub struct Events {
    core: Arc<Core>,
    /// Signalled when an offer or another event is queued.
    signal: mpsc::Receiver<()>,
    closed: bool,
}

impl Events {
    pub(crate) fn new(core: Arc<Core>, signal: mpsc::Receiver<()>) -> Self {
        Self {
            core,
            signal,
            closed: false,
        }
    }

    /// Returns the next event, or `None` after [`Event::Closed`].
    pub async fn next(&mut self) -> Option<Event> {
        std::future::poll_fn(|cx| self.poll_event(cx)).await
    }

    /// Takes up to `max` queued updates without waiting. Stops at any other kind of event.
    pub fn ready_updates(&mut self, max: usize) -> Vec<TaskUpdate> {
        let updates = self.core.events.pop_updates(max);
        let mut view = self.core.view();
        for update in &updates {
            view.mark_delivered(update);
        }
        updates
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Option<Event>> {
        if self.closed {
            return Poll::Ready(None);
        }
        // Poll the signal first, which registers the waker before the queues are checked.
        while let Poll::Ready(Some(())) = self.signal.poll_recv(cx) {}
        if !self.core.events.has_connected_event() {
            let offers = self.core.offers.take();
            if !offers.is_empty() {
                return Poll::Ready(Some(Event::Offers(offers)));
            }
        }
        let Some(event) = self.core.events.pop() else {
            return Poll::Pending;
        };
        if let Event::Update(update) = &event {
            self.core.view().mark_delivered(update);
        }
        self.closed = matches!(event, Event::Closed(_));
        Poll::Ready(Some(event))
    }
}

impl Drop for Events {
    fn drop(&mut self) {
        self.core.events.close();
    }
}

impl Stream for Events {
    type Item = Event;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Event>> {
        self.get_mut().poll_event(cx)
    }
}
