//! Sends claim changes, one update at a time. Changes made meanwhile are merged into the next.
//!
//! An unchanged claim is not sent. If a merged update is refused, each change is resent separately,
//! so that every caller gets the result of its own change.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::{ClaimId, Code};
use mete_proto::convert::write_claim;
use mete_proto::framework::v1 as fw;
use prost::Message as _;
use tokio::sync::oneshot;

use crate::calls::invoke;
use crate::core::Core;
use crate::error::{Error, Result};
use crate::outbox::{Change, Part};

/// The size limit of a merged update, well below the message limit.
const MERGED_BYTES: usize = 512 << 10;

/// Maximum attempts before a stale version is reported to the caller.
const VERSION_TRIES: u32 = 5;

/// Returns once the master has the change.
pub(crate) async fn declare(core: &Arc<Core>, change: Change) -> Result<()> {
    let (done, result) = oneshot::channel();
    {
        let mut queue = core.demand.lock();
        queue.parts.push_back(Part { change, done });
        if !queue.sending {
            queue.sending = true;
            mete_client::spawn(send_all(Arc::clone(core)));
        }
    }
    result.await.unwrap_or(Err(Error::Closed))
}

async fn send_all(core: Arc<Core>) {
    while let Some(parts) = next_parts(&core) {
        let merged = merge(parts.iter().map(|part| &part.change));
        match send(&core, merged).await {
            Err(error) if parts.len() > 1 && !error.is_final() => {
                for part in parts {
                    let single = merge(std::iter::once(&part.change));
                    let _ = part.done.send(send(&core, single).await);
                }
            }
            answer => {
                for part in parts {
                    let _ = part.done.send(answer.clone());
                }
            }
        }
    }
}

/// The parts of the next update; `None` ends the sending.
fn next_parts(core: &Core) -> Option<Vec<Part>> {
    let mut queue = core.demand.lock();
    let mut parts = Vec::new();
    let mut bytes = 0;
    // Drop the unsent changes of cancelled callers, so that they do not accumulate.
    queue.parts.retain(|part| !part.done.is_closed());
    while let Some(part) = queue.parts.front() {
        bytes += size(&part.change);
        if !parts.is_empty() && bytes > MERGED_BYTES {
            break;
        }
        parts.extend(queue.parts.pop_front());
    }
    queue.sending = !parts.is_empty();
    queue.sending.then_some(parts)
}

fn size(change: &Change) -> usize {
    let put: usize = change
        .upsert
        .iter()
        .map(|claim| write_claim(claim).encoded_len())
        .sum();
    let removed: usize = change.remove.iter().map(|id| id.as_str().len()).sum();
    put + removed
}

/// Later parts win over earlier ones about the same claim.
fn merge<'a>(
    changes: impl Iterator<Item = &'a Change>,
) -> BTreeMap<ClaimId, Option<mete_model::Claim>> {
    let mut merged = BTreeMap::new();
    for change in changes {
        for claim in &change.upsert {
            merged.insert(claim.id.clone(), Some(claim.clone()));
        }
        for id in &change.remove {
            merged.insert(id.clone(), None);
        }
    }
    merged
}

async fn send(
    core: &Arc<Core>,
    mut merged: BTreeMap<ClaimId, Option<mete_model::Claim>>,
) -> Result<()> {
    // The declared claims and their version are known only after the first snapshot.
    core.link_after(0).await?;
    {
        let view = core.view();
        merged.retain(|id, claim| view.claim(id).map(|info| &info.claim) != claim.as_ref());
    }
    if merged.is_empty() {
        return Ok(());
    }
    let mut upsert = Vec::new();
    let mut remove = Vec::new();
    for (id, claim) in merged {
        match claim {
            Some(claim) => upsert.push(claim),
            None => remove.push(id),
        }
    }
    core.view().declaring(&upsert);
    let answer = update(core, &upsert, &remove).await;
    core.view().clear_declaring();
    answer
}

async fn update(core: &Arc<Core>, upsert: &[mete_model::Claim], remove: &[ClaimId]) -> Result<()> {
    let mut raise = 1;
    for attempt in 1.. {
        let version = core.view().demand_version.saturating_add(raise);
        let request = fw::UpdateDemandRequest {
            header: None,
            version,
            upsert: upsert.iter().map(write_claim).collect(),
            remove: remove.iter().map(ToString::to_string).collect(),
        };
        match invoke(core, request).await {
            Ok(answer) => {
                let mut view = core.view();
                view.demand_version = view.demand_version.max(answer.version);
                view.declared(upsert, remove);
                return Ok(());
            }
            Err(Error::Refused(reason))
                if reason.is(Code::StaleDemand) && attempt < VERSION_TRIES =>
            {
                // The true version comes with the next heartbeat. Until then, jump ahead.
                raise = raise.saturating_mul(16);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
