//! The pod controller's work queue. Pods are reconciled concurrently, but each by one task at a
//! time, with a timeout and exponential backoff. A pod whose agent hangs delays no other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;

use crate::pod_cache::PodStore;

const MAX_CONCURRENT: usize = 256;

const RECONCILE_TIMEOUT: Duration = Duration::from_secs(30);

/// Initial and maximum backoff after a failure.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

/// Reconciles changed pods, forever.
pub(crate) async fn run<F>(pods: &Arc<PodStore>, reconcile: impl Fn(String) -> F)
where
    F: Future<Output = Result<(), String>> + Send + 'static,
{
    let mut waiting: BTreeSet<String> = BTreeSet::new();
    let mut failures: BTreeMap<String, u32> = BTreeMap::new();
    let mut busy = BTreeMap::new();
    let mut looked_at = BTreeSet::new();
    let mut looks = JoinSet::new();
    loop {
        let done = tokio::select! {
            () = pods.changed() => None,
            Some(done) = looks.join_next_with_id() => Some(done),
        };
        if let Some(done) = done {
            let (id, done) = match done {
                Ok((id, done)) => (id, done),
                Err(panic) => (panic.id(), Err(panic.to_string())),
            };
            let uid: String = busy.remove(&id).unwrap_or_default();
            looked_at.remove(&uid);
            if let Err(why) = done {
                tracing::warn!(uid, why, "cannot reconcile a pod; retrying");
                let before = failures.entry(uid.clone()).or_default();
                let delay = BACKOFF.0.saturating_mul(1 << (*before).min(5));
                pods.requeue_in(&uid, delay.min(BACKOFF.1));
                *before = before.saturating_add(1);
            } else {
                failures.remove(&uid);
            }
        }
        if !pods.lock().is_complete() {
            continue;
        }
        waiting.extend(pods.lock().take_changed());
        let free = MAX_CONCURRENT.saturating_sub(busy.len());

        let next = waiting
            .iter()
            .filter(|uid| !looked_at.contains(*uid))
            .take(free);
        let next: Vec<String> = next.cloned().collect();
        for uid in next {
            looked_at.extend(waiting.take(&uid));
            let work = reconcile(uid.clone());
            let look = async move {
                let looked = tokio::time::timeout(RECONCILE_TIMEOUT, work).await;
                looked.unwrap_or_else(|_late| Err("the reconcile timed out".to_owned()))
            };
            busy.insert(looks.spawn(look).id(), uid);
        }
    }
}
