//! Computes how much each role has borrowed and lent, for display.
//!
//! The figures derive from the usage of sibling roles. Nothing records who lent to whom.

/// One role's guarantee and usage of one resource kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Held {
    /// Owned.
    pub guarantee: u64,
    /// The part of it that is never lent.
    pub reserve: u64,
    /// Granted.
    pub used: u64,
}

impl Held {
    /// Usage beyond the guarantee.
    #[must_use]
    pub fn borrowed(self) -> u64 {
        self.used.saturating_sub(self.guarantee)
    }

    /// The unused part of the guarantee that may be lent.
    fn idle(self) -> u64 {
        self.guarantee.saturating_sub(self.used.max(self.reserve))
    }
}

/// How much of its idle guarantee each sibling has lent to the others, in the same order.
///
/// `amount` is their combined capacity. Usage beyond guarantees comes from unowned capacity first.
/// The rest is lent in proportion to each sibling's idle guarantee, rounded by largest remainder
/// with ties going to the earlier one.
#[must_use]
pub fn lent(amount: u64, siblings: &[Held]) -> Vec<u64> {
    let sum = |part: fn(Held) -> u64| -> u64 {
        siblings
            .iter()
            .map(|held| part(*held))
            .fold(0, u64::saturating_add)
    };
    let idle = sum(Held::idle);
    let unowned = amount.saturating_sub(sum(|held| held.guarantee));
    let lent = sum(Held::borrowed).saturating_sub(unowned).min(idle);
    let parts = siblings.iter().map(|held| {
        let product = u128::from(held.idle()).saturating_mul(u128::from(lent));
        let whole = product.checked_div(u128::from(idle)).unwrap_or(0);
        let rest = product.checked_rem(u128::from(idle)).unwrap_or(0);
        (u64::try_from(whole).unwrap_or(u64::MAX), rest)
    });
    let parts: Vec<(u64, u128)> = parts.collect();
    let assigned = parts
        .iter()
        .fold(0_u64, |sum, part| sum.saturating_add(part.0));
    let mut order: Vec<usize> = (0..parts.len()).collect();
    order.sort_by_key(|at| std::cmp::Reverse(parts.get(*at).map_or(0, |part| part.1)));
    let mut shares: Vec<u64> = parts.iter().map(|part| part.0).collect();
    let left = usize::try_from(lent.saturating_sub(assigned)).unwrap_or(0);
    for at in order.into_iter().take(left) {
        if let Some(part) = shares.get_mut(at) {
            *part = part.saturating_add(1);
        }
    }
    shares
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(guarantee: u64, reserve: u64, used: u64) -> Held {
        Held {
            guarantee,
            reserve,
            used,
        }
    }

    #[test]
    fn idle_guarantee_is_lent() {
        // 200 in all, 100 owned each: A runs 150, so B has lent 50.
        assert_eq!(lent(200, &[held(100, 0, 150), held(100, 0, 0)]), [0, 50]);
        assert_eq!(held(100, 0, 150).borrowed(), 50);
        // B uses its whole guarantee, so it lends nothing.
        assert_eq!(lent(200, &[held(100, 0, 100), held(100, 0, 100)]), [0, 0]);
    }

    #[test]
    fn unowned_and_reserved_capacity_is_not_lent() {
        // Of 100, 60 are guaranteed, so A borrows its 30 from unowned capacity.
        assert_eq!(lent(100, &[held(30, 0, 60), held(30, 0, 0)]), [0, 0]);
        assert_eq!(lent(60, &[held(30, 0, 40), held(30, 25, 0)]), [0, 5]);
    }

    #[test]
    fn lending_is_proportional_and_exact() {
        let siblings = [held(0, 0, 10), held(9, 0, 0), held(9, 0, 0), held(2, 0, 0)];
        assert_eq!(lent(20, &siblings), [0, 5, 4, 1]);
    }
}
