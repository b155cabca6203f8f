//! Acknowledges status updates in batches. Updates handled during a call go into the next batch.
//!
//! Until the session closes, failed acknowledgements are retried with a backoff of at most 5 s, and
//! immediately on a new stream. The queue holds one item per run, which bounds its size. An item is
//! dropped only if the master rejects it as invalid.

use std::sync::Arc;
use std::time::Duration;

use mete_model::{Code, RunId};
use mete_proto::convert::write_run;
use mete_proto::framework::v1 as fw;
use mete_proto::types::v1::Verdict;

use crate::calls::invoke;
use crate::core::{Core, LinkState, backoff};
use crate::error::{Error, Reason};
use crate::wire;

/// A run and its highest handled sequence number.
type Item = (RunId, u64);

/// Maximum items per call: about 1 MiB with the longest task ids.
const MAX_ITEMS: usize = 4_096;

/// Records that `run` was handled up to `sequence`, and schedules the acknowledgement.
pub(crate) fn acknowledge(core: &Arc<Core>, items: impl IntoIterator<Item = (RunId, u64)>) {
    let mut queue = core.acknowledge.lock();
    for (run, sequence) in items {
        queue.record(run, sequence);
    }
    if !queue.sending && !queue.items.is_empty() {
        queue.sending = true;
        drop(queue);
        mete_client::spawn(send_all(Arc::clone(core)));
    }
}

/// Waits until all handled updates are acknowledged, or until the timeout.
pub(crate) async fn flush(core: &Arc<Core>, timeout: Duration) {
    let all = async {
        loop {
            let notified = core.acknowledged_all.notified();
            if !core.acknowledge.lock().sending {
                return;
            }
            notified.await;
        }
    };
    if tokio::time::timeout(timeout, all).await.is_err() {
        tracing::warn!(
            "could not acknowledge some handled status updates; the master will resend them"
        );
    }
}

async fn send_all(core: Arc<Core>) {
    let mut backoff = backoff();
    while let Some(items) = next_items(&core) {
        if let Err((error, pending)) = send(&core, items).await {
            let count = pending.len();
            tracing::warn!(%error, count, "could not acknowledge status updates; retrying");
            requeue(&core, pending);
            pause(&core, backoff.next_delay()).await;
        } else {
            backoff.reset();
        }
    }
    core.acknowledged_all.notify_waiters();
}

/// Sends the items. Returns those to retry, with the reason.
async fn send(core: &Arc<Core>, items: Vec<Item>) -> Result<(), (Error, Vec<Item>)> {
    let mut parts = vec![items];
    while let Some(mut part) = parts.pop() {
        match invoke(core, request(&part)).await {
            Ok(answer) => {
                let retry = record_verdicts(core, part, answer.items);
                if !retry.is_empty() {
                    let detail = "the master temporarily refused some acknowledgements";
                    let error = Error::Unavailable(Reason::new(Code::Busy, detail));
                    return Err((error, retry.into_iter().chain(parts.concat()).collect()));
                }
            }
            // The session is closed, so nothing needs acknowledging.
            Err(error) if error.is_final() => return Ok(()),
            // Bisect to isolate the invalid item and drop it, so that it cannot block the others.
            Err(error @ Error::Invalid(_)) => {
                if let [(run, sequence)] = part.as_slice() {
                    tracing::error!(%run, sequence, %error, "the master rejected the acknowledgement of a status update");
                    continue;
                }
                let half = part.split_off(part.len() / 2);
                parts.extend([half, part]);
            }
            Err(error) => {
                part.extend(parts.concat());
                return Err((error, part));
            }
        }
    }
    Ok(())
}

fn request(items: &[Item]) -> fw::AcknowledgeRequest {
    let items = items.iter().map(|(run, sequence)| fw::RunSequence {
        run: Some(write_run(run)),
        sequence: *sequence,
    });
    fw::AcknowledgeRequest {
        header: None,
        items: items.collect(),
    }
}

/// Records what was acknowledged and returns the items to retry.
fn record_verdicts(core: &Core, items: Vec<Item>, verdicts: Vec<Verdict>) -> Vec<Item> {
    let mut retry = Vec::new();
    let mut verdicts = verdicts.into_iter();
    let mut view = core.view();
    for (run, sequence) in items {
        // A missing verdict means success.
        let refused = verdicts
            .next()
            .and_then(|verdict| wire::verdict_from(Some(verdict)).err());
        let code = refused.as_ref().and_then(Reason::known_code);
        match refused {
            Some(_) if code.is_some_and(Code::is_retryable) => retry.push((run, sequence)),
            // Runs that the master does not know any more need no acknowledgement either.
            Some(reason) if code != Some(Code::NotFound) => {
                tracing::error!(%run, sequence, %reason, "the master rejected the acknowledgement of a status update");
            }
            Some(_) | None => view.acknowledged(&run, sequence),
        }
    }
    retry
}

/// Waits for `pause`, or until the stream reconnects.
async fn pause(core: &Core, pause: Duration) {
    let generation = match &*core.link.borrow() {
        LinkState::Up(link) => link.generation,
        LinkState::Down | LinkState::Closed(_) => 0,
    };
    drop(tokio::time::timeout(pause, core.link_after(generation)).await);
}

fn requeue(core: &Core, items: Vec<Item>) {
    let mut queue = core.acknowledge.lock();
    for (run, sequence) in items {
        queue.record(run, sequence);
    }
}

fn next_items(core: &Core) -> Option<Vec<Item>> {
    let mut queue = core.acknowledge.lock();
    let mut items = Vec::new();
    while items.len() < MAX_ITEMS {
        match queue.items.pop_first() {
            Some(item) => items.push(item),
            None => break,
        }
    }
    queue.sending = !items.is_empty();
    queue.sending.then_some(items)
}
