//! Watches: streams the changes after a revision without gaps or repeats.
//!
//! A watch follows the [`Feed`] at its own pace and sends each changed object's current value. It
//! skips a change that a later one supersedes. A slow reader gets the revision to resume from; if
//! the feed has dropped that revision, the reader must list again.

use std::collections::BTreeSet;
use std::time::Duration;

use mete_proto::admin::v1 as wire;
use mete_state::{Change, State};
use prost::Message;

use super::feed::{Batch, Cursor};
use super::filter::{Filter, Match};
use super::rows::{self, RoleSums};
use super::{Feed, ReadError};
use crate::handle::Handle;

/// Changes resolved under one lock.
const BATCH_SIZE: usize = 500;

/// Size at which a response is split.
const MESSAGE_BYTES: usize = 1 << 20;

/// How many times a watch waits for the feed to catch up with the state.
const MAX_FEED_WAITS: usize = 20;

/// Interval of empty responses, which tell an idle reader that its revision is current.
pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// One watch.
#[derive(Debug)]
pub struct Watch {
    kinds: BTreeSet<i32>,
    filter: Filter,
    /// Changes up to this revision are not sent.
    from: u64,
    cursor: Cursor,
    /// Everything up to here has been sent.
    sent: u64,
    has_warned_of_prefix: bool,
}

impl Watch {
    /// Begins a watch of `kinds` (empty = all) after `from`, or from now.
    ///
    /// # Errors
    /// [`ReadError::Compacted`].
    pub fn begin(
        handle: &Handle,
        feed: &Feed,
        kinds: BTreeSet<i32>,
        filter: Filter,
        from: Option<u64>,
    ) -> Result<Self, ReadError> {
        let from = match from {
            Some(revision) => revision,
            None => handle.state().revision(),
        };
        let cursor = feed
            .cursor_after(from)
            .map_err(|compacted| ReadError::compacted(from, compacted))?;
        Ok(Self {
            kinds,
            filter,
            from,
            cursor,
            sent: from,
            has_warned_of_prefix: false,
        })
    }

    /// The revision up to which all changes were returned.
    #[must_use]
    pub fn sent(&self) -> u64 {
        self.sent
    }

    /// Waits for the next message.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] when the reader was too slow for the feed.
    pub async fn next(
        &mut self,
        handle: &Handle,
        feed: &Feed,
    ) -> Result<wire::WatchResponse, ReadError> {
        let mut latest = feed.latest();
        loop {
            latest.mark_unchanged();
            let (message, at_end) = self.step(handle, feed, &mut latest).await?;
            let progressed = message.revision > self.sent;
            self.sent = self.sent.max(message.revision);
            if !message.put.is_empty()
                || !message.removed.is_empty()
                || !message.warnings.is_empty()
            {
                return Ok(message);
            }
            if !at_end {
                tokio::task::yield_now().await;
                continue;
            }
            let waited = tokio::time::timeout(PROGRESS_INTERVAL, latest.changed()).await;
            if progressed && waited.is_err() {
                return Ok(message);
            }
            if matches!(waited, Ok(Err(_))) {
                let detail = "this master is shutting down; resume the watch on another master from the \
                     last revision";
                return Err(ReadError::refused(mete_model::Code::NoLeader, detail));
            }
            if waited.is_err() {
                return Ok(wire::WatchResponse {
                    revision: self.sent,
                    ..wire::WatchResponse::default()
                });
            }
        }
    }

    /// One batch of changes as a message, and whether the feed ends there.
    async fn step(
        &mut self,
        handle: &Handle,
        feed: &Feed,
        latest: &mut tokio::sync::watch::Receiver<u64>,
    ) -> Result<(wire::WatchResponse, bool), ReadError> {
        for _ in 0..MAX_FEED_WAITS {
            {
                let state = handle.state();
                // Otherwise the feed lacks an applied batch, whose objects would be sent twice.
                if feed.revision() >= state.revision() {
                    return self.resolve(&state, feed);
                }
            }
            // The feed catches up in the same loop iteration; the timeout covers a stopped loop.
            let soon = Duration::from_millis(100);
            drop(tokio::time::timeout(soon, latest.changed()).await);
        }
        self.resolve(&handle.state(), feed)
    }

    /// Like [`Watch::next`] without waiting; also returns whether the feed ends there. The feed
    /// must be up to date with `state`.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] when the reader was too slow for the feed.
    pub fn take(
        &mut self,
        state: &State,
        feed: &Feed,
    ) -> Result<(wire::WatchResponse, bool), ReadError> {
        let resolved = self.resolve(state, feed)?;
        self.sent = self.sent.max(resolved.0.revision);
        Ok(resolved)
    }

    fn resolve(
        &mut self,
        state: &State,
        feed: &Feed,
    ) -> Result<(wire::WatchResponse, bool), ReadError> {
        let Batch {
            entries,
            next,
            complete,
            at_end,
        } = feed
            .changes(self.cursor, BATCH_SIZE)
            .map_err(|compacted| ReadError::compacted(self.sent, compacted))?;
        let mut message = wire::WatchResponse {
            revision: complete.max(self.from),
            warnings: std::mem::take(&mut self.filter.warnings),
            ..wire::WatchResponse::default()
        };
        let sums = if entries
            .iter()
            .any(|(_, change)| matches!(change, Change::Role(_)))
        {
            RoleSums::of(state)
        } else {
            RoleSums::default()
        };
        for (revision, change) in &entries {
            if *revision > self.from && self.is_wanted(change) {
                self.add(state, feed, (*revision, change), &sums, &mut message);
            }
        }
        if !self.has_warned_of_prefix
            && let Some(warning) = self.filter.prefix_warning(&message.put)
        {
            message.warnings.push(warning);
            self.has_warned_of_prefix = true;
        }
        self.cursor = next;
        Ok((message, at_end))
    }

    fn is_wanted(&self, change: &Change) -> bool {
        let kind = match change {
            Change::Agent(_) => wire::Kind::Node,
            Change::Framework(_) => wire::Kind::Framework,
            Change::Role(_) => wire::Kind::Role,
            Change::Claim(..) => wire::Kind::Claim,
            Change::Run(..) => wire::Kind::Task,
            Change::Ticket(_) => wire::Kind::Ticket,
            Change::Master(_) => return false,
        };
        self.kinds.is_empty() || self.kinds.contains(&kind.into())
    }

    fn add(
        &self,
        state: &State,
        feed: &Feed,
        (revision, change): (u64, &Change),
        sums: &RoleSums<'_>,
        message: &mut wire::WatchResponse,
    ) {
        if let Change::Run(framework, run) = change {
            let live = state.run(*framework, run);
            let record = live.or_else(|| state.past_run(*framework, run));
            if record.is_some_and(|run| {
                run.revision > revision || self.filter.rules_out(state, run) && !self.may_vanish()
            }) {
                return;
            }
        }
        match rows::resolve(state, feed, change, sums) {
            None => message.removed.push(rows::key(state, feed, change)),
            Some(row) => match self.filter.on(&row) {
                Match::Yes => message.put.push(row),
                // The reader may have this row.
                Match::NotNow => message.removed.push(rows::key(state, feed, change)),
                Match::Never => {}
            },
        }
    }

    /// Whether the filter tests a field that can change.
    fn may_vanish(&self) -> bool {
        !self.filter.wire.states.is_empty() || !self.filter.wire.labels.is_empty()
    }
}

/// Parts of a message small enough to be sent; only the last carries the revision as complete.
#[must_use]
pub fn cut(message: wire::WatchResponse, sent: u64) -> Vec<wire::WatchResponse> {
    if message.encoded_len() <= MESSAGE_BYTES {
        return vec![message];
    }
    let mut parts = vec![wire::WatchResponse {
        revision: sent,
        ..wire::WatchResponse::default()
    }];
    let mut bytes = 0;
    for row in message.put {
        let size = row.encoded_len();
        if bytes + size > MESSAGE_BYTES && bytes > 0 {
            bytes = 0;
            parts.push(wire::WatchResponse {
                revision: sent,
                ..wire::WatchResponse::default()
            });
        }
        bytes += size;
        if let Some(part) = parts.last_mut() {
            part.put.push(row);
        }
    }
    if let Some(last) = parts.last_mut() {
        last.revision = message.revision;
        last.removed = message.removed;
        last.warnings = message.warnings;
    }
    parts
}
