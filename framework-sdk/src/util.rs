//! Small helpers that all layers use.

use std::time::Duration;

use mete_model::Span;

/// A length of time in whole milliseconds.
pub(crate) fn span(duration: Duration) -> Span {
    Span(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}
