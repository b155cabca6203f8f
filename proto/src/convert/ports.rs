//! Converts requests for ports, which are entries of `Shape.counted`.

use std::collections::BTreeSet;

use mete_model::PortSet;
use mete_model::ports::{ANY_KIND, FIXED_KIND};

use super::faults::{At, Faults};
use crate::types::v1::Amount;

const MAX_COUNT: u16 = 1024;
const MAX_FIXED: usize = 64;

/// Removes the requests for ports from `amounts`. Returns their count and the fixed ports.
pub(super) fn take_ports(
    amounts: &mut Vec<Amount>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<(u16, PortSet)> {
    let (mut count, mut fixed, mut is_valid) = (0, BTreeSet::new(), true);
    for entry in amounts.extract_if(.., |it| {
        it.kind == ANY_KIND || it.kind.starts_with(FIXED_KIND)
    }) {
        let amount = entry.amount.and_then(|it| u16::try_from(it).ok());
        match (
            entry.kind.strip_prefix(FIXED_KIND).map(str::parse::<u16>),
            amount,
        ) {
            (None, Some(amount @ 1..=MAX_COUNT)) if count == 0 => count = amount,
            (Some(Ok(port @ 1..)), Some(1)) if fixed.insert(port) => {}
            _ => is_valid = false,
        }
    }
    if !is_valid || fixed.len() > MAX_FIXED {
        faults.add(
            at,
            format_args!(
                "a task can request 1 to {MAX_COUNT} ports and at most {MAX_FIXED} fixed ones \
                 (port/1 to port/65535, with amount 1), each kind once"
            ),
        );
        return None;
    }
    Some((count, fixed.into_iter().collect()))
}

/// The entries of `Shape.counted` that request the `fixed` ports and `count` more.
#[must_use]
pub fn write_ports(count: u16, fixed: &PortSet) -> Vec<Amount> {
    let any = (count > 0).then(|| (ANY_KIND.to_owned(), count.into()));
    let fixed = fixed.iter().map(|port| (format!("{FIXED_KIND}{port}"), 1));
    fixed
        .chain(any)
        .map(|(kind, amount)| Amount {
            kind,
            amount: Some(amount),
        })
        .collect()
}
