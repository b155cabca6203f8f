//! Lends idle capacity to the jobs of higher tiers first, whatever their roles' shares.
//!
//! The passes after the guarantees run once for each tier but the lowest, on the jobs of that tier and
//! above. Jobs of one tier thus compete as they would without tiers.

use std::collections::BTreeSet;

use mete_model::RolePath;

use super::Fill;
use crate::round::Pass;
use crate::view::QueueKey;

/// The lowest tier that is being served.
#[derive(Debug)]
pub(super) struct Floor<'a> {
    tier: i32,
    /// The roles that have such jobs.
    roles: BTreeSet<&'a RolePath>,
    /// The highest tier that has been passed over.
    next: i32,
}

impl<'a> Fill<'a> {
    /// The tier of the first or last job of each shape, with its role.
    fn waiting_tiers(
        &self,
        pick: fn(&BTreeSet<QueueKey>) -> Option<&QueueKey>,
    ) -> impl Iterator<Item = (&'a RolePath, i32)> {
        let queues = self.contenders.iter().map(|it| it.queue);
        queues.flat_map(move |queue| {
            let keys = queue.sources.iter().filter_map(move |it| pick(&it.keys));
            keys.map(move |it| (&queue.path, it.tier()))
        })
    }

    pub(super) fn serve_higher_tiers(&mut self) {
        let highest = self.waiting_tiers(BTreeSet::first).map(|it| it.1).max();
        let lowest = self.waiting_tiers(BTreeSet::last).map(|it| it.1).min();
        let Some((mut tier, lowest)) = highest.zip(lowest) else {
            return;
        };
        while tier > lowest {
            let served = self
                .waiting_tiers(BTreeSet::first)
                .filter(|it| it.1 >= tier);
            self.tiers = Some(Floor {
                tier,
                roles: served.map(|it| it.0).collect(),
                next: lowest,
            });
            if self.role_table.is_some() {
                self.run_pass(Pass::Shared);
            }
            self.run_pass(Pass::Spill);
            tier = self.tiers.take().map_or(lowest, |it| it.next);
        }
    }

    /// Whether a contender's next claim must wait for a lower tier's turn. Its later ones then do too.
    pub(super) fn is_below_floor(&mut self, contender: usize, key: &QueueKey) -> bool {
        let Some((floor, contender)) = self.tiers.as_mut().zip(self.contenders.get(contender))
        else {
            return false;
        };
        // The tiers of roles go before those of jobs.
        let role = &contender.queue.path;
        let outranks = |other: &&RolePath| self.view.compare_tiers(role, other).is_gt();
        let is_below = key.tier() < floor.tier && !floor.roles.iter().any(outranks);
        if is_below {
            floor.next = floor.next.max(key.tier());
        }
        is_below
    }
}
