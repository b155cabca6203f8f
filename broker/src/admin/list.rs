//! Paginated lists of rows.
//!
//! Pages are built from a copy of the state and never block the event loop. Each page carries its
//! revision; a watch from the first page's revision misses no change.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use mete_model::{ClaimId, FrameworkId, RunId};
use mete_proto::admin::v1 as wire;
use mete_proto::convert::{At, whole};
use mete_state::{Change, Run, State};
use prost::Message;

use super::filter::{Filter, Match};
use super::page_token::{self, PagePosition};
use super::rows::{self, RoleSums, claim_key, task_key};
use super::{Feed, ReadError, leader_state};
use crate::background::YieldPoints;
use crate::handle::Handle;
use crate::request::{Reply, Request};

/// Maximum rows per page.
pub const MAX_ROWS: usize = 1_000;

/// Objects scanned between two yields, some ten microseconds of work; see [`YieldPoints`].
const SCAN_BATCH: usize = 1_000;

/// Rows built between two yields, some hundred microseconds of work. Batches are larger where each
/// costs a query to the event loop or, for roles, a pass over all claims.
fn rows_at_once(kind: wire::Kind) -> usize {
    match kind {
        wire::Kind::Task => 32,
        wire::Kind::Node | wire::Kind::Framework | wire::Kind::Claim | wire::Kind::Ticket => 100,
        wire::Kind::Role | wire::Kind::Offer | wire::Kind::EndedOffer | wire::Kind::Unspecified => {
            MAX_ROWS
        }
    }
}

/// Maximum objects scanned for one page, which may therefore be short.
const MAX_SCANNED: usize = 400_000;

/// Bytes of a page, below the limit of a message.
const PAGE_BYTES: usize = 3 << 20;

/// How long a read waits for a revision.
const REVISION_TIMEOUT: Duration = Duration::from_secs(2);

/// Reads one page.
///
/// # Errors
/// `INVALID` names every invalid field; `BUSY` if the event loop is overloaded.
pub async fn list(
    handle: &Handle,
    feed: &Feed,
    request: wire::ListRequest,
) -> Result<wire::ListResponse, ReadError> {
    let (is_local, has_task_usage) = (request.local, request.task_usage);
    let is_first = request.page_token.is_empty();
    let (kind, filter, after, size) = read_request(request)?;
    if is_first && !is_local {
        read_barrier(handle).await?;
    }
    wait_for(feed, size.1).await?;
    let freshness = if is_local {
        Some(handle.read(super::freshness::of).await?)
    } else {
        None
    };
    // Later pages may use any copy, because none is older than the first page's.
    let revision = if is_first || size.1 > 0 {
        handle.current_copy().await?.revision()
    } else {
        0
    };
    let _turn = handle.read_permit().await;
    // After waiting for a permit, share the copy that other readers have by then.
    let state = handle.copy(revision).await?;
    let mut page = Page {
        state,
        filter,
        size: size.0,
        rows: Vec::new(),
        bytes: 0,
    };
    let next = if matches!(kind, wire::Kind::Offer | wire::Kind::EndedOffer) {
        page.fill_with_offers(handle, kind, &after).await?
    } else {
        page.fill(handle, feed, kind, after).await?
    };
    if has_task_usage && kind == wire::Kind::Node {
        super::task_usage::add(handle, &page.state, &mut page.rows).await?;
    }
    let mut warnings = page.filter.warnings.clone();
    warnings.extend(page.filter.prefix_warning(&page.rows));
    Ok(wire::ListResponse {
        warnings,
        revision: page.state.revision(),
        next_page_token: next
            .map(|after| page_token::write(kind, &page.filter.wire, &after))
            .unwrap_or_default(),
        objects: page.rows,
        // The state was copied after the commit index was read.
        freshness: freshness.map(|it| wire::Freshness {
            committed: it.committed.max(page.state.revision()),
            ..it
        }),
    })
}

type ListQuery = (wire::Kind, Filter, PagePosition, (usize, u64));

fn read_request(request: wire::ListRequest) -> Result<ListQuery, ReadError> {
    let read = whole(|faults| {
        let kind = wire::Kind::try_from(request.kind).unwrap_or(wire::Kind::Unspecified);
        if kind == wire::Kind::Unspecified {
            let fault = format_args!("{} is not an object kind: expected 1 to 8", request.kind);
            faults.add(At::root("kind"), fault);
        }
        let filter = Filter::read(request.filter, &[kind], faults)?;
        let after = if request.page_token.is_empty() {
            Some(PagePosition::default())
        } else {
            page_token::read(kind, &filter.wire, &request.page_token)
        };
        if after.is_none() {
            let fault = "is not a page token of this list; list again without one";
            faults.add(At::root("page_token"), fault);
        }
        if request.page_size > 10_000 {
            let fault = format_args!("{} is not within 0 to 10000", request.page_size);
            faults.add(At::root("page_size"), fault);
        }
        let requested = usize::try_from(request.page_size).unwrap_or(MAX_ROWS);
        let size = if requested == 0 {
            MAX_ROWS
        } else {
            requested.min(MAX_ROWS)
        };
        Some((kind, filter, after?, (size, request.min_revision)))
    });
    Ok(read?)
}

/// A read barrier (Raft ReadIndex): confirms that this master leads and has applied every
/// acknowledged command, so the next read is linearizable.
///
/// # Errors
/// `NOT_LEADER` with a redirect; `NO_LEADER`; `BUSY`.
pub async fn read_barrier(handle: &Handle) -> Result<(), ReadError> {
    match handle.call(Request::ReadPoint).await? {
        Reply::ReadAt { .. }
        | Reply::Applied { .. }
        | Reply::Offers { .. }
        | Reply::LeadershipTransferred { .. } => Ok(()),
    }
}

/// Waits until `revision` has been applied here.
///
/// # Errors
/// `BUSY` after a timeout.
pub async fn wait_for(feed: &Feed, revision: u64) -> Result<(), ReadError> {
    if revision == 0 || feed.revision() >= revision {
        return Ok(());
    }
    let mut latest = feed.latest();
    let reached = tokio::time::timeout(
        REVISION_TIMEOUT,
        latest.wait_for(|latest| *latest >= revision),
    )
    .await;
    if matches!(reached, Ok(Ok(_))) {
        return Ok(());
    }
    let detail = format!(
        "this master did not reach revision {revision} within {} ms and is at {}; try again",
        REVISION_TIMEOUT.as_millis(),
        feed.revision()
    );
    Err(ReadError::refused(mete_model::Code::Busy, detail))
}

/// Checks that the cluster has reached the revision from which a watch starts.
///
/// # Errors
/// `INVALID` if it has not. Only the leader can tell, so a follower that lags redirects.
pub async fn check_reached(handle: &Handle, feed: &Feed, revision: u64) -> Result<(), ReadError> {
    if wait_for(feed, revision).await.is_ok() {
        return Ok(());
    }
    read_barrier(handle).await?;
    let applied = super::cluster::raft(handle).await?.applied_index;
    if revision <= applied {
        return Ok(());
    }
    let fault = format!(
        "is {revision}, but the cluster is at revision {applied}; list again and watch from the \
         list's revision"
    );
    Err(ReadError::field("from_revision", fault))
}

struct Page {
    state: Arc<State>,
    filter: Filter,
    size: usize,
    rows: Vec<wire::Object>,
    bytes: usize,
}

impl Page {
    fn is_full(&self) -> bool {
        self.rows.len() >= self.size || self.bytes >= PAGE_BYTES
    }

    async fn fill(
        &mut self,
        handle: &Handle,
        feed: &Feed,
        kind: wire::Kind,
        mut after: PagePosition,
    ) -> Result<Option<PagePosition>, ReadError> {
        let (mut scanned, mut pauses) = (0, YieldPoints::default());
        loop {
            let capacity = self.size.saturating_sub(self.rows.len());
            let capacity = capacity.min(rows_at_once(kind));
            let mut part = take(&self.state, feed, kind, &self.filter, &after, capacity);
            leader_state::add(handle, part.changes, &mut part.rows).await?;
            let mut rows = part.rows.into_iter().zip(part.positions);
            for (row, position) in rows.by_ref() {
                if self.filter.on(&row) == Match::Yes {
                    self.bytes += row.encoded_len();
                    self.rows.push(row);
                    after = position;
                    if self.is_full() {
                        break;
                    }
                }
            }
            let rest = rows.next().is_some();
            if self.is_full() && (rest || part.next.is_some()) {
                return Ok(Some(after));
            }
            let Some(next) = part.next else {
                return Ok(None);
            };
            after = next;
            scanned += part.scanned;
            if scanned >= MAX_SCANNED {
                return Ok(Some(after));
            }
            pauses.yield_now().await;
        }
    }

    async fn fill_with_offers(
        &mut self,
        handle: &Handle,
        kind: wire::Kind,
        after: &PagePosition,
    ) -> Result<Option<PagePosition>, ReadError> {
        let mut last: Option<u64> = after.key.parse().ok();
        loop {
            let offers = if kind == wire::Kind::Offer {
                leader_state::offers(handle, &self.state, last, MAX_ROWS).await?
            } else {
                leader_state::ended_offers(handle, &self.state, last, MAX_ROWS).await?
            };
            let at_end = offers.len() < MAX_ROWS;
            for (at, row) in offers {
                last = Some(at);
                if self.filter.on(&row) == Match::Yes {
                    self.bytes += row.encoded_len();
                    self.rows.push(row);
                }
                if self.is_full() {
                    return Ok(Some(PagePosition {
                        key: at.to_string(),
                    }));
                }
            }
            if at_end {
                return Ok(None);
            }
        }
    }
}

/// One batch of rows.
#[derive(Default)]
struct RowBatch {
    rows: Vec<wire::Object>,
    changes: Vec<Change>,
    /// For each row, where the list continues if the page ends with it.
    positions: Vec<PagePosition>,
    /// Where the next batch starts; `None` at the end.
    next: Option<PagePosition>,
    /// Objects scanned, whether or not they matched.
    scanned: usize,
}

fn take(
    state: &State,
    feed: &Feed,
    kind: wire::Kind,
    filter: &Filter,
    after: &PagePosition,
    capacity: usize,
) -> RowBatch {
    let key = after.key.as_str();
    let live = |change: Change, key: String| (change, PagePosition { key });
    match kind {
        wire::Kind::Node => {
            // Agent ids sort in the same order as their text.
            let from = key.parse().map_or(Bound::Unbounded, Bound::Excluded);
            let found = state
                .agents_from(from)
                .map(|agent| live(Change::Agent(agent.id), agent.id.to_string()));
            collect(state, feed, found, capacity)
        }
        wire::Kind::Framework => {
            let found = state
                .frameworks()
                .map(|framework| live(Change::Framework(framework.id), framework.id.to_string()))
                .filter(|(_, position)| position.key.as_str() > key);
            collect(state, feed, found, capacity)
        }
        wire::Kind::Role => {
            let found = state
                .roles()
                .filter(|role| role.path.as_str() > key)
                .map(|role| live(Change::Role(role.path.clone()), role.path.to_string()));
            collect(state, feed, found, capacity)
        }
        wire::Kind::Claim => {
            let (from, claim) = key.split_once('/').unzip();
            let from: Option<FrameworkId> = from.and_then(|from| from.parse().ok());
            let claim: Option<ClaimId> = claim.and_then(|claim| ClaimId::new(claim).ok());
            let frameworks = state.frameworks();
            let frameworks = frameworks.filter(|framework| Some(framework.id) >= from);
            let found = frameworks
                .flat_map(|framework| {
                    let claim = claim.clone().filter(|_| Some(framework.id) == from);
                    let from = claim.map_or(Bound::Unbounded, Bound::Excluded);
                    state.claims_from(framework.id, from)
                })
                .map(|record| {
                    let id = record.claim.id.clone();
                    let key = claim_key(record.framework, &id);
                    live(Change::Claim(record.framework, id), key)
                });
            collect(state, feed, found, capacity)
        }
        wire::Kind::Ticket => {
            // Newest first, because old ones are rarely needed.
            let before: u64 = key.parse().unwrap_or(u64::MAX);
            let found = super::tickets::newest_first(state)
                .filter(|ticket| ticket.id.0 < before)
                .map(|ticket| live(Change::Ticket(ticket.id), ticket.id.0.to_string()));
            collect(state, feed, found, capacity)
        }
        wire::Kind::Task => take_runs(state, filter, after, capacity),
        wire::Kind::Offer | wire::Kind::EndedOffer | wire::Kind::Unspecified => RowBatch::default(),
    }
}

fn collect(
    state: &State,
    feed: &Feed,
    found: impl Iterator<Item = (Change, PagePosition)>,
    capacity: usize,
) -> RowBatch {
    let mut batch = RowBatch::default();
    let mut sums = None;
    // Take extra rows, because the filter drops some.
    let max = capacity.max(100);
    for (change, position) in found {
        batch.scanned += 1;
        if batch.rows.len() >= max {
            batch.next = batch.positions.last().cloned();
            break;
        }
        if matches!(change, Change::Role(_)) && sums.is_none() {
            sums = Some(RoleSums::of(state));
        }
        let none = RoleSums::default();
        let row = rows::resolve(state, feed, &change, sums.as_ref().unwrap_or(&none));
        if let Some(row) = row {
            batch.rows.push(row);
            batch.changes.push(change);
            batch.positions.push(position);
        }
    }
    batch
}

/// Runs by framework and id. A run keeps its position when it ends, so no list has it twice.
fn take_runs(state: &State, filter: &Filter, after: &PagePosition, capacity: usize) -> RowBatch {
    let mut batch = RowBatch::default();
    let (from_framework, from_run) = split(&after.key);
    let agent = filter.only_live_on(state);
    let frameworks = state.frameworks_with_runs().into_iter();
    for framework in frameworks.filter(|it| Some(*it) >= from_framework) {
        let from = from_run
            .clone()
            .filter(|_| from_framework == Some(framework));
        let runs: Box<dyn Iterator<Item = &Run> + '_> = match agent {
            Some(agent) => Box::new(
                state
                    .run_ids_on(agent)
                    .filter(move |(of, id)| *of == framework && Some(id) > from.as_ref())
                    .filter_map(move |(_, id)| state.run(framework, id)),
            ),
            None => Box::new(runs_of(state, framework, from)),
        };
        for run in runs {
            let position = || PagePosition {
                key: task_key(framework, &run.id),
            };
            batch.scanned += 1;
            if !filter.rules_out(state, run) {
                let change = Change::Run(framework, run.id.clone());
                batch.rows.push(wire::Object {
                    revision: run.revision,
                    object: Some(wire::object::Object::Task(rows::task(state, run))),
                });
                batch.changes.push(change);
                batch.positions.push(position());
            }
            if batch.rows.len() >= capacity || batch.scanned >= SCAN_BATCH {
                batch.next = Some(position());
                return batch;
            }
        }
    }
    batch
}

/// Merges a framework's live runs and its history by id.
fn runs_of(
    state: &State,
    framework: FrameworkId,
    after: Option<RunId>,
) -> impl Iterator<Item = &Run> {
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    let mut live = state.runs_from(framework, from.clone()).peekable();
    let mut past = state.history_from(framework, from).peekable();
    std::iter::from_fn(move || {
        live.next_if(|run| past.peek().is_none_or(|ended| run.id < ended.id))
            .or_else(|| past.next())
    })
}

fn split(key: &str) -> (Option<FrameworkId>, Option<RunId>) {
    let Some((framework, run)) = key.split_once('/') else {
        return (None, None);
    };
    (framework.parse().ok(), run.parse().ok())
}

/// Calls `visit` for every run, live and in history.
pub async fn each_run(state: &State, mut visit: impl FnMut(&Run)) {
    let mut pauses = YieldPoints::default();
    let frameworks = state.frameworks_with_runs();
    let past = frameworks
        .into_iter()
        .flat_map(|framework| state.history_of(framework));
    for (number, run) in state.all_runs().chain(past).enumerate() {
        visit(run);
        if number % SCAN_BATCH == SCAN_BATCH - 1 {
            pauses.yield_now().await;
        }
    }
}

/// Tasks by phase, live and in history.
pub async fn tasks_by_phase(state: &State) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::<&str, u64>::new();
    each_run(state, |run| {
        *counts.entry(run.shown_phase()).or_default() += 1
    })
    .await;
    let counts = counts.into_iter();
    counts
        .map(|(phase, count)| (phase.to_owned(), count))
        .collect()
}

#[cfg(test)]
mod tests;
