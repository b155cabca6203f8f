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
    /// A partition of the site policy, or empty. Fair share does not tell them apart.
    pub partition: Arc<str>,
    /// The same for the QOS.
    pub qos: Arc<str>,
}

impl Account {
    /// An account without a partition or QOS.
    #[must_use]
    pub fn new(user: Arc<str>, role: RolePath) -> Self {
        Self {
            user,
            role,
            partition: Arc::default(),
            qos: Arc::default(),
        }
    }
}

/// Milli-CPU, bytes of memory, milli-GPU and a bill's two rates, or their products with milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Amounts(pub [i128; 5]);

impl Amounts {
    pub(crate) fn of(resources: &Resources, bill: &crate::bill::Bill) -> Self {
        let gpus = (resources.devices.iter())
            .filter(|share| share.class.is_gpu())
            .map(|share| i128::from(share.milli));
        Self([
            resources.cpu.0.into(),
            resources.memory.0.into(),
            gpus.sum(),
            bill.rate.into(),
            bill.budget_rate.into(),
        ])
    }

    pub(crate) fn for_budgets(self) -> i128 {
        self.0[4]
    }

    /// Adds `other * factor`. Wrapping keeps a sum exact even if its terms overflow.
    pub fn add_scaled(&mut self, other: Self, factor: i128) {
        for (sum, amount) in self.0.iter_mut().zip(other.0) {
            *sum = sum.wrapping_add(amount.wrapping_mul(factor));
        }
    }
}
