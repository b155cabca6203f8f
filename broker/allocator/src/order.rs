//! The arithmetic of DRF: dominant shares, grid steps and the cap on outstanding offers.

use crate::share::{Share, Weight, max_within};
use crate::view::ShapeEntry;
use crate::view::kinds::{Amounts, amount};

/// Capacity by kind, and the steps in which shares advance.
#[derive(Clone, Debug)]
pub(crate) struct Scale {
    pub(crate) capacity: Amounts,
    pub(crate) grid: u64,
}

impl Scale {
    /// `max_r (held_r + more_r) / C_r ÷ weight`.
    pub(crate) fn share(&self, held: &[u64], more: &[(usize, u64)], weight: Weight) -> Share {
        let mut dominant = (0_u64, 1_u64);
        let kinds = held.len().max(self.capacity.len());
        let mut consider = |kind: usize, sum: u64| {
            let capacity = amount(&self.capacity, kind);
            if sum > 0 && is_more((sum, capacity), dominant) {
                dominant = (sum, capacity);
            }
        };
        for kind in 0..kinds {
            consider(kind, amount(held, kind));
        }
        for (kind, more) in more {
            consider(*kind, amount(held, *kind).saturating_add(*more));
        }
        Share::weighted(dominant.0, dominant.1, weight)
    }

    /// The number of tasks, at least one, until `share` passes the next grid step. `share` includes
    /// `held` and one task.
    pub(crate) fn tasks_in_step(
        &self,
        share: Share,
        held: &[u64],
        task: &[(usize, u64)],
        weight_milli: u32,
    ) -> u32 {
        let step = share.step(self.grid);
        let tasks = task
            .iter()
            .map(|(kind, want)| {
                let capacity = amount(&self.capacity, *kind);
                max_within(step, self.grid, capacity, weight_milli)
                    .saturating_sub(amount(held, *kind))
                    .checked_div(*want)
                    .unwrap_or(u64::MAX)
            })
            .min()
            .unwrap_or(u64::MAX);
        u32::try_from(tasks).unwrap_or(u32::MAX).max(1)
    }

    /// The offer cap of one kind: a quarter of the capacity, halved `halvings` times.
    pub(crate) fn cap(&self, kind: usize, halvings: u32) -> u64 {
        let quarter = amount(&self.capacity, kind) >> 2;
        quarter.checked_shr(halvings).unwrap_or(0)
    }

    /// How many more tasks fit under a framework's offer cap: a quarter of the cluster, halved
    /// after expiries, but at least one task.
    pub(crate) fn tasks_under_cap(
        &self,
        offered: &[u64],
        entry: &ShapeEntry,
        halvings: u32,
    ) -> u32 {
        let tasks = entry
            .charge
            .iter()
            .map(|(kind, want)| {
                self.cap(*kind, halvings)
                    .max(*want)
                    .saturating_sub(amount(offered, *kind))
                    .checked_div(*want)
                    .unwrap_or(u64::MAX)
            })
            .min()
            .unwrap_or(u64::MAX);
        u32::try_from(tasks).unwrap_or(u32::MAX)
    }
}

fn is_more(left: (u64, u64), right: (u64, u64)) -> bool {
    match (left.1, right.1) {
        (_, 0) => false,
        (0, _) => true,
        _ => {
            let product = |a: u64, b: u64| u128::from(a).saturating_mul(u128::from(b));
            product(left.0, right.1) > product(right.0, left.1)
        }
    }
}
