//! Caches one copy-on-write copy of the state for long reads, so that they hold no lock that the
//! event loop needs.
//!
//! Copying is cheap, but while a copy lives, every change duplicates the parts that it touches. All
//! readers therefore share one copy, new copies are rate-limited, and an old one is dropped.

use std::sync::Arc;
use std::time::Duration;

use mete_state::State;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::request::Refusal;

/// Minimum time between two copies.
const MIN_INTERVAL: Duration = Duration::from_millis(20);

/// How long a copy stays cached for further readers and pages.
const LIFETIME: Duration = Duration::from_secs(1);

/// The copy that readers share.
#[derive(Debug, Default)]
pub(crate) struct StateCache {
    newest: Arc<Mutex<Option<Arc<State>>>>,
    /// When the last copy was requested. Locked by the reader that requests the next one.
    last_request: tokio::sync::Mutex<Option<Instant>>,
}

impl StateCache {
    fn with(&self, revision: u64) -> Option<Arc<State>> {
        let newest = self.newest.lock();
        let state = newest.as_ref()?;
        (state.revision() >= revision).then(|| Arc::clone(state))
    }

    /// A copy at `revision` or later, from the cache or else from `make`.
    pub(crate) async fn get(
        &self,
        revision: u64,
        make: impl AsyncFnOnce() -> Result<State, Refusal>,
    ) -> Result<Arc<State>, Refusal> {
        if let Some(copy) = self.with(revision) {
            return Ok(copy);
        }
        let mut last = self.last_request.lock().await;
        // Another reader may have made a copy meanwhile.
        if let Some(copy) = self.with(revision) {
            return Ok(copy);
        }
        if let Some(last) = *last {
            tokio::time::sleep_until(last + MIN_INTERVAL).await;
        }
        // Set first: the loop pays for the copy even if this reader is cancelled.
        *last = Some(Instant::now());
        let copy = Arc::new(make().await?);
        self.keep(&copy);
        Ok(copy)
    }

    /// Caches a copy for [`LIFETIME`].
    fn keep(&self, copy: &Arc<State>) {
        let before = self.newest.lock().replace(Arc::clone(copy));
        // Free it outside the lock, since that may take longer than copying it.
        drop(before);
        let (newest, copy) = (Arc::downgrade(&self.newest), Arc::downgrade(copy));
        mete_client::spawn(async move {
            tokio::time::sleep(LIFETIME).await;
            let Some(newest) = newest.upgrade() else {
                return;
            };
            let is_same =
                |cached: &mut Arc<State>| std::ptr::eq(Arc::as_ptr(cached), copy.as_ptr());
            let old = newest.lock().take_if(is_same);
            drop(old);
        });
    }
}

#[cfg(test)]
mod tests {
    use mete_state::{Meta, Part};

    use super::*;

    fn state(revision: u64) -> State {
        let meta = Meta {
            revision,
            ..Meta::default()
        };
        State::from_parts([Part::Meta(meta)]).expect("a state")
    }

    #[tokio::test(start_paused = true)]
    async fn copies_are_shared_throttled_and_expire() {
        let copies = StateCache::default();
        let get = async |revision, copy_revision| {
            let copy = copies
                .get(revision, async || Ok(state(copy_revision)))
                .await;
            copy.expect("it is made").revision()
        };
        let started = Instant::now();
        assert_eq!(get(5, 7).await, 7);
        assert_eq!((get(0, 8).await, get(7, 8).await), (7, 7), "it is there");
        assert_eq!(started.elapsed(), Duration::ZERO);

        // Two concurrent readers need a newer copy: one makes it, and both get it.
        let (first, second) = tokio::join!(get(8, 9), get(9, 10));
        assert_eq!((first, second), (9, 9));
        assert_eq!(started.elapsed(), MIN_INTERVAL);

        let copy = copies.get(0, async || Ok(state(1))).await;
        let copy = Arc::downgrade(&copy.expect("it is there"));
        assert!(copy.upgrade().is_some());
        tokio::time::sleep(LIFETIME + MIN_INTERVAL).await;
        assert!(copy.upgrade().is_none(), "nobody reads any more");
        assert_eq!(get(0, 11).await, 11);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_copy_does_not_block_next_reader() {
        let copies = StateCache::default();
        let refused = async || Err(Refusal::busy("no", mete_model::Span(1)));
        assert!(copies.get(3, refused).await.is_err());
        let copy = copies.get(3, async || Ok(state(3))).await;
        assert_eq!(copy.expect("it is made").revision(), 3);
    }
}
