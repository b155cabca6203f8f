//! Backoff for frameworks whose launches are invalid.
//!
//! A decline filter hides one node, so a claim moves on to the next. With filters of a fixed length
//! it would cycle through a large cluster without pause, so their ends are spaced out instead.

use std::collections::BTreeMap;

use mete_model::{FrameworkId, Span};

use crate::event::Monotonic;
use crate::request::{MIN_BACKOFF, Refuse};

const SPACING: Span = Span(50);
const MAX_BACKOFF: Span = Span::minutes(1);

/// The end of each framework's last filter.
#[derive(Debug, Default)]
pub(super) struct Pacing(BTreeMap<FrameworkId, Monotonic>);

impl Pacing {
    /// Replaces [`Refuse::Backoff`] with a duration.
    pub(super) fn resolve(
        &mut self,
        framework: FrameworkId,
        refuse: Refuse,
        now: Monotonic,
    ) -> Refuse {
        if refuse != Refuse::Backoff {
            return refuse;
        }
        self.0.retain(|_, end| *end > now);
        let end = self.0.entry(framework).or_insert(now);
        *end = end
            .after(SPACING.0)
            .clamp(now.after(MIN_BACKOFF.0), now.after(MAX_BACKOFF.0));
        Refuse::For(Span(end.since(now)))
    }
}
