//! The view's totals and free amounts of cluster-wide counted resources, such as floating licences.

use mete_model::quota::Kind;
use mete_model::{ClaimId, Counts, FrameworkId};

use super::indexes::ShapeEntry;
use super::kinds::Sums;
use super::records::CountedView;
use super::store::View;

impl View {
    /// The cluster-wide counted resources.
    #[must_use]
    pub fn counted(&self) -> &CountedView {
        &self.counted
    }

    pub(super) fn patch_counted(&mut self, now: CountedView) {
        self.invalidate_counted();
        let before = std::mem::replace(&mut self.counted, now.clone());
        let (had, has) = (self.pairs_of(&before.total), self.pairs_of(&now.total));
        for sums in [&mut self.capacity, &mut self.active] {
            sums.subtract(&had);
            sums.add(&has);
        }
        let (had, has) = (self.pairs_of(&before.free), self.pairs_of(&now.free));
        self.free.subtract(&had);
        self.free.add(&has);
    }

    pub(super) fn pairs_of(&mut self, counts: &Counts) -> Vec<(usize, u64)> {
        let kinds = counts.iter();
        kinds
            .map(|(name, amount)| (self.kinds.number(&Kind::Counted(name.clone())), amount))
            .collect()
    }

    /// The claims that need counted resources, to re-examine when some become free.
    #[must_use]
    pub fn claims_with_counted(&self) -> Vec<(FrameworkId, ClaimId)> {
        let mut claims = Vec::new();
        if self.counted.total.is_empty() {
            return claims;
        }
        for (framework, queues) in &self.queues {
            for source in queues.iter().flat_map(|queue| &queue.sources) {
                let shape = self.shapes.at(source.shape);
                if shape.is_some_and(|shape| !shape.counted.is_empty()) {
                    let keys = source.keys.iter();
                    claims.extend(keys.map(|key| (*framework, key.claim.clone())));
                }
            }
        }
        claims
    }

    pub(crate) fn take_counted(&mut self, taken: &Counts) {
        if !taken.is_empty() {
            let mut now = self.counted.clone();
            now.free.subtract(taken);
            self.patch_counted(now);
        }
    }

    /// How many tasks the free counted resources allow; `u32::MAX` if the shape needs none.
    pub(crate) fn tasks_within_counted(&self, shape: &ShapeEntry, taken: &Sums) -> u32 {
        let tasks = shape.counted.iter().map(|(kind, want)| {
            let free = self.free.get(*kind).saturating_sub(taken.get(*kind));
            free.checked_div(*want).unwrap_or(u64::MAX)
        });
        u32::try_from(tasks.min().unwrap_or(u64::MAX)).unwrap_or(u32::MAX)
    }

    /// The first counted resource that `tasks` tasks lack, with the need and the amount from `of`.
    pub(crate) fn counted_shortage(
        &self,
        shape: &ShapeEntry,
        tasks: u32,
        of: impl Fn(usize) -> u64,
    ) -> Option<(String, u64, u64)> {
        shape.counted.iter().find_map(|(kind, want)| {
            let (want, have) = (want.saturating_mul(u64::from(tasks)), of(*kind));
            (want > have).then(|| Some((self.kinds.name(*kind)?.to_string(), want, have)))?
        })
    }
}
