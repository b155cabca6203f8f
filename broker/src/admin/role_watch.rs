//! Watches roles together with their usage and targets.
//!
//! These numbers depend on demand, agents and the other roles' quota, so they change without a
//! change to the role's record. The watch therefore polls the rows and sends those that differ.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mete_allocator::Targets;
use mete_model::Code;
use mete_model::quota::{Charge, Kind};
use mete_proto::admin::v1 as wire;
use mete_proto::admin::v1::object::Object as Row;
use mete_proto::convert::write_root_quota;
use mete_state::State;
use prost::Message as _;
use tokio::time::Instant;

use super::numbers::{raise_waiting, rows, waiting_under_limits};
use super::role_history::{ROOT, is_at_or_below};
use super::rows::amounts;
use super::{Feed, ReadError, list};
use crate::handle::Handle;
use crate::leader::numbers::{Numbers, add_waiting};

/// Minimum time between two polls.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The pause after a poll is at least this many times its duration.
const IDLE_FACTOR: u32 = 20;

/// Size at which a response is split.
const MESSAGE_BYTES: usize = 1 << 20;

/// Maximum wait for a log change. Offers come and go without one.
const MAX_IDLE_WAIT: Duration = Duration::from_secs(1);

/// One watch of a role subtree.
#[derive(Debug, Default)]
pub struct WatchRoles {
    /// This role and those below it; empty = all.
    top: String,
    /// The rows that were last sent.
    sent: BTreeMap<String, wire::Role>,
    /// The earliest time of the next poll.
    next_poll: Option<Instant>,
    /// Unsent parts of the last response.
    parts: VecDeque<wire::WatchRolesResponse>,
}

impl WatchRoles {
    /// Watches this role and its descendants; empty = all. The reader has rows of the `known` roles.
    #[must_use]
    pub fn of(top: String, known: Vec<String>) -> Self {
        let known = known.into_iter().map(|it| (it, wire::Role::default()));
        Self {
            top,
            sent: known.collect(),
            ..Self::default()
        }
    }

    /// Returns all roles on the first call. Later calls wait for changes.
    ///
    /// # Errors
    /// `NOT_LEADER` with a redirect; `BUSY`.
    pub async fn next(
        &mut self,
        handle: &Handle,
        feed: &Feed,
    ) -> Result<wire::WatchRolesResponse, ReadError> {
        if let Some(part) = self.parts.pop_front() {
            return Ok(part);
        }
        let mut latest = feed.latest();
        loop {
            if let Some(next_poll) = self.next_poll {
                tokio::time::sleep_until(next_poll).await;
                // If the feed has ended, the poll reports it.
                drop(tokio::time::timeout(MAX_IDLE_WAIT, latest.changed()).await);
            }
            latest.mark_unchanged();
            let is_first = self.next_poll.is_none();
            let started = Instant::now();
            let (revision, roles) = self.poll(handle, feed).await?;
            let elapsed = started.elapsed().saturating_mul(IDLE_FACTOR);
            self.next_poll = Some(Instant::now() + elapsed.max(MIN_POLL_INTERVAL));
            let mut message = self.differing(roles);
            if is_first || !message.put.is_empty() || !message.removed.is_empty() {
                message.revision = revision;
                let published = handle.read(|master| Some(master.leader()?.published().revision));
                message.targets_revision = published.await?.unwrap_or_default();
                let mut parts = split(message).into_iter();
                let first = parts.next().unwrap_or_default();
                self.parts.extend(parts);
                return Ok(first);
            }
        }
    }

    async fn poll(
        &self,
        handle: &Handle,
        feed: &Feed,
    ) -> Result<(u64, BTreeMap<String, wire::Role>), ReadError> {
        let mut request = wire::ListRequest {
            kind: wire::Kind::Role.into(),
            ..wire::ListRequest::default()
        };
        let mut roles = BTreeMap::new();
        if self.top.is_empty() {
            roles.insert(ROOT.to_owned(), root(handle).await?);
        }
        loop {
            let page = list::list(handle, feed, request.clone()).await?;
            let found = page.objects.into_iter().filter_map(|object| {
                let Row::Role(role) = object.object? else {
                    return None;
                };
                is_at_or_below(&role.path, &self.top).then(|| (role.path.clone(), role))
            });
            roles.extend(found);
            if page.next_page_token.is_empty() {
                return Ok((page.revision, roles));
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Records the current rows and returns the difference from the previous ones.
    fn differing(&mut self, roles: BTreeMap<String, wire::Role>) -> wire::WatchRolesResponse {
        let missing = self.sent.keys().filter(|path| !roles.contains_key(*path));
        let removed: Vec<String> = missing.cloned().collect();
        let new = roles.iter();
        let new = new.filter(|(path, role)| self.sent.get(*path) != Some(role));
        let put: Vec<wire::Role> = new.map(|(_, role)| role.clone()).collect();
        self.sent = roles;
        wire::WatchRolesResponse {
            put,
            removed,
            ..wire::WatchRolesResponse::default()
        }
    }
}

/// The row of the root: the cluster's capacity and settings. It appears in no list of roles.
///
/// # Errors
/// `BUSY`; `NO_LEADER`.
pub async fn root(handle: &Handle) -> Result<wire::Role, ReadError> {
    let summary = handle.read(|master| {
        let leader = master.leader()?;
        Some(master.read_state(|state| {
            let (capacity, targets) = (leader.view().capacity(), &leader.published().targets);
            let mut offered = Charge::default();
            for (_, charge) in leader.book().offered_by_role() {
                offered.add(charge);
            }
            let mut kinds = of_all(state, targets, &capacity);
            raise_waiting(&mut kinds, waiting_under_limits(state, leader).get(ROOT));
            wire::Role {
                path: ROOT.to_owned(),
                used: Some(amounts(state.used_in_all())),
                offered: Some(amounts(&offered)),
                root: Some(write_root_quota(state.root_quota())),
                numbers: rows(&kinds),
                shortage: super::shortage::of_cluster(state, targets).unwrap_or_default(),
                ..wire::Role::default()
            }
        }))
    });
    summary.await?.ok_or_else(|| {
        let detail = "the leader changed during the request; try again";
        ReadError::refused(Code::NoLeader, detail)
    })
}

/// The cluster's capacity and the sums over the top-level roles.
fn of_all(state: &State, targets: &Targets, capacity: &Charge) -> BTreeMap<Kind, Numbers> {
    let mut kinds: BTreeMap<Kind, Numbers> = BTreeMap::new();
    for (kind, limit) in capacity.iter() {
        let numbers = kinds.entry(kind.clone()).or_default();
        (numbers.limit, numbers.target) = (Some(limit), limit);
        numbers.used = state.used_in_all().get(kind);
    }
    let top = targets
        .roles
        .iter()
        .filter(|(path, _)| !path.as_str().contains('/'));
    for (_, role) in top {
        for (kind, numbers) in &mut kinds {
            let (guarantee, demand) = (
                role.guarantee
                    .get(kind)
                    .saturating_add(role.nodes.get(kind)),
                role.demand.get(kind),
            );
            let waiting = demand.saturating_sub(role.held.get(kind));
            numbers.guarantee = numbers.guarantee.saturating_add(guarantee);
            numbers.demand = numbers.demand.saturating_add(demand);
            numbers.waiting = numbers.waiting.saturating_add(waiting);
        }
    }
    for (_, lent) in state.all_suspended() {
        add_waiting(&mut kinds, lent);
    }
    kinds
}

/// Parts of a message that are small enough to be sent.
fn split(message: wire::WatchRolesResponse) -> Vec<wire::WatchRolesResponse> {
    let part = |removed| wire::WatchRolesResponse {
        revision: message.revision,
        targets_revision: message.targets_revision,
        put: Vec::new(),
        removed,
    };
    let mut parts = vec![part(message.removed)];
    let mut bytes: usize = 0;
    for role in message.put {
        let size = role.encoded_len();
        if bytes > 0 && bytes.saturating_add(size) > MESSAGE_BYTES {
            parts.push(part(Vec::new()));
            bytes = 0;
        }
        bytes = bytes.saturating_add(size);
        if let Some(last) = parts.last_mut() {
            last.put.push(role);
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn roles(all: &[(&str, u64)]) -> BTreeMap<String, wire::Role> {
        let all = all.iter();
        all.map(|(path, waiting)| {
            let role = wire::Role {
                path: (*path).to_owned(),
                waiting: *waiting,
                ..wire::Role::default()
            };
            ((*path).to_owned(), role)
        })
        .collect()
    }

    #[test]
    fn only_changes_are_resent() {
        let mut watch = WatchRoles::default();
        let first = watch.differing(roles(&[("a", 0), ("b", 0)]));
        assert_eq!(first.put.len(), 2);
        let then = watch.differing(roles(&[("b", 1), ("c", 0)]));
        let put: Vec<&str> = then.put.iter().map(|role| role.path.as_str()).collect();
        assert_eq!((put, then.removed), (vec!["b", "c"], vec!["a".to_owned()]));
        let unchanged = watch.differing(roles(&[("b", 1), ("c", 0)]));
        assert!(unchanged.put.is_empty() && unchanged.removed.is_empty());
    }

    #[test]
    fn large_response_is_split_without_loss() {
        let all: BTreeMap<String, wire::Role> = (0..3)
            .map(|number| {
                let role = wire::Role {
                    path: number.to_string(),
                    frameworks: vec!["f".repeat(MESSAGE_BYTES / 2)],
                    ..wire::Role::default()
                };
                (number.to_string(), role)
            })
            .collect();
        let parts = split(WatchRoles::default().differing(all));
        let sizes: Vec<usize> = parts.iter().map(|part| part.put.len()).collect();
        assert_eq!(sizes, [1, 1, 1]);
    }
}
