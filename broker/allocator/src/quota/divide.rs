//! Weighted max-min fair division (water-filling) of one resource kind among sibling roles.
//!
//! Guarantees come first, up to demand, and the rest is shared by tier and weight. The arithmetic
//! is exact, and kinds are independent of each other.

use std::cmp::Ordering;

/// One role of the level, for one kind.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Member {
    /// Its demand, including current usage, capped at its limit.
    pub(crate) useful: u64,
    pub(crate) guarantee: u64,
    /// The part of the guarantee that is never lent.
    pub(crate) reserve: u64,
    /// With weight 0, it gets only what no other role wants.
    pub(crate) weight_milli: u32,
    /// Higher tiers get idle capacity first.
    pub(crate) tier: i32,
}

/// What a member gets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Part {
    pub(crate) target: u64,
    /// What its guarantee gives: no more than its demand, or its proportion in a shortage.
    pub(crate) owned: u64,
}

impl Member {
    fn guaranteed_demand(&self) -> u64 {
        self.guarantee.min(self.useful)
    }

    pub(crate) fn idle_reserve(&self) -> u64 {
        let reserve = self.reserve.min(self.guarantee);
        reserve.saturating_sub(self.useful)
    }
}

/// Divides `amount`; the parts come in the order of the members, which decides ties.
pub(crate) fn divide(amount: u64, members: &[Member]) -> Vec<Part> {
    let sum = |each: fn(&Member) -> u64| {
        let sum: u128 = members.iter().map(|member| u128::from(each(member))).sum();
        u64::try_from(sum).ok()
    };
    let guaranteed_demand =
        sum(Member::guaranteed_demand).filter(|guaranteed_demand| *guaranteed_demand <= amount);
    let Some(guaranteed_demand) = guaranteed_demand else {
        let buckets = members.iter().enumerate().map(|(index, member)| Bucket {
            index,
            capacity: member.guaranteed_demand(),
            weight: member.guarantee,
        });
        let mut parts = vec![Part::default(); members.len()];
        water_fill(amount, buckets.collect(), |index, more| {
            if let Some(part) = parts.get_mut(index) {
                part.target = more;
                part.owned = more;
            }
        });
        return parts;
    };
    let mut parts: Vec<Part> = members
        .iter()
        .map(|member| Part {
            target: member.guaranteed_demand(),
            owned: member.guaranteed_demand(),
        })
        .collect();
    let idle = amount.saturating_sub(guaranteed_demand);
    let mut idle = idle.saturating_sub(sum(Member::idle_reserve).unwrap_or(u64::MAX));
    let mut open: Vec<(i32, Bucket)> = members
        .iter()
        .enumerate()
        .filter(|(_, member)| member.useful > member.guarantee)
        .map(|(index, member)| {
            let bucket = Bucket {
                index,
                capacity: member.useful.saturating_sub(member.guarantee),
                weight: u64::from(member.weight_milli),
            };
            (member.tier, bucket)
        })
        .collect();
    // Roles with weight zero go last, whatever their tier, and share equally.
    open.sort_by_key(|(tier, bucket)| (bucket.weight == 0, std::cmp::Reverse(*tier), bucket.index));
    let same = |left: &(i32, Bucket), right: &(i32, Bucket)| {
        let weightless = (left.1.weight == 0, right.1.weight == 0);
        weightless == (true, true) || weightless == (false, false) && left.0 == right.0
    };
    for tier in open.chunk_by(same) {
        let buckets = tier.iter().map(|(_, bucket)| Bucket {
            weight: bucket.weight.max(1),
            ..*bucket
        });
        let distributed = water_fill(idle, buckets.collect(), |index, more| {
            if let Some(part) = parts.get_mut(index) {
                part.target = part.target.saturating_add(more);
            }
        });
        idle = idle.saturating_sub(distributed);
    }
    parts
}

/// The number of linear passes before the remaining buckets are sorted.
const STEPS: usize = 8;

/// One role's remaining demand in the water-filling.
#[derive(Clone, Copy, Debug)]
struct Bucket {
    /// The member's index, which breaks ties.
    index: usize,
    capacity: u64,
    /// Positive, unless the capacity is zero too.
    weight: u64,
}

/// Fills buckets in proportion to their weights until `amount` is used up or all are full:
/// `min(capacity, λ weight)`, rounded by largest remainder. Returns the amount distributed.
fn water_fill(amount: u64, mut buckets: Vec<Bucket>, mut give: impl FnMut(usize, u64)) -> u64 {
    let capacity: u128 = buckets
        .iter()
        .map(|bucket| u128::from(bucket.capacity))
        .sum();
    if let Ok(capacity) = u64::try_from(capacity)
        && capacity <= amount
    {
        buckets
            .iter()
            .for_each(|bucket| give(bucket.index, bucket.capacity));
        return capacity;
    }
    buckets.retain(|bucket| bucket.capacity > 0);
    scale_weights(&mut buckets);
    let mut weight: u64 = buckets.iter().map(|bucket| bucket.weight).sum();
    let mut rest = amount;
    // A bucket that fills at the current rate is certain to fill. A few such passes settle nearly
    // all, and the rest are sorted.
    let mut is_settled = false;
    for _ in 0..STEPS {
        let (before, rate) = (buckets.len(), (rest, weight));
        buckets.retain(|bucket| {
            let gets_full = product(bucket.capacity, rate.1) <= product(rate.0, bucket.weight);
            if gets_full {
                give(bucket.index, bucket.capacity);
                rest = rest.saturating_sub(bucket.capacity);
                weight = weight.saturating_sub(bucket.weight);
            }
            !gets_full
        });
        is_settled = buckets.len() == before;
        if is_settled {
            break;
        }
    }
    if !is_settled {
        buckets.sort_unstable_by(by_fill_time);
    }
    let mut open = buckets.as_slice();
    if !is_settled {
        while let Some((bucket, others)) = open.split_first()
            && product(bucket.capacity, weight) <= product(rest, bucket.weight)
        {
            give(bucket.index, bucket.capacity);
            rest = rest.saturating_sub(bucket.capacity);
            weight = weight.saturating_sub(bucket.weight);
            open = others;
        }
    }
    // None of these fills, so they share the rest by weight.
    let mut parts: Vec<(u64, usize, u64)> = Vec::with_capacity(open.len());
    let mut left = rest;
    for bucket in open {
        let share = product(rest, bucket.weight);
        let narrow = |number: Option<u128>| u64::try_from(number.unwrap_or(0)).unwrap_or(u64::MAX);
        let part = narrow(share.checked_div(u128::from(weight)));
        let remainder = narrow(share.checked_rem(u128::from(weight)));
        left = left.saturating_sub(part);
        parts.push((remainder, bucket.index, part));
    }
    // The largest remainders come first; their order among themselves does not matter.
    let first = usize::try_from(left).unwrap_or(usize::MAX);
    if first > 0 && first < parts.len() {
        parts.select_nth_unstable_by_key(first, |part| (std::cmp::Reverse(part.0), part.1));
    }
    for (_, index, part) in parts {
        let more = left.min(1);
        left = left.saturating_sub(more);
        give(index, part.saturating_add(more));
    }
    amount
}

/// Keeps the sum of the weights within 64 bits, so that every product fits.
fn scale_weights(buckets: &mut [Bucket]) {
    let sum: u128 = buckets.iter().map(|bucket| u128::from(bucket.weight)).sum();
    if u64::try_from(sum).is_ok() {
        return;
    }
    // Keep 63 bits, which leaves space for the weights that are rounded up to 1.
    let shift = 65_u32.saturating_sub(sum.leading_zeros());
    for bucket in buckets {
        bucket.weight = bucket.weight.checked_shr(shift).unwrap_or(0).max(1);
    }
}

fn product(left: u64, right: u64) -> u128 {
    u128::from(left).saturating_mul(u128::from(right))
}

/// Orders buckets by when they become full.
fn by_fill_time(left: &Bucket, right: &Bucket) -> Ordering {
    let (one, other) = (
        product(left.capacity, right.weight),
        product(right.capacity, left.weight),
    );
    one.cmp(&other).then(left.index.cmp(&right.index))
}
