//! What a run is billed, and the sums from which a budget's balance follows at any time.

use mete_model::policy::BILLING_UNIT;
use mete_model::{Span, Timestamp};

/// What budgets set aside for a pod or service, which has no end.
pub(crate) const OPEN_ENDED: Span = Span::minutes(60);

/// The rates of a run, in [`BILLING_UNIT`]s. They are fixed at its launch, so a change of prices
/// leaves it alone. The default is for runs below [`crate::SITE_LEVEL`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Bill {
    /// What reports show.
    pub rate: u64,
    /// What budgets count.
    pub budget_rate: u64,
    /// The time that budgets keep for it.
    pub set_aside: SetAside,
    /// The first part of its time, which cannot be refunded: it already was, or had another rate.
    pub settled: Span,
    /// Whether the policy defined its partition. Other names are free text, and would let a user
    /// fill the usage records.
    pub has_partition: bool,
    /// The same for its QOS.
    pub has_qos: bool,
}

/// The time that a run may still spend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SetAside {
    /// Until its time limit.
    Until(Timestamp),
    /// A time that does not run down, because the run has no limit or is suspended.
    For(Span),
}

impl Default for SetAside {
    fn default() -> Self {
        Self::For(Span::ZERO)
    }
}

impl SetAside {
    pub(crate) fn left(self, now: Timestamp) -> Span {
        match self {
            Self::Until(end) => end.since(now),
            Self::For(time) => time,
        }
    }
}

/// A billed time that is `net * T - weighted` at the time `T`, as in the usage records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Integral {
    /// The sum of the changes of its rate.
    pub net: i128,
    /// The sum of each multiplied by its timestamp.
    pub weighted: i128,
}

impl Integral {
    pub(crate) fn change_rate(&mut self, by: i128, at: Timestamp) {
        self.net = self.net.wrapping_add(by);
        self.weighted = self.weighted.wrapping_add(by.wrapping_mul(at.0.into()));
    }

    /// Adds a rate multiplied by milliseconds.
    pub(crate) fn add(&mut self, amount: i128) {
        self.weighted = self.weighted.wrapping_sub(amount);
    }

    /// Adds what a bill sets aside, or removes it if `sign` is -1.
    pub(crate) fn set_aside(&mut self, bill: &Bill, sign: i128) {
        let rate = sign.wrapping_mul(bill.budget_rate.into());
        match bill.set_aside {
            SetAside::Until(end) => self.change_rate(rate.wrapping_neg(), end),
            SetAside::For(time) => self.add(rate.wrapping_mul(time.0.into())),
        }
    }

    /// In billed milliseconds.
    pub(crate) fn at(&self, now: Timestamp) -> u64 {
        let sum = self
            .net
            .wrapping_mul(now.0.into())
            .wrapping_sub(self.weighted)
            .max(0);
        u64::try_from(sum.checked_div(BILLING_UNIT.into()).unwrap_or(0)).unwrap_or(u64::MAX)
    }
}

/// What a budget has spent. It is stored, because the usage records may expire before it renews.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct BudgetMeter {
    /// The start of its period.
    pub since: Timestamp,
    /// The start of the next.
    pub renews: Option<Timestamp>,
    /// The usage in the period.
    pub spent: Integral,
}
