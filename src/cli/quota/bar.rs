//! Draws a role's used, borrowed, lent and free resources as a text bar.

use mete_proto::admin::v1::RoleNumbers;

/// The legend, used as a column header.
pub const MARKS: &str = "# own + borrowed o lent . free";

/// Marks of a bar.
const USED: char = '#';
const BORROWED: char = '+';
const LENT: char = 'o';
const FREE: char = '.';
/// Where the limit is; a bar without one has an open end.
const LIMIT_MARK: char = ']';

/// Draws the bar, scaled to the role's limit or else to the cluster's `capacity`.
#[must_use]
pub fn bar(numbers: &RoleNumbers, capacity: u64, width: usize) -> String {
    let scale = numbers.limit.unwrap_or(capacity);
    let scale = scale.max(numbers.used).max(numbers.guarantee).max(1);
    let cells = u128::try_from(width).unwrap_or(0);
    let position = |amount: u64| {
        let position = u128::from(amount).saturating_mul(cells) / u128::from(scale);
        usize::try_from(position).unwrap_or(width)
    };
    let own = numbers.used.min(numbers.guarantee);
    let idle = numbers.guarantee.saturating_sub(numbers.used);
    let parts = [
        (USED, own),
        (BORROWED, numbers.borrowed),
        (LENT, numbers.lent.min(idle)),
        (FREE, idle.saturating_sub(numbers.lent)),
    ];
    let mut text = String::new();
    let mut sum: u64 = 0;
    for (mark, amount) in parts {
        let begin = position(sum).max(text.len());
        sum = sum.saturating_add(amount);
        // A non-zero amount gets at least one cell, if one is left.
        let end = position(sum).max(begin.saturating_add(usize::from(amount > 0)));
        while text.len() < end.min(width) {
            text.push(mark);
        }
    }
    let end = if numbers.limit.is_some() {
        LIMIT_MARK
    } else {
        ' '
    };
    format!("{text:<width$}{end}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbers(guarantee: u64, used: u64, lent: u64, limit: Option<u64>) -> RoleNumbers {
        RoleNumbers {
            guarantee,
            used,
            borrowed: used.saturating_sub(guarantee),
            lent,
            limit,
            ..RoleNumbers::default()
        }
    }

    #[test]
    fn only_limit_closes_bar() {
        let drawn = |numbers: RoleNumbers| bar(&numbers, 20, 10);
        assert_eq!(drawn(numbers(10, 6, 2, Some(10))), "######oo..]");
        assert_eq!(drawn(numbers(4, 8, 0, None)), "##++       ");
        assert_eq!(drawn(numbers(0, 0, 0, None)), "           ");
        assert_eq!(drawn(numbers(0, 10, 0, Some(10))), "++++++++++]");
        // Usage exceeds a lowered limit.
        assert_eq!(drawn(numbers(0, 20, 0, Some(10))), "++++++++++]");
    }

    #[test]
    fn small_amounts_get_one_cell() {
        let drawn = bar(&numbers(1000, 1, 1, Some(1000)), 1000, 10);
        assert!(drawn.starts_with("#o."), "{drawn}");
    }
}
