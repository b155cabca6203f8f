//! Prices: the rate at which a task's resources are billed.

use super::{Key, Limits, Measure, Policy, Rules, ScopeKind};
use crate::Span;
use crate::quota::{Charge, Kind};

/// Weights and rates are in millionths of a billed hour per hour.
pub const BILLING_UNIT: u64 = 1_000_000;

/// The price of work in one partition and QOS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Price<'a> {
    /// Without any, a CPU bills 1.
    pub weights: Option<&'a Limits>,
    /// Only the dearest of the nodes' resources counts.
    pub is_max: bool,
    /// What a billed hour takes from budgets, in millionths.
    pub factor: u64,
}

impl Policy {
    /// The price in a partition and QOS, either of which may be empty.
    #[must_use]
    pub fn price(&self, partition: &str, qos: &str) -> Price<'_> {
        let tables = [
            (ScopeKind::Qos, qos),
            (ScopeKind::Partition, partition),
            (ScopeKind::Cluster, ""),
        ];
        Price::of(
            tables
                .into_iter()
                .filter(|_| !self.is_empty())
                .filter_map(|it| self.get(it.0, it.1)),
        )
    }
}

/// `amount * numerator / denominator`, saturating.
fn scaled(amount: u64, numerator: u64, denominator: u64) -> u64 {
    let product = u128::from(amount).saturating_mul(numerator.into());
    u64::try_from(product.checked_div(denominator.into()).unwrap_or(0)).unwrap_or(u64::MAX)
}

/// The billed milliseconds of a rate over a time. Work that never ends costs the most.
#[must_use]
pub fn cost(rate: u64, time: Option<Span>) -> u64 {
    match time {
        _ if rate == 0 => 0,
        Some(time) => scaled(rate, time.0, BILLING_UNIT),
        None => u64::MAX,
    }
}

impl<'a> Price<'a> {
    /// The price that these tables give, the most specific of which comes first.
    pub fn of(tables: impl IntoIterator<Item = &'a Rules>) -> Self {
        let (mut weights, mut is_max, mut factor) = (None, None, BILLING_UNIT);
        for rules in tables {
            weights = weights.or(rules.limits(Key::Billing));
            is_max = is_max.or(rules.flag(Key::BillingMax));
            factor = scaled(
                factor,
                rules.weight(Key::BillingFactor).unwrap_or(1000).into(),
                1000,
            );
        }
        Self {
            weights,
            is_max: is_max.unwrap_or(false),
            factor,
        }
    }

    /// The rate of these resources on so many nodes, without rounding.
    #[must_use]
    pub fn exact_rate(&self, total: &Charge, nodes: u64) -> u64 {
        let Some(weights) = self.weights else {
            return scaled(total.get(&Kind::Cpu), BILLING_UNIT, 1000);
        };
        let (mut dearest, mut sum) = (0_u64, 0_u64);
        for (measure, &weight) in weights {
            let rate = if let Measure::Resource(kind) = measure {
                let unit = match kind {
                    Kind::Cpu | Kind::Device(_) => 1000,
                    Kind::Memory | Kind::Disk => 1 << 30,
                    Kind::PinnedCpu | Kind::Counted(_) => 1,
                };
                scaled(total.get(kind), weight, unit)
            } else {
                nodes.saturating_mul(weight)
            };
            if self.is_max && !matches!(measure, Measure::Resource(Kind::Counted(_))) {
                dearest = dearest.max(rate);
            } else {
                sum = sum.saturating_add(rate);
            }
        }
        sum.saturating_add(dearest)
    }

    /// The rate of a whole job, rounded down as in Slurm. What Slurm cannot run is not rounded, or
    /// it would often be free: fractions of a CPU, and pods, which count no `nodes`.
    #[must_use]
    pub fn rate(&self, total: &Charge, nodes: u64) -> u64 {
        let rate = self.exact_rate(total, nodes);
        if nodes > 0 && total.get(&Kind::Cpu).is_multiple_of(1000) {
            rate.saturating_sub(rate % BILLING_UNIT)
        } else {
            rate
        }
    }

    /// What a rate takes from budgets.
    #[must_use]
    pub fn budget_rate(&self, rate: u64) -> u64 {
        scaled(rate, self.factor, BILLING_UNIT)
    }

    /// A request for any model of a device, as if it got the dearest.
    #[must_use]
    pub fn with_dearest_model(&self, mut request: Charge) -> Charge {
        let top_of = |kind: &Kind| {
            let Kind::Device(class) = kind else {
                return None;
            };
            Some(Kind::Device(
                crate::ClassPath::new(class.as_str().split_once('/')?.0).ok()?,
            ))
        };
        let models = self
            .weights
            .into_iter()
            .flatten()
            .filter_map(|(measure, weight)| {
                let Measure::Resource(model) = measure else {
                    return None;
                };
                let top = top_of(model)?;
                let is_chosen = request.iter().any(|it| top_of(it.0).as_ref() == Some(&top));
                let amount = Some(request.get(&top)).filter(|it| *it > 0 && !is_chosen)?;
                Some((weight, (model.clone(), amount)))
            });
        let dearest: Charge = models.max().map(|it| it.1).into_iter().collect();
        request.add(&dearest);
        request
    }
}
