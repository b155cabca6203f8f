//! How long a task has been suspended for other work.

use crate::{Span, Timestamp};

/// What lists and counts have in place of the phase of a suspended run.
pub const SUSPENDED: &str = "suspended";

/// The label of a node that cannot take GPUs from a suspended task, and so suspends no task that has any.
pub const NO_GPU_SUSPENSION: &str = "mete/no-gpu-suspension";

/// The suspensions of a run. A suspended run is frozen, and keeps only its memory, disk, ports and
/// counted resources. That time does not count against its time limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Suspension {
    /// When the present suspension began; `None` while it runs.
    pub since: Option<Timestamp>,
    /// The length of the earlier ones.
    pub earlier: Span,
    /// Identifies the masters' latest request to suspend or resume it.
    pub number: u64,
}

impl Suspension {
    /// Whether the run is suspended now.
    #[must_use]
    pub fn is_suspended(&self) -> bool {
        self.since.is_some()
    }

    /// The length of all suspensions until `now`.
    #[must_use]
    pub fn total(&self, now: Timestamp) -> Span {
        let present = self.since.map_or(0, |since| now.since(since).0);
        Span(self.earlier.0.saturating_add(present))
    }

    /// Begins or ends a suspension.
    pub fn set(&mut self, is_suspended: bool, now: Timestamp) {
        (self.earlier, self.since) = (self.total(now), is_suspended.then_some(now));
    }
}
