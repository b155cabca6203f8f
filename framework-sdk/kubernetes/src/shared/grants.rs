//! Tracks binds in progress: a lock per pod, the chosen nodes, and the grants in flight.

use std::collections::BTreeMap;
use std::time::Duration;

use mete_sdk::{Reason, RunId};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::util::hash;

/// Pods share this many locks.
const LOCKS: usize = 256;

/// Grants within this window are sent together, as one Raft write and one allocator round. The
/// scheduler does not wait for a bind before it places the next pod.
const BATCH_WINDOW: Duration = Duration::from_millis(100);

/// The verdict on a grant; `None` while it is in flight.
type Verdict = Option<Result<(), Reason>>;

#[derive(Debug)]
pub(crate) struct Grants {
    locks: [tokio::sync::Mutex<()>; LOCKS],
    /// The node of each pod that is being bound, by UID.
    binding: Mutex<BTreeMap<String, String>>,
    in_flight: Mutex<BTreeMap<RunId, watch::Sender<Verdict>>>,
    /// When the last batch was sent, or the next one will be.
    batch_time: Mutex<Option<Instant>>,
}

impl Grants {
    pub(super) fn new() -> Self {
        Self {
            locks: std::array::from_fn(|_| tokio::sync::Mutex::default()),
            binding: Mutex::default(),
            in_flight: Mutex::default(),
            batch_time: Mutex::default(),
        }
    }

    /// Locks a pod, so that only one task at a time binds it or releases its grant.
    pub(crate) async fn lock(&self, uid: &str) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        let index = usize::try_from(hash(uid)).unwrap_or(0);
        Some(self.locks.get(index % LOCKS)?.lock().await)
    }

    pub(crate) fn begin_binding(&self, uid: &str, node: &str) {
        self.binding.lock().insert(uid.to_owned(), node.to_owned());
    }

    pub(crate) fn end_binding(&self, uid: &str) {
        self.binding.lock().remove(uid);
    }

    pub(crate) fn binding(&self) -> BTreeMap<String, String> {
        self.binding.lock().clone()
    }

    pub(crate) fn binding_count(&self) -> usize {
        self.binding.lock().len()
    }

    /// Registers a grant as in flight, and returns when to send it.
    pub(crate) fn begin(&self, run: &RunId) -> Instant {
        self.in_flight
            .lock()
            .insert(run.clone(), watch::Sender::new(None));
        batch_time(&mut self.batch_time.lock(), Instant::now())
    }

    pub(crate) fn finish(&self, run: &RunId, verdict: Result<(), Reason>) {
        if let Some(waiters) = self.in_flight.lock().remove(run) {
            waiters.send_replace(Some(verdict));
        }
    }

    /// Subscribes to the verdict on a grant in flight.
    pub(crate) fn in_flight(&self, run: &RunId) -> Option<watch::Receiver<Verdict>> {
        self.in_flight.lock().get(run).map(watch::Sender::subscribe)
    }
}

/// When to send a grant: at once, or with the next batch if one has just been sent.
fn batch_time(last: &mut Option<Instant>, now: Instant) -> Instant {
    let next = match *last {
        Some(ahead) if ahead > now => ahead,
        Some(past) => now.max(past + BATCH_WINDOW),
        None => now,
    };
    *last.insert(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_grants_after_the_first() {
        let (started_at, mut last) = (Instant::now(), None);
        let send_times = [0, 10, 90, 150, 900]
            .map(|at| batch_time(&mut last, started_at + Duration::from_millis(at)));
        assert_eq!(
            send_times.map(|at| (at - started_at).as_millis()),
            [0, 100, 100, 200, 900]
        );
    }
}
