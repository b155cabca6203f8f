//! Range checks for amounts, which keep sums from overflowing.

use mete_model::quantity::LARGEST;
use mete_model::{Bytes, MilliCpu, Span};

use super::faults::{At, Faults};

/// Checks an amount of any kind: 0 to [`LARGEST`].
pub fn read_amount(amount: u64, at: At<'_>, faults: &mut Faults) -> Option<u64> {
    if amount > LARGEST {
        faults.add(at, format_args!("{amount} is not between 0 and {LARGEST}"));
        return None;
    }
    Some(amount)
}

/// Checks that `count` is in `min..=max`.
pub fn read_count(count: u32, min: u32, max: u32, at: At<'_>, faults: &mut Faults) -> Option<u32> {
    if count < min || count > max {
        faults.add(at, format_args!("{count} is not between {min} and {max}"));
        return None;
    }
    Some(count)
}

/// Reads milliseconds where 0 means "not given".
pub fn read_span(milliseconds: u64, at: At<'_>, faults: &mut Faults) -> Option<Option<Span>> {
    let milliseconds = read_amount(milliseconds, at, faults)?;
    Some((milliseconds > 0).then_some(Span(milliseconds)))
}

pub(super) fn read_cpu(milli: u64, at: At<'_>, faults: &mut Faults) -> Option<MilliCpu> {
    read_amount(milli, at, faults).map(MilliCpu)
}

pub(super) fn read_bytes(bytes: u64, at: At<'_>, faults: &mut Faults) -> Option<Bytes> {
    read_amount(bytes, at, faults).map(Bytes)
}

pub(super) fn write_span(span: Option<Span>) -> u64 {
    span.map_or(0, |span| span.0)
}
