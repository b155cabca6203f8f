//! Builds the pages that frameworks read: runs, store records and free resources.
//!
//! The caller has already checked the framework's incarnation and passed a read barrier. The state
//! is locked for one page at a time.

use mete_model::{Code, FrameworkId, RunId};
use mete_proto::convert::{At, Faults, write_device, write_resources, write_topology};
use mete_proto::framework::v1 as wire;
use mete_proto::types::v1::Verdict as WireVerdict;
use mete_state::{State, StoreRecord};
use prost::Message as _;

use crate::leader::frameworks::snapshot::write_run_status;
use crate::leader::offers::free::{Page, PageCursor};

/// Bytes of one page, roughly; far below the limit of a message.
pub(super) const PAGE_BYTES: usize = 3 << 20;

/// Default and maximum number of items per page.
const ITEMS: usize = 1_000;
const MAX_ITEMS: usize = 10_000;

/// Default and maximum number of agents per page of free resources, which the event loop computes.
const AGENTS: u32 = 500;
const MAX_AGENTS: u32 = 2_000;

/// The number of agents that a page may have.
pub(super) fn view_size(requested: u32) -> usize {
    let requested = if requested == 0 { AGENTS } else { requested };
    usize::try_from(requested.min(MAX_AGENTS)).unwrap_or(ITEMS)
}

/// Parses a token from an earlier response; empty means none.
pub(super) fn point<T: std::str::FromStr>(
    field: &str,
    text: &str,
    faults: &mut Faults,
) -> Option<Option<T>> {
    if text.is_empty() {
        return Some(None);
    }
    let read = text.parse().ok();
    if read.is_none() {
        faults.add(At::root(field), "is not a token from an earlier response");
    }
    read.map(Some)
}

/// A page of free resources, with details of their agents.
pub(super) fn free(state: &State, page: Page) -> wire::ViewResponse {
    let mut view = wire::ViewResponse {
        revision: page.revision,
        basis: page.basis.to_string(),
        whole: page.whole,
        next_page_token: page.next.map_or_else(String::new, |next| next.to_string()),
        ..wire::ViewResponse::default()
    };
    let mut bytes: usize = 0;
    for (id, free) in page.agents {
        let listed = view.agents.len();
        match state.agent(id).zip(free) {
            Some((agent, free)) => view.agents.push(wire::FreeAgent {
                agent_id: id.to_string(),
                node: agent.node_name.clone(),
                topology_epoch: agent.inventory.topology_epoch,
                free: Some(write_resources(&free)),
                total: Some(write_resources(&agent.inventory.total)),
                labels: agent.inventory.labels.clone(),
                node_address: agent.inventory.node_address.clone(),
                topology: agent
                    .inventory
                    .linked_topology()
                    .as_deref()
                    .map(write_topology),
                devices: agent.inventory.devices.iter().map(write_device).collect(),
            }),
            None => view.gone.push(id.to_string()),
        }
        bytes += view.agents.get(listed).map_or(0, |it| it.encoded_len());
        if bytes >= PAGE_BYTES {
            view.next_page_token = PageCursor {
                basis: page.basis,
                since: page.since,
                after: id,
            }
            .to_string();
            break;
        }
    }
    view
}

/// The number of items that a page may have.
pub(super) fn page_size(requested: u32) -> usize {
    match usize::try_from(requested).unwrap_or(MAX_ITEMS) {
        0 => ITEMS,
        requested => requested.min(MAX_ITEMS),
    }
}

/// All live runs from `after` on.
pub(super) fn all_runs(
    state: &State,
    framework: FrameworkId,
    after: Option<&RunId>,
    size: usize,
    is_recovering: &dyn Fn(mete_model::AgentId) -> bool,
) -> wire::ReconcileResponse {
    let mut page = wire::ReconcileResponse {
        revision: state.revision(),
        ..wire::ReconcileResponse::default()
    };
    let mut bytes: usize = 0;
    let is_after_cursor = |run: &&mete_state::Run| after.is_none_or(|after| run.id > *after);
    let mut last: Option<&RunId> = None;
    for run in state.runs(framework).filter(is_after_cursor) {
        if page.runs.len() >= size || bytes >= PAGE_BYTES {
            page.next_page_token = last.map_or_else(String::new, ToString::to_string);
            break;
        }
        let status = write_run_status(state, run, is_recovering);
        bytes = bytes.saturating_add(status.encoded_len());
        page.runs.push(status);
        last = Some(&run.id);
    }
    page
}

/// One result for each named run, starting at index `from` of `runs`.
pub(super) fn named_runs(
    state: &State,
    framework: FrameworkId,
    runs: &[Result<RunId, wire::ReconcileMiss>],
    from: usize,
    size: usize,
    is_recovering: &dyn Fn(mete_model::AgentId) -> bool,
) -> wire::ReconcileResponse {
    let mut page = wire::ReconcileResponse {
        revision: state.revision(),
        ..wire::ReconcileResponse::default()
    };
    let mut bytes: usize = 0;
    for (at, id) in runs.iter().enumerate().skip(from) {
        if at >= from.saturating_add(size) || bytes >= PAGE_BYTES {
            page.next_page_token = at.to_string();
            break;
        }
        let find = |id| {
            state
                .run(framework, &id)
                .ok_or_else(|| Box::new(miss(state, framework, &id)))
        };
        match id.clone().map_err(Box::new).and_then(find) {
            Ok(run) => {
                let status = write_run_status(state, run, is_recovering);
                bytes = bytes.saturating_add(status.encoded_len());
                page.runs.push(status);
            }
            Err(miss) => {
                bytes = bytes.saturating_add(miss.encoded_len());
                page.misses.push(*miss);
            }
        }
    }
    page
}

fn miss(state: &State, framework: FrameworkId, id: &RunId) -> wire::ReconcileMiss {
    let ended = state
        .past_run(framework, id)
        .map(|run| run.phase)
        .or_else(|| state.ended_run(framework, id).map(|run| run.phase));
    let (code, detail) = match ended {
        Some(phase) => (
            Code::AlreadyTerminal,
            format!("run {id} has ended: {phase}"),
        ),
        None => (Code::NotFound, format!("run {id} not found")),
    };
    let metadata = ended.map(|phase| ("phase".to_owned(), phase.to_string()));
    wire::ReconcileMiss {
        run: Some(mete_proto::convert::write_run(id)),
        verdict: Some(WireVerdict {
            code: code.as_str().to_owned(),
            detail,
            facts: metadata.into_iter().collect(),
        }),
    }
}

/// Records by key, in the order of the keys.
pub(super) fn records(
    state: &State,
    framework: FrameworkId,
    keys: &[prost::bytes::Bytes],
) -> wire::StoreGetResponse {
    let items = keys
        .iter()
        .map(|key| match state.store_get(framework, key) {
            Some(record) => item(record, true),
            None => wire::StoreItem {
                key: key.clone(),
                ..wire::StoreItem::default()
            },
        });
    wire::StoreGetResponse {
        items: items.collect(),
    }
}

/// Records under a prefix, from the first one after `after`.
pub(super) fn record_list(
    state: &State,
    framework: FrameworkId,
    prefix: &[u8],
    after: Option<&[u8]>,
    size: usize,
    with_values: Values,
) -> wire::StoreListResponse {
    let mut page = wire::StoreListResponse {
        revision: state.revision(),
        used_bytes: state.store_bytes(framework),
        limit_bytes: state.store_limit(framework),
        ..wire::StoreListResponse::default()
    };
    let mut bytes: usize = 0;
    for record in state.store_list(framework, prefix, after) {
        if page.items.len() >= size || bytes >= PAGE_BYTES {
            page.next_page_token = page
                .items
                .last()
                .map_or_else(String::new, |item| token_of(&item.key));
            break;
        }
        let item = item(record, with_values == Values::Sent);
        bytes = bytes.saturating_add(item.encoded_len());
        page.items.push(item);
    }
    page
}

/// Whether values are sent along with the keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Values {
    Sent,
    LeftOut,
}

fn item(record: &StoreRecord, with_value: bool) -> wire::StoreItem {
    let value: &[u8] = if with_value { &record.value } else { &[] };
    wire::StoreItem {
        key: record.key.clone().into(),
        found: true,
        value: value.to_vec().into(),
        revision: record.revision,
    }
}

/// A key as a page token: its bytes in hexadecimal.
fn token_of(key: &[u8]) -> String {
    use std::fmt::Write as _;
    key.iter().fold(String::new(), |mut text, byte| {
        // Writing to a string cannot fail.
        let _ = write!(text, "{byte:02x}");
        text
    })
}

/// The key in a page token; `None` if the token is invalid.
pub(super) fn key_of(token: &str) -> Option<Vec<u8>> {
    if !token.len().is_multiple_of(2) || !token.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    (0..token.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(token.get(at..at + 2)?, 16).ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_tokens_round_trip() {
        for key in [&b""[..], b"a", &[0, 255, 16]] {
            assert_eq!(key_of(&token_of(key)).as_deref(), Some(key));
        }
        for odd in ["a", "zz", "ää", "+1"] {
            assert_eq!(key_of(odd), None, "{odd}");
        }
    }

    #[test]
    fn page_size_is_bounded() {
        assert_eq!(
            (page_size(0), page_size(7), page_size(u32::MAX)),
            (1000, 7, 10_000)
        );
    }
}
