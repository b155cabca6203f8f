//! Weighted max-min fair division (water-filling) of one resource kind among sibling roles.
//!
//! Guarantees come first, up to demand, and the rest is shared by tier and weight. The arithmetic
//! is exact, and kinds are independent of each other.

use std::cmp::Ordering;

/// One role of the level, for one kind.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Member {
    /// What it could use: demand, what it uses now included, within its limit.
    pub(crate) useful: u64,
    /// What it owns.
    pub(crate) guarantee: u64,
    /// The part of that which is never lent.
    pub(crate) reserve: u64,
    /// 0 takes only what nobody else wants.
    pub(crate) weight_milli: u32,
    /// Higher ones fill first from what is idle.
    pub(crate) tier: i32,
}

/// What a member gets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Part {
    /// The target.
    pub(crate) target: u64,
    /// The guarantee as far as it is asked for, less in a shortage: the effective guarantee.
    pub(crate) owned: u64,
}

impl Member {
    fn asked(&self) -> u64 {
        self.guarantee.min(self.useful)
    }

    /// The part of the reserve that lies idle.
    pub(crate) fn kept(&self) -> u64 {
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
    let asked = sum(Member::asked).filter(|asked| *asked <= amount);
    let Some(asked) = asked else {
        let cups = members.iter().enumerate().map(|(at, member)| Cup {
            at,
            room: member.asked(),
            weight: member.guarantee,
        });
        let mut parts = vec![Part::default(); members.len()];
        pour(amount, cups.collect(), |at, more| {
            if let Some(part) = parts.get_mut(at) {
                part.target = more;
                part.owned = more;
            }
        });
        return parts;
    };
    let mut parts: Vec<Part> = members
        .iter()
        .map(|member| Part {
            target: member.asked(),
            owned: member.asked(),
        })
        .collect();
    let idle = amount.saturating_sub(asked);
    let mut idle = idle.saturating_sub(sum(Member::kept).unwrap_or(u64::MAX));
    let mut open: Vec<(i32, Cup)> = members
        .iter()
        .enumerate()
        .filter(|(_, member)| member.useful > member.guarantee)
        .map(|(at, member)| {
            let cup = Cup {
                at,
                room: member.useful.saturating_sub(member.guarantee),
                weight: u64::from(member.weight_milli),
            };
            (member.tier, cup)
        })
        .collect();
    // Those without weight are the last of all, whatever their tier; among them all weigh the same.
    open.sort_by_key(|(tier, cup)| (cup.weight == 0, std::cmp::Reverse(*tier), cup.at));
    let same = |left: &(i32, Cup), right: &(i32, Cup)| {
        let weightless = (left.1.weight == 0, right.1.weight == 0);
        weightless == (true, true) || weightless == (false, false) && left.0 == right.0
    };
    for tier in open.chunk_by(same) {
        let cups = tier.iter().map(|(_, cup)| Cup {
            weight: cup.weight.max(1),
            ..*cup
        });
        let poured = pour(idle, cups.collect(), |at, more| {
            if let Some(part) = parts.get_mut(at) {
                part.target = part.target.saturating_add(more);
            }
        });
        idle = idle.saturating_sub(poured);
    }
    parts
}

/// Steps of a division before it sorts.
const STEPS: usize = 8;

/// One role's remaining demand in the water-filling.
#[derive(Clone, Copy, Debug)]
struct Cup {
    /// Decides ties.
    at: usize,
    room: u64,
    /// Above zero, unless there is no room either.
    weight: u64,
}

/// Fills cups at a pace by weight until `amount` is used up or all are full: `min(room, λ weight)`,
/// rounded by the largest remainder. Says how much went.
fn pour(amount: u64, mut cups: Vec<Cup>, mut give: impl FnMut(usize, u64)) -> u64 {
    let room: u128 = cups.iter().map(|cup| u128::from(cup.room)).sum();
    if let Ok(room) = u64::try_from(room)
        && room <= amount
    {
        cups.iter().for_each(|cup| give(cup.at, cup.room));
        return room;
    }
    cups.retain(|cup| cup.room > 0);
    level(&mut cups);
    let mut weight: u64 = cups.iter().map(|cup| cup.weight).sum();
    let mut rest = amount;
    // A cup that fills at the current rate is certain to fill. A few such steps settle nearly all,
    // and the rest are sorted.
    let mut is_settled = false;
    for _ in 0..STEPS {
        let (before, pace) = (cups.len(), (rest, weight));
        cups.retain(|cup| {
            let gets_full = product(cup.room, pace.1) <= product(pace.0, cup.weight);
            if gets_full {
                give(cup.at, cup.room);
                rest = rest.saturating_sub(cup.room);
                weight = weight.saturating_sub(cup.weight);
            }
            !gets_full
        });
        is_settled = cups.len() == before;
        if is_settled {
            break;
        }
    }
    if !is_settled {
        cups.sort_unstable_by(by_time);
    }
    let mut open = cups.as_slice();
    if !is_settled {
        while let Some((cup, others)) = open.split_first()
            && product(cup.room, weight) <= product(rest, cup.weight)
        {
            give(cup.at, cup.room);
            rest = rest.saturating_sub(cup.room);
            weight = weight.saturating_sub(cup.weight);
            open = others;
        }
    }
    // None of these gets full: each gets its part of the rest.
    let mut parts: Vec<(u64, usize, u64)> = Vec::with_capacity(open.len());
    let mut left = rest;
    for cup in open {
        let share = product(rest, cup.weight);
        let below = |number: Option<u128>| u64::try_from(number.unwrap_or(0)).unwrap_or(u64::MAX);
        let part = below(share.checked_div(u128::from(weight)));
        let remainder = below(share.checked_rem(u128::from(weight)));
        left = left.saturating_sub(part);
        parts.push((remainder, cup.at, part));
    }
    // The largest remainders come first; their order among themselves does not matter.
    let first = usize::try_from(left).unwrap_or(usize::MAX);
    if first > 0 && first < parts.len() {
        parts.select_nth_unstable_by_key(first, |part| (std::cmp::Reverse(part.0), part.1));
    }
    for (_, at, part) in parts {
        let more = left.min(1);
        left = left.saturating_sub(more);
        give(at, part.saturating_add(more));
    }
    amount
}

/// Keeps the sum of the weights within 64 bits, so that every product fits.
fn level(cups: &mut [Cup]) {
    let sum: u128 = cups.iter().map(|cup| u128::from(cup.weight)).sum();
    if u64::try_from(sum).is_ok() {
        return;
    }
    // 63 bits remain, and room for the ones that are made of zeros.
    let above = 65_u32.saturating_sub(sum.leading_zeros());
    for cup in cups {
        cup.weight = cup.weight.checked_shr(above).unwrap_or(0).max(1);
    }
}

fn product(left: u64, right: u64) -> u128 {
    u128::from(left).saturating_mul(u128::from(right))
}

/// Who is full first.
fn by_time(left: &Cup, right: &Cup) -> Ordering {
    let (one, other) = (
        product(left.room, right.weight),
        product(right.room, left.weight),
    );
    one.cmp(&other).then(left.at.cmp(&right.at))
}
