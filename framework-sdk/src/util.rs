//! Small helpers that all layers use.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mete_model::Span;

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // No holder of these locks can panic half-way through a change that others would misread.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A length of time in whole milliseconds.
pub(crate) fn span(duration: Duration) -> Span {
    Span(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}
