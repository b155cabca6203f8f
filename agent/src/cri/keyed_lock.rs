//! A striped async mutex: one lock per key, out of a fixed set.

use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard};

/// Keys share 32 mutexes, so no state is kept per key.
#[derive(Debug, Default)]
pub(super) struct KeyedLock([Arc<Mutex<()>>; 32]);

impl KeyedLock {
    /// Locks the key until the guard is dropped.
    pub(super) async fn take(&self, name: &str) -> Option<OwnedMutexGuard<()>> {
        let sum: usize = name.bytes().map(usize::from).sum();
        let mutex = self.0.get(sum.checked_rem(self.0.len())?)?;
        Some(Arc::clone(mutex).lock_owned().await)
    }
}
