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
    /// Rings when an offer or another event was put in.
    bell: mpsc::Receiver<()>,
    over: bool,
}

impl Events {
    pub(crate) fn new(core: Arc<Core>, bell: mpsc::Receiver<()>) -> Self {
        Self {
            core,
            bell,
            over: false,
        }
    }

    /// Returns the next event, or `None` after [`Event::Closed`].
    pub async fn next(&mut self) -> Option<Event> {
        std::future::poll_fn(|cx| self.poll_event(cx)).await
    }

    /// Takes up to `most` queued updates without waiting. Stops at any other kind of event.
    pub fn ready_updates(&mut self, most: usize) -> Vec<TaskUpdate> {
        let updates = self.core.events.pop_updates(most);
        let mut view = self.core.view();
        for update in &updates {
            view.transfer(update);
        }
        updates
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Option<Event>> {
        if self.over {
            return Poll::Ready(None);
        }
        // The bell first: it registers the waker before the queues are looked at.
        while let Poll::Ready(Some(())) = self.bell.poll_recv(cx) {}
        if !self.core.events.has_opening() {
            let offers = self.core.offers.take();
            if !offers.is_empty() {
                return Poll::Ready(Some(Event::Offers(offers)));
            }
        }
        let Some(event) = self.core.events.pop() else {
            return Poll::Pending;
        };
        if let Event::Update(update) = &event {
            self.core.view().transfer(update);
        }
        self.over = matches!(event, Event::Closed(_));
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
