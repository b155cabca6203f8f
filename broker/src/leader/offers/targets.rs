//! Caches the roles' targets (their current entitlements) for the admin API, backfill and
//! preemption. They are recomputed after changes, at a limited rate.

use mete_allocator::quota::corrected_targets;
use mete_allocator::{Targets, targets};
use mete_model::Span;
use mete_state::State;

use super::Offers;
use crate::event::Monotonic;
use crate::leader::clock::Now;

const MIN_INTERVAL: Span = Span(200);

/// The last targets with their revision.
#[derive(Debug, Default)]
pub struct PublishedTargets {
    /// What every role is entitled to.
    pub targets: Targets,
    /// The revision at which the targets last changed.
    pub revision: u64,
    /// The same with weights that recent usage has corrected, if any.
    corrected: Option<Targets>,
    at: Option<Monotonic>,
    /// An input of the targets has changed.
    pub(super) is_stale: bool,
}

impl PublishedTargets {
    /// Empty targets that are due at once.
    pub(super) fn begin() -> Self {
        Self {
            is_stale: true,
            ..Self::default()
        }
    }

    /// The targets that rounds and reservations follow. Preemption never does.
    pub(super) fn for_rounds(&self) -> &Targets {
        self.corrected.as_ref().unwrap_or(&self.targets)
    }

    fn is_due(&self, now: Now) -> bool {
        let has_waited = self
            .at
            .is_none_or(|at| now.monotonic.since(at) >= MIN_INTERVAL.0);
        self.is_stale && has_waited
    }

    fn put(&mut self, new: Targets, revision: u64) {
        let entitled = |targets: &Targets| {
            let roles = targets.roles.iter();
            let roles =
                roles.map(|(path, role)| (path.clone(), role.target.clone(), role.owned.clone()));
            roles.collect::<Vec<_>>()
        };
        if self.revision == 0 || entitled(&self.targets) != entitled(&new) {
            self.revision = revision;
        }
        self.targets = new;
    }
}

impl Offers {
    /// Recomputes stale targets, subject to the rate limit.
    pub(super) fn publish_targets(&mut self, state: &State, now: Now) {
        if self.published.is_due(now) {
            self.compute_targets(state, now);
        }
    }

    /// Recomputes stale targets at once, for decisions that must not use old ones.
    pub(super) fn renew_targets(&mut self, state: &State, now: Now) {
        if self.published.is_stale {
            self.compute_targets(state, now);
        }
    }

    fn compute_targets(&mut self, state: &State, now: Now) {
        self.published.at = Some(now.monotonic);
        self.published.is_stale = false;
        let targets = targets(self.cache.view());
        self.cache.caught_up(&targets);
        self.published.corrected = corrected_targets(self.cache.view());
        self.published.put(targets, state.revision());
    }
}
