//! The `mete.events.v1` service, which streams cluster events from the change feed.

use std::sync::Arc;

use mete_model::{AgentId, FrameworkId, Span};
use mete_proto::convert::{At, read_amount, whole};
use mete_proto::events::v1 as wire;
use mete_proto::events::v1::event_service_server::EventService;
use mete_state::State;
use tonic::{Request, Response, Status};

use super::feed_stream::{Answers, SendError, Sink, current_stream, stream};
use super::status;
use crate::admin::events::Names;
use crate::admin::feed::Cursor;
use crate::admin::rows::framework_name;
use crate::admin::{Feed, ReadError, list};
use crate::handle::Handle;

/// Events written out under one lock.
const EVENTS: usize = 500;

/// The service.
#[derive(Clone, Debug)]
pub struct Events {
    handle: Handle,
    feed: Arc<Feed>,
}

impl Events {
    /// Creates the service.
    #[must_use]
    pub fn new(handle: Handle, feed: Arc<Feed>) -> Self {
        Self { handle, feed }
    }

    async fn begin(&self, request: &wire::WatchRequest) -> Result<(u64, Cursor), ReadError> {
        whole(|faults| {
            if let Some(ago) = request.since_ms_ago {
                read_amount(ago, At::root("since_ms_ago"), faults)?;
                if request.from_revision.is_some() {
                    let fault = "cannot be combined with from_revision";
                    faults.add(At::root("since_ms_ago"), fault);
                }
            } else if request.from_revision.is_none() && !request.follow {
                let fault = "must be given unless since_ms_ago or follow is set";
                faults.add(At::root("from_revision"), fault);
            }
            if request.newest > 0 && (request.follow || request.since_ms_ago.is_none()) {
                let fault = "needs since_ms_ago and cannot be combined with follow";
                faults.add(At::root("newest"), fault);
            }
            if request.local && request.follow {
                faults.add(At::root("local"), "cannot be combined with follow");
            }
            Some(())
        })?;
        if !request.local {
            self.handle.check_current()?;
        }
        match request.from_revision {
            // From a revision that does not come, the stream delivers all new events.
            Some(from) if request.follow => drop(list::wait_for(&self.feed, from).await),
            Some(from) => list::check_reached(&self.handle, &self.feed, from).await?,
            None => {}
        }
        if let Some(ago) = request.since_ms_ago {
            let now = self.handle.read(|master| master.now().at).await?;
            let cursor =
                self.feed
                    .events_since(Span(ago), now, limit(request), request.without_tasks);
            return Ok((0, cursor));
        }
        let from = request
            .from_revision
            .unwrap_or_else(|| self.feed.revision());
        let cursor = self.feed.events_after(from, request.without_tasks);
        let cursor = cursor.map_err(|compacted| ReadError::compacted(from, compacted))?;
        Ok((from, cursor))
    }
}

/// The maximum number of events to send.
fn limit(request: &wire::WatchRequest) -> usize {
    match request.newest {
        0 => usize::MAX,
        newest => newest as usize,
    }
}

#[tonic::async_trait]
impl EventService for Events {
    type WatchStream = Answers<wire::Event>;

    async fn watch(
        &self,
        request: Request<wire::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let request = request.into_inner();
        let (from, cursor) = self.begin(&request).await?;
        let reading = EventReader {
            handle: self.handle.clone(),
            feed: Arc::clone(&self.feed),
            cursor,
            sent: from,
            follow: request.follow,
            without_tasks: request.without_tasks,
            remaining: limit(&request),
        };
        let feeding = move |sink| reading.run(sink);
        Ok(Response::new(if request.follow {
            current_stream(&self.handle, feeding)
        } else {
            stream(feeding)
        }))
    }
}

/// One reader of events.
struct EventReader {
    handle: Handle,
    feed: Arc<Feed>,
    cursor: Cursor,
    sent: u64,
    follow: bool,
    without_tasks: bool,
    remaining: usize,
}

impl EventReader {
    async fn run(mut self, sink: Sink<wire::Event>) -> Result<(), Status> {
        let mut latest = self.feed.latest();
        loop {
            latest.mark_unchanged();
            let batch = self
                .feed
                .events(self.cursor, EVENTS.min(self.remaining), self.without_tasks)
                .map_err(|compacted| ReadError::compacted(self.sent, compacted))?;
            let events: Vec<wire::Event> = {
                let state = self.handle.state();
                let names = NameResolver {
                    state: &state,
                    feed: &self.feed,
                };
                let entries = batch.entries.iter();
                entries
                    .map(|(revision, entry)| entry.write(*revision, &names))
                    .collect()
            };
            for event in events {
                let revision = event.revision;
                match sink.send(event).await {
                    Ok(()) => {}
                    Err(SendError::Gone) => return Ok(()),
                    Err(SendError::Slow) => {
                        // Some events of this revision may be unsent, so the reader resumes before
                        // it.
                        let resume = revision.saturating_sub(1);
                        return Err(ReadError::Slow { resume }.into());
                    }
                }
            }
            self.cursor = batch.next;
            self.sent = self.sent.max(batch.complete);
            self.remaining -= batch.entries.len();
            if self.remaining == 0 {
                return Ok(());
            }
            if !batch.at_end {
                continue;
            }
            if !self.follow {
                return Ok(());
            }
            tokio::select! {
                changed = latest.changed() => if changed.is_err() {
                    return Err(status::refuse(
                        mete_model::Code::NoLeader,
                        "this master is shutting down; resume the watch on another master from \
                         the last revision",
                    ));
                },
                () = sink.closed() => return Ok(()),
            }
        }
    }
}

/// Resolves ids to their current or last names.
struct NameResolver<'a> {
    state: &'a State,
    feed: &'a Feed,
}

impl Names for NameResolver<'_> {
    fn node(&self, id: AgentId) -> String {
        if let Some(agent) = self.state.agent(id) {
            return agent.node_name.clone();
        }
        let known = self.feed.node_name(id);
        known.map_or_else(|| id.to_string(), |name| name.to_string())
    }

    fn framework(&self, id: FrameworkId) -> String {
        framework_name(self.state, id)
    }
}
