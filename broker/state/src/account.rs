//! Whom a run is charged to, and the amounts that usage reports count.

use std::sync::Arc;

use mete_model::{Resources, RolePath};

/// The user and role that are charged.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Account {
    /// Empty for tasks without a user.
    pub user: Arc<str>,
    /// The role, which may have been removed since.
    pub role: RolePath,
}

/// Milli-CPU, bytes of memory and milli-GPU, or their products with milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Amounts(pub [i128; 3]);

impl Amounts {
    pub(crate) fn of(resources: &Resources) -> Self {
        let gpus = (resources.devices.iter())
            .filter(|share| share.class.as_str().split('/').next() == Some("gpu"))
            .map(|share| i128::from(share.milli));
        Self([
            resources.cpu.0.into(),
            resources.memory.0.into(),
            gpus.sum(),
        ])
    }

    /// Adds `other * factor`. Wrapping keeps a sum exact even if its terms overflow.
    pub fn add_scaled(&mut self, other: Self, factor: i128) {
        for (sum, amount) in self.0.iter_mut().zip(other.0) {
            *sum = sum.wrapping_add(amount.wrapping_mul(factor));
        }
    }
}
