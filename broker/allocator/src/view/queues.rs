//! The queues of waiting claims, one per framework and role, grouped by shape and sorted by
//! urgency. Patches maintain them, so a round need not rebuild them.

use std::collections::BTreeSet;

use mete_model::quota::Charge;
use mete_model::{ClaimId, FrameworkId, RolePath};

use super::free::Free;
use super::indexes::{Queue, QueueKey, ShapeEntry, Source};
use super::kinds::{Amounts, add};
use super::store::View;
use super::{ClaimView, Want};

impl View {
    /// The queue of a framework in a role, if anything waits there.
    pub(crate) fn queue_of(&self, framework: FrameworkId, path: &RolePath) -> Option<&Queue> {
        let queues = self.queues.get(&framework)?;
        let at = queues.binary_search_by(|queue| queue.path.cmp(path)).ok()?;
        queues.get(at)
    }

    /// The first claim of each shape in each queue that is served, and the waiting tasks of that shape.
    pub fn first_claims(&self) -> impl Iterator<Item = (FrameworkId, &ClaimId, &ClaimView, u64)> {
        self.queues.iter().flat_map(move |(&framework, queues)| {
            let sources = queues
                .iter()
                .filter(|it| it.served)
                .flat_map(|it| &it.sources);
            sources.filter_map(move |source| {
                let id = &source.keys.first()?.claim;
                Some((framework, id, self.claim(framework, id)?, source.remaining))
            })
        })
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

    pub(super) fn refresh_queues(&mut self, framework: FrameworkId) {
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
        let want = Want::of(claim);
        let number = self.shape_number(&want);
        let queue = self.queue(framework, &claim.role);
        let queues = self.queues.entry(framework).or_default();
        let Some(queue) = queues.get_mut(queue) else {
            return;
        };
        let shapes = &self.shapes;
        let index = queue.sources.binary_search_by(|source| {
            let shape = shapes.key(source.shape);
            shape.cmp(&Some(&want))
        });
        let index = index.unwrap_or_else(|index| {
            let keys = BTreeSet::new();
            let shape = number;
            let source = Source {
                shape,
                remaining: 0,
                keys,
            };
            queue.sources.insert(index, source);
            if let Some(entry) = self.shapes.at_mut(number) {
                entry.queues = entry.queues.saturating_add(1);
            }
            index
        });
        if let Some(source) = queue.sources.get_mut(index) {
            source.keys.insert(QueueKey::of(id, claim));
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

    /// The index of a queue among its framework's, created on first use.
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
            source.keys.remove(&QueueKey::of(id, claim));
            source.remaining = source.remaining.saturating_sub(u64::from(claim.remaining));
            if !source.keys.is_empty() {
                return;
            }
        }
        queue.sources.remove(of);
        let role = queue.role;
        let is_empty = queue.sources.is_empty();
        if is_empty {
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
        if is_empty && let Some(entry) = self.role_entries.at_mut(role) {
            entry.queues = entry.queues.saturating_sub(1);
            self.forget_idle_role(&claim.role);
        }
    }
}
