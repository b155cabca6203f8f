//! The queues of waiting claims, one per framework and role, grouped by shape and sorted by
//! urgency. Patches maintain them, so a round need not rebuild them.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use mete_model::quota::{Band, Charge};
use mete_model::{ClaimId, FrameworkId, RolePath};

use super::free::Free;
use super::kinds::{Amounts, add};
use super::store::View;
use super::{ClaimView, Want};

/// What a point of priority is worth, in milliseconds of waiting: after so long a claim goes before
/// new ones with a point more.
const PRIORITY_POINT_MS: i64 = 10 * 60 * 1000;

/// How urgent a claim is inside its role; the smallest goes first. Claims age all at the same rate,
/// so that their order never changes while they wait.
pub(crate) fn urgency(claim: &ClaimView) -> (Reverse<Band>, i64) {
    let worth = i64::from(claim.priority).saturating_mul(PRIORITY_POINT_MS);
    let submitted = i64::try_from(claim.submitted).unwrap_or(i64::MAX);
    (Reverse(claim.terms.band), submitted.saturating_sub(worth))
}

/// A claim's sort key in its framework's queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueueKey {
    pub(crate) urgency: (Reverse<Band>, i64),
    pub(crate) submitted: u64,
    pub(crate) claim: ClaimId,
}

impl QueueKey {
    pub(crate) fn of(claim: &ClaimId, view: &ClaimView) -> Self {
        Self {
            urgency: urgency(view),
            submitted: view.submitted,
            claim: claim.clone(),
        }
    }
}

/// What is the same for all waiting claims that want the same.
#[derive(Clone, Debug)]
pub(crate) struct ShapeEntry {
    pub(crate) need: Free,
    pub(crate) charge: Vec<(usize, u64)>,
    /// The counted resources in the charge.
    pub(crate) counted: Vec<(usize, u64)>,
    /// Queues with claims of it.
    pub(super) queues: usize,
}

/// Waiting claims of one framework in one role. There is none without claims.
#[derive(Clone, Debug)]
pub(crate) struct Queue {
    pub(crate) path: RolePath,
    /// The role's number.
    pub(crate) role: usize,
    /// The framework is connected, and not suppressed in this role.
    pub(crate) served: bool,
    /// What the framework holds in this role.
    pub(crate) held: Amounts,
    /// In the order of shapes.
    pub(crate) sources: Vec<Source>,
}

/// Waiting claims of one shape.
#[derive(Clone, Debug)]
pub(crate) struct Source {
    /// The shape's number.
    pub(crate) shape: usize,
    /// Tasks of all of them together.
    pub(crate) remaining: u64,
    pub(crate) places: BTreeSet<QueueKey>,
}

impl View {
    /// The queue of a framework in a role, if anything waits there.
    pub(crate) fn queue_of(&self, framework: FrameworkId, path: &RolePath) -> Option<&Queue> {
        let queues = self.queues.get(&framework)?;
        let at = queues.binary_search_by(|queue| queue.path.cmp(path)).ok()?;
        queues.get(at)
    }

    /// What a framework holds in a role, as amounts.
    pub(super) fn held_by(&self, framework: FrameworkId, role: &RolePath) -> Amounts {
        let mut held = Amounts::new();
        let entry = self.frameworks.get(&framework);
        let pairs = entry.and_then(|entry| entry.held.get(role));
        for (kind, amount) in pairs.into_iter().flatten() {
            add(&mut held, *kind, *amount);
        }
        held
    }

    pub(super) fn settle_queues(&mut self, framework: FrameworkId) {
        let Some(mut queues) = self.queues.remove(&framework) else {
            return;
        };
        for queue in &mut queues {
            queue.served = self.is_served(framework, &queue.path);
            queue.held = self.held_by(framework, &queue.path);
        }
        self.queues.insert(framework, queues);
    }

    pub(super) fn enter_queue(&mut self, framework: FrameworkId, id: &ClaimId, claim: &ClaimView) {
        if claim.remaining == 0 {
            return;
        }
        let at = Want::of(claim);
        let number = self.shape_number(&at);
        let queue = self.queue(framework, &claim.role);
        let queues = self.queues.entry(framework).or_default();
        let Some(queue) = queues.get_mut(queue) else {
            return;
        };
        let shapes = &self.shapes;
        let place = queue.sources.binary_search_by(|source| {
            let shape = shapes.key(source.shape);
            shape.cmp(&Some(&at))
        });
        let place = place.unwrap_or_else(|place| {
            let places = BTreeSet::new();
            let shape = number;
            let source = Source {
                shape,
                remaining: 0,
                places,
            };
            queue.sources.insert(place, source);
            if let Some(entry) = self.shapes.at_mut(number) {
                entry.queues = entry.queues.saturating_add(1);
            }
            place
        });
        if let Some(source) = queue.sources.get_mut(place) {
            source.places.insert(QueueKey::of(id, claim));
            source.remaining = source.remaining.saturating_add(u64::from(claim.remaining));
        }
    }

    fn shape_number(&mut self, want: &Want) -> usize {
        if let Some((_, number)) = self.shapes.find(want) {
            return number;
        }
        let charge = self.kinds.pairs(&Charge::of_shape(&want.shape));
        let counted = self.pairs_of(&want.shape.counted);
        self.shapes.number(want, || ShapeEntry {
            need: Free::need(&want.shape),
            charge,
            counted,
            queues: 0,
        })
    }

    /// The place of a queue among those of its framework, a new one if there is none.
    fn queue(&mut self, framework: FrameworkId, path: &RolePath) -> usize {
        let queues = self.queues.entry(framework).or_default();
        match queues.binary_search_by(|queue| queue.path.cmp(path)) {
            Ok(at) => at,
            Err(at) => {
                let role = self.role_number(path);
                if let Some(entry) = self.role_entries.at_mut(role) {
                    entry.queues = entry.queues.saturating_add(1);
                }
                let queue = Queue {
                    path: path.clone(),
                    role,
                    served: self.is_served(framework, path),
                    held: self.held_by(framework, path),
                    sources: Vec::new(),
                };
                let queues = self.queues.entry(framework).or_default();
                queues.insert(at, queue);
                self.queue_count = self.queue_count.saturating_add(1);
                at
            }
        }
    }

    pub(super) fn leave_queue(&mut self, framework: FrameworkId, id: &ClaimId, claim: &ClaimView) {
        if claim.remaining == 0 {
            return;
        }
        let want = Want::of(claim);
        let Some((_, number)) = self.shapes.find(&want) else {
            return;
        };
        let Some(queues) = self.queues.get_mut(&framework) else {
            return;
        };
        let Ok(at) = queues.binary_search_by(|queue| queue.path.cmp(&claim.role)) else {
            return;
        };
        let Some(queue) = queues.get_mut(at) else {
            return;
        };
        let Some(of) = queue
            .sources
            .iter()
            .position(|source| source.shape == number)
        else {
            return;
        };
        if let Some(source) = queue.sources.get_mut(of) {
            source.places.remove(&QueueKey::of(id, claim));
            source.remaining = source.remaining.saturating_sub(u64::from(claim.remaining));
            if !source.places.is_empty() {
                return;
            }
        }
        queue.sources.remove(of);
        let role = queue.role;
        let is_over = queue.sources.is_empty();
        if is_over {
            queues.remove(at);
            if queues.is_empty() {
                self.queues.remove(&framework);
            }
            self.queue_count = self.queue_count.saturating_sub(1);
        }
        if let Some(entry) = self.shapes.at_mut(number) {
            entry.queues = entry.queues.saturating_sub(1);
            if entry.queues == 0 {
                self.shapes.remove(&want);
            }
        }
        if is_over && let Some(entry) = self.role_entries.at_mut(role) {
            entry.queues = entry.queues.saturating_sub(1);
            self.forget_idle_role(&claim.role);
        }
    }
}
