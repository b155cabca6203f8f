//! A stale-while-revalidate cache of the cluster's answers, shared by all tabs.
//!
//! Each key has at most one call in flight, and nothing is fetched while nobody asks. A value
//! outlives a connection failure but not a refusal.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mete_cli::error::{CliError, Outcome};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

/// A value is reused for a millisecond per row, within these bounds. The lower one is just below
/// the interval at which a tab polls.
const MIN_REUSE: Duration = Duration::from_millis(800);
const MAX_REUSE: Duration = Duration::from_secs(30);
/// How long a request waits for a call before it shows the previous value.
const MAX_WAIT: Duration = Duration::from_millis(700);
/// A call that takes longer makes the value count as stale.
const LATE_AFTER: Duration = Duration::from_secs(3);
const EVICT_AFTER: Duration = Duration::from_secs(120);

pub(super) type Value = Arc<dyn Any + Send + Sync>;
/// Yields a value and the number of rows that the cluster read for it.
pub(super) type Fetch = BoxFuture<'static, Outcome<(Value, usize)>>;

#[derive(Clone)]
pub(super) struct Entry {
    /// With the time at which it arrived.
    pub(super) value: Option<(Value, Instant)>,
    /// Of the last call.
    pub(super) error: Option<CliError>,
    fetching_since: Option<Instant>,
    expires: Instant,
}

impl Entry {
    pub(super) fn is_late(&self) -> bool {
        self.fetching_since
            .is_some_and(|it| it.elapsed() > LATE_AFTER)
    }

    fn finish(&mut self, result: Outcome<(Value, usize)>) {
        let now = Instant::now();
        // The cache was expired during the call, so the result may predate a change.
        let is_outdated = self
            .fetching_since
            .take()
            .is_some_and(|it| it < self.expires);
        let rows = result.as_ref().map_or(0, |it| it.1 as u64);
        if !is_outdated {
            self.expires = now + Duration::from_millis(rows).clamp(MIN_REUSE, MAX_REUSE);
        }
        match result {
            Ok((value, _)) => (self.value, self.error) = (Some((value, now)), None),
            Err(error) => {
                self.value.take_if(|_| !is_disconnect(&error));
                self.error = Some(error);
            }
        }
    }
}

pub(super) fn is_disconnect(error: &CliError) -> bool {
    error.is_transient()
}

#[derive(Default)]
pub(super) struct Cache(Mutex<BTreeMap<String, watch::Sender<Entry>>>);

impl Cache {
    /// Runs `fetch` only if the entry has expired.
    pub(super) async fn get(&self, key: String, fetch: Fetch) -> Entry {
        let mut entry = self.refresh(key, fetch);
        let since = entry.borrow().fetching_since;
        if let Some(since) = since {
            let finished = entry.wait_for(|it| it.fetching_since.is_none());
            drop(tokio::time::timeout_at(since + MAX_WAIT, finished).await);
        }
        entry.borrow().clone()
    }

    fn refresh(&self, key: String, fetch: Fetch) -> watch::Receiver<Entry> {
        let (mut entries, now) = (self.0.lock(), Instant::now());
        entries.retain(|_, it| {
            let it = it.borrow();
            it.fetching_since.is_some() || it.expires + EVICT_AFTER > now
        });
        let entry = entries.entry(key).or_insert_with(|| {
            watch::Sender::new(Entry {
                value: None,
                error: None,
                fetching_since: None,
                expires: now,
            })
        });
        if entry.borrow().fetching_since.is_none() && entry.borrow().expires <= now {
            entry.send_modify(|it| it.fetching_since = Some(now));
            let entry = entry.clone();
            mete_client::spawn(async move {
                let result = fetch.await;
                entry.send_modify(|it| it.finish(result));
            });
        }
        entry.subscribe()
    }

    /// Makes the next requests show the effect of a change.
    pub(super) fn expire(&self) {
        for entry in self.0.lock().values() {
            entry.send_modify(|it| it.expires = Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use mete_model::Code;

    use super::*;

    async fn get(cache: &Cache, result: Result<u32, Code>) -> Option<u32> {
        let result = result.map(|it| (Arc::new(it) as Value, usize::MAX));
        let fetch = async move { result.map_err(|code| CliError::new(code, "")) };
        let entry = cache.get("key".to_owned(), Box::pin(fetch)).await;
        entry.value?.0.downcast_ref().copied()
    }

    #[tokio::test(start_paused = true)]
    async fn requests_share_cached_call() {
        let cache = Cache::default();
        assert_eq!(
            tokio::join!(get(&cache, Ok(1)), get(&cache, Ok(2))),
            (Some(1), Some(1))
        );
        assert_eq!(get(&cache, Ok(3)).await, Some(1));
        tokio::time::advance(MAX_REUSE).await;
        assert_eq!(get(&cache, Ok(4)).await, Some(4));
    }

    #[tokio::test(start_paused = true)]
    async fn only_refusal_drops_value() {
        let cache = Cache::default();
        for (result, shown) in [
            (Ok(1), Some(1)),
            (Err(Code::Unreachable), Some(1)),
            (Err(Code::Denied), None),
            (Ok(2), Some(2)),
        ] {
            cache.expire();
            assert_eq!(get(&cache, result).await, shown, "{result:?}");
        }
    }
}
