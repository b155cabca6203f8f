//! The pod controller's work queue, on kube's scheduler. Pods are reconciled concurrently, but each
//! by one task at a time, with a timeout and exponential backoff. A pod whose agent hangs delays no
//! other.
//!
//! kube's `Controller` does not fit: it keys objects by name and skips deleted ones, whereas a run
//! belongs to a UID and must be killed when its pod is gone.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::pin::pin;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use kube::runtime::scheduler::{ScheduleRequest, scheduler};
use mete_common::Backoff;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

const MAX_CONCURRENT: usize = 256;

const RECONCILE_TIMEOUT: Duration = Duration::from_secs(30);

const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// Queues pods by UID. Requests for the same pod merge into the earliest one, both here and in the
/// scheduler, so the number of pods bounds the queue.
#[derive(Debug, Default)]
pub(crate) struct WorkQueue {
    /// When each pod is due, until the scheduler takes the request.
    backlog: Mutex<BTreeMap<String, Instant>>,
    added: Notify,
}

impl WorkQueue {
    pub(crate) fn add(&self, uid: String) {
        self.add_at(uid, Instant::now());
    }

    /// An earlier reconcile cancels this request, so it must ask again if it needs the later one.
    pub(crate) fn add_after(&self, uid: &str, delay: Duration) {
        self.add_at(uid.to_owned(), Instant::now() + delay);
    }

    fn add_at(&self, uid: String, run_at: Instant) {
        let mut backlog = self.backlog.lock();
        let earliest = backlog.entry(uid).or_insert(run_at);
        *earliest = run_at.min(*earliest);
        self.added.notify_one();
    }

    async fn next_request(&self) -> ScheduleRequest<String> {
        loop {
            let first = self.backlog.lock().pop_first();
            if let Some((message, run_at)) = first {
                return ScheduleRequest { message, run_at };
            }
            self.added.notified().await;
        }
    }

    /// Collects requests until `ready` completes, then reconciles pods forever.
    pub(crate) async fn run<F>(
        &self,
        ready: impl Future<Output = ()>,
        reconcile: impl Fn(String) -> F,
    ) where
        F: Future<Output = Result<(), String>> + Send + 'static,
    {
        let take = move |()| async move { Some((self.next_request().await, ())) };
        let mut due = pin!(scheduler(stream::unfold((), take).boxed()));
        tokio::select! {
            () = ready => {}
            _ = async { due.as_mut().hold().next().await } => {}
        }
        let mut tasks: JoinSet<Result<(), String>> = JoinSet::new();
        let mut uids = HashMap::new();
        let mut busy: HashSet<String> = HashSet::new();
        let mut retries: HashMap<String, (Backoff, Instant)> = HashMap::new();
        loop {
            let next = async {
                if busy.len() >= MAX_CONCURRENT {
                    return due.as_mut().hold().next().await;
                }
                let is_idle = |uid: &String| !busy.contains(uid);
                due.as_mut().hold_unless(is_idle).next().await
            };
            let (task, outcome) = tokio::select! {
                Some(uid) = next => {
                    let work = tokio::time::timeout(RECONCILE_TIMEOUT, reconcile(uid.clone()));
                    let timed_out = |_| Err("the reconcile timed out".to_owned());
                    let task = tasks.spawn(async move { work.await.unwrap_or_else(timed_out) });
                    uids.insert(task.id(), uid.clone());
                    busy.insert(uid);
                    continue;
                }
                Some(done) = tasks.join_next_with_id() => {
                    done.unwrap_or_else(|panic| (panic.id(), Err(panic.to_string())))
                }
            };
            let uid = uids.remove(&task).unwrap_or_default();
            busy.remove(&uid);
            let Err(why) = outcome else {
                retries.remove(&uid);
                continue;
            };
            tracing::warn!(uid, why, "cannot reconcile a pod; retrying");
            let now = Instant::now();
            let first = (Backoff::new(MIN_BACKOFF, MAX_BACKOFF), now);
            let (backoff, retry_at) = retries.entry(uid.clone()).or_insert(first);
            let delay = backoff.next_delay();
            // A burst of changes that all fail must not postpone a retry that is already set.
            if *retry_at <= now {
                *retry_at = now + delay;
            }
            self.add_at(uid, *retry_at);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reconciles_serially_with_backoff() {
        let queue = WorkQueue::default();
        let (started_at, starts) = (Instant::now(), RefCell::new(Vec::new()));
        let seconds = Duration::from_secs;
        queue.add("a".to_owned());
        queue.add_after("a", seconds(20));
        assert_eq!(
            *queue.backlog.lock(),
            BTreeMap::from([("a".to_owned(), started_at)])
        );

        let run = queue.run(sleep(seconds(5)), |uid| {
            starts.borrow_mut().push(started_at.elapsed().as_secs());
            if starts.borrow().len() == 1 {
                queue.add(uid);
            }
            async move {
                sleep(seconds(10)).await;
                Err("it always fails".to_owned())
            }
        });
        assert!(timeout(seconds(45), run).await.is_err());

        // Once ready; for the change during the first reconcile; then after 2 s and 4 s.
        assert_eq!(starts.into_inner(), [5, 15, 27, 41]);
    }
}
