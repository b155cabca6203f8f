//! Coalesces identical API server reads per namespace (single flight), with an optional short
//! cache.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Maximum age of a cached result.
pub(super) const MAX_AGE: Duration = Duration::from_secs(1);

/// The last result and when its fetch started. Locked during a fetch.
type Last<T> = Arc<tokio::sync::Mutex<Option<(Instant, T)>>>;

#[derive(Default)]
pub(super) struct SingleFlight<T>(Mutex<BTreeMap<String, Last<T>>>);

impl<T: Clone> SingleFlight<T> {
    /// Returns a result whose fetch started at most `age` (up to [`MAX_AGE`]) before this call, or
    /// else runs `fetch`.
    ///
    /// # Errors
    /// The error of `fetch`, which is not shared.
    pub(super) async fn get<E>(
        &self,
        namespace: &str,
        age: Duration,
        fetch: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let called_at = Instant::now();
        let last = self.of(namespace);
        // A hung fetch must not block other callers for long.
        let Ok(mut last) = tokio::time::timeout(MAX_AGE, last.lock()).await else {
            return fetch.await;
        };
        if let Some((fetched_at, value)) = &*last
            && *fetched_at + age >= called_at
        {
            return Ok(value.clone());
        }
        let fetched_at = Instant::now();
        Ok(last.insert((fetched_at, fetch.await?)).1.clone())
    }

    fn of(&self, namespace: &str) -> Last<T> {
        let is_old = |last: &Option<(Instant, T)>| last.iter().all(|it| it.0.elapsed() > MAX_AGE);
        let mut all = self.0.lock();
        all.retain(|_, it| Arc::strong_count(it) > 1 || !it.try_lock().is_ok_and(|it| is_old(&it)));
        Arc::clone(all.entry(namespace.to_owned()).or_default())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    async fn waiters_share_the_next_fetch() {
        let (cache, calls) = (SingleFlight::default(), Cell::new(0));
        let fetch = async || {
            calls.set(calls.get() + 1);
            tokio::task::yield_now().await;
            Ok::<u32, ()>(calls.get())
        };
        let get = |namespace, age| cache.get(namespace, age, fetch());

        let together = join_all([(); 4].map(|()| get("a", Duration::ZERO))).await;

        assert_eq!(together, [Ok(1), Ok(2), Ok(2), Ok(2)]);
        assert_eq!(get("a", Duration::ZERO).await, Ok(3));
        assert_eq!(get("b", MAX_AGE).await, Ok(4));
    }
}
