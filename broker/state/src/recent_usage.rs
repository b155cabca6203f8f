//! The recent usage of each role and user: an exponentially weighted mean of what it held.
//!
//! A meter stores its mean at the last launch, resize or end, and what has been held since. The
//! value at a later time follows from those, so neither timers nor other commands affect it. Means
//! are divided by the weight of the recorded time, so they compare with guarantees from the start.

mod users;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mete_model::quota::{Amounts, Charge, Kind};
use mete_model::{Span, Timestamp};

use crate::account::Account;
use crate::cow_map::CowMap;
use crate::record::Run;

/// The fractional bits of a mean.
const FRACTION_BITS: u32 = 48;

/// 1 and ln 2 as factors, which have 64 fractional bits.
const ONE: u128 = 1 << 64;
const LN_2: u128 = 0xb172_17f7_d1cf_79ab;

/// Amounts by kind with 48 fractional bits, so that a second of use shows in a mean over weeks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct MeanUsage(pub BTreeMap<Kind, u128>);

impl MeanUsage {
    /// The mean of holding `charge` all the time.
    #[must_use]
    pub fn of(charge: &Charge) -> Self {
        Self(
            charge
                .iter()
                .map(|(kind, it)| (kind.clone(), fixed(it)))
                .collect(),
        )
    }

    /// The nearest whole amounts.
    #[must_use]
    pub fn rounded(&self) -> Charge {
        let amounts = self.0.iter().map(|(kind, mean)| {
            let whole = mean
                .saturating_add(fixed(1) / 2)
                .wrapping_shr(FRACTION_BITS);
            (kind.clone(), u64::try_from(whole).unwrap_or(u64::MAX))
        });
        amounts.collect()
    }

    /// The weighted sum of CPUs, GiB, devices and licences, or without weights the dominant share
    /// of `capacity`. The result has 48 fractional bits.
    #[must_use]
    pub fn measure(&self, weights: &Amounts, capacity: impl Fn(&Kind) -> u64) -> u128 {
        let means = self.0.iter();
        if weights.is_empty() {
            let shares = means.map(|(kind, mean)| divide(*mean, capacity(kind).into()));
            return shares.max().unwrap_or(0);
        }
        let terms = means.map(|(kind, mean)| {
            let unit: u128 = match kind {
                Kind::Cpu | Kind::Device(_) => 1000,
                Kind::Memory | Kind::Disk => 1 << 30,
                Kind::PinnedCpu | Kind::Counted(_) => 1,
            };
            let milli = weights.get(kind).copied().unwrap_or(0);
            divide(*mean, unit).saturating_mul(milli.into()) / 1000
        });
        terms.fold(0, u128::saturating_add)
    }

    fn increase(&mut self, kind: &Kind, amount: u128) {
        let sum = self.0.entry(kind.clone()).or_default();
        *sum = sum.saturating_add(amount);
    }

    fn multiply(&mut self, factor: u128) {
        self.0.retain(|_, mean| {
            *mean = scale(*mean, factor);
            *mean > 0
        });
    }
}

pub(crate) fn fixed(amount: u64) -> u128 {
    u128::from(amount).wrapping_shl(FRACTION_BITS)
}

fn divide(value: u128, divisor: u128) -> u128 {
    value.checked_div(divisor).unwrap_or(0)
}

/// Multiplies by a factor of at most [`ONE`].
fn scale(value: u128, factor: u128) -> u128 {
    let (high, low) = (value.wrapping_shr(64), value & u128::from(u64::MAX));
    let low = low.saturating_mul(factor).wrapping_shr(64);
    high.saturating_mul(factor).saturating_add(low)
}

/// The factor `2^(-elapsed / half_life)`, from the Taylor series of `e^-x`.
fn decay(elapsed: Span, half_life: Span) -> u128 {
    let halvings = elapsed.0.checked_div(half_life.0).unwrap_or(u64::MAX);
    let rest = u128::from(elapsed.0.checked_rem(half_life.0).unwrap_or(0));
    let x = divide(rest.saturating_mul(LN_2), half_life.0.into());
    let (mut sum, mut term, mut order) = (ONE, x, 1_u128);
    while term > 0 {
        sum = if order.is_multiple_of(2) {
            sum.saturating_add(term)
        } else {
            sum.saturating_sub(term)
        };
        order = order.saturating_add(1);
        term = divide(scale(term, x), order);
    }
    sum.checked_shr(u32::try_from(halvings).unwrap_or(u32::MAX))
        .unwrap_or(0)
}

/// What all meters have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct UsageDecay {
    /// When recording began.
    pub since: Timestamp,
    /// Above zero.
    pub half_life: Span,
}

impl UsageDecay {
    /// The weight of the time recorded until `now`, as a factor.
    fn weight(self, now: Timestamp) -> u128 {
        ONE.saturating_sub(decay(now.since(self.since), self.half_life))
    }
}

/// The usage of a set of runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Meter {
    /// When `held` last changed.
    pub at: Timestamp,
    /// What the runs hold.
    pub held: Amounts,
    /// The mean until `at`, with the time before recording counted as idle.
    pub mean: MeanUsage,
}

impl Meter {
    pub(crate) fn advance(&mut self, now: Timestamp, half_life: Span) {
        if now <= self.at {
            return;
        }
        let factor = decay(now.since(self.at), half_life);
        self.mean.multiply(factor);
        for (kind, held) in &self.held {
            self.mean
                .increase(kind, scale(fixed(*held), ONE.saturating_sub(factor)));
        }
        self.at = now;
    }

    /// Adds or subtracts a charge from `at` on.
    pub(crate) fn change(
        &mut self,
        charge: &Charge,
        (at, decay): (Timestamp, UsageDecay),
        combine: fn(u64, u64) -> u64,
    ) {
        self.advance(at, decay.half_life);
        for (kind, amount) in charge.iter() {
            let held = self.held.entry(kind.clone()).or_default();
            *held = combine(*held, amount);
        }
        self.held.retain(|_, held| *held > 0);
    }

    /// The mean over the recorded time.
    pub(crate) fn read(&self, now: Timestamp, decay: UsageDecay) -> MeanUsage {
        let mut meter = self.clone();
        meter.advance(now, decay.half_life);
        let weight = scale(fixed(1), decay.weight(now));
        for mean in meter.mean.0.values_mut() {
            let rest = mean.checked_rem(weight).unwrap_or(0);
            let fraction = divide(rest.saturating_mul(fixed(1)), weight);
            *mean = divide(*mean, weight)
                .saturating_mul(fixed(1))
                .saturating_add(fraction);
        }
        meter.mean
    }
}

/// The meters of a role, or of an ancestor that has no record of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RoleUsage {
    /// Its path.
    pub path: String,
    /// Runs in exactly this role.
    pub own: Meter,
    /// Runs in its descendants.
    pub below: Meter,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct RecentUsage {
    /// `None` while nothing is recorded.
    pub(crate) decay: Option<UsageDecay>,
    pub(crate) roles: CowMap<String, Arc<RoleUsage>>,
    pub(crate) users: CowMap<Account, Arc<Meter>>,
    /// Set from [`crate::POLICY_LEVEL`] on.
    pub(crate) has_users: bool,
}

impl RecentUsage {
    /// Adds or subtracts the run's resources from `at` on.
    pub(crate) fn change(&mut self, run: &Run, at: Timestamp, combine: fn(u64, u64) -> u64) {
        let Some(decay) = self.decay else {
            return;
        };
        let charge = Charge::of(&run.resources);
        for path in run.role.with_ancestors() {
            self.roles.change(path.to_owned(), |usage| {
                let usage = Arc::make_mut(usage);
                path.clone_into(&mut usage.path);
                let meter = if path == run.role.as_str() {
                    &mut usage.own
                } else {
                    &mut usage.below
                };
                meter.change(&charge, (at, decay), combine);
            });
        }
        if let Some(meter) = self.meter_of(run) {
            meter.change(&charge, (at, decay), combine);
        }
    }

    /// Removes the run's usage during the last `span`.
    pub(crate) fn refund(&mut self, run: &Run, span: Span, now: Timestamp) {
        let Some(UsageDecay { since, half_life }) = self.decay else {
            return;
        };
        let weight = ONE.saturating_sub(decay(span.min(now.since(since)), half_life));
        let charge = Charge::of(&run.resources);
        let refund = |meter: &mut Meter| {
            meter.advance(now, half_life);
            for (kind, amount) in charge.iter() {
                if let Some(mean) = meter.mean.0.get_mut(kind) {
                    *mean = mean.saturating_sub(scale(fixed(amount), weight));
                }
            }
        };
        self.meter_of(run).into_iter().for_each(refund);
        for path in run.role.with_ancestors() {
            let Some(usage) = self.roles.get_mut(path).map(Arc::make_mut) else {
                continue;
            };
            let meter = if path == run.role.as_str() {
                &mut usage.own
            } else {
                &mut usage.below
            };
            refund(meter);
        }
    }

    /// Follows a jump of the clock, so that nothing accrues or decays during it.
    pub(crate) fn move_clock(&mut self, by: i64) {
        let roles = self.roles.values_mut().map(Arc::make_mut);
        let times = roles.flat_map(|it| [&mut it.own.at, &mut it.below.at]);
        let times = times.chain(self.users.values_mut().map(|it| &mut Arc::make_mut(it).at));
        for at in times.chain(self.decay.as_mut().map(|it| &mut it.since)) {
            at.0 = at.0.saturating_add_signed(by);
        }
    }

    /// Changes the half-life from `now` on, and keeps the present means.
    pub(crate) fn set_half_life(&mut self, half_life: Span, now: Timestamp) {
        let Some(old) = self.decay.filter(|it| it.half_life != half_life) else {
            return;
        };
        let new = UsageDecay { half_life, ..old };
        let roles = self.roles.values_mut().map(Arc::make_mut);
        let meters = roles.flat_map(|it| [&mut it.own, &mut it.below]);
        for meter in meters.chain(self.users.values_mut().map(Arc::make_mut)) {
            meter.mean = meter.read(now, old);
            meter.mean.multiply(new.weight(now));
            meter.at = now;
        }
        self.decay = Some(new);
    }

    /// Forgets all other paths.
    pub(crate) fn retain(&mut self, paths: &BTreeSet<&str>) {
        let stale = self.roles.keys().filter(|it| !paths.contains(it.as_str()));
        let stale: Vec<String> = stale.cloned().collect();
        for path in &stale {
            self.roles.remove(path.as_str());
        }
        let stale = self
            .users
            .keys()
            .filter(|it| !paths.contains(it.role.as_str()));
        for account in stale.cloned().collect::<Vec<_>>() {
            self.users.remove(&account);
        }
    }

    pub(crate) fn own(&self, path: &str, now: Timestamp) -> MeanUsage {
        let found = self.roles.get(path).zip(self.decay);
        found
            .map(|(usage, decay)| usage.own.read(now, decay))
            .unwrap_or_default()
    }

    pub(crate) fn subtree(&self, path: &str, now: Timestamp) -> MeanUsage {
        let mut sum = self.own(path, now);
        if let Some((usage, decay)) = self.roles.get(path).zip(self.decay) {
            for (kind, mean) in usage.below.read(now, decay).0 {
                sum.increase(&kind, mean);
            }
        }
        sum
    }
}
