//! The elements of an array that are held although their job is not.

use std::fmt;
use std::ops::Range;

/// Ascending, inclusive ranges of indices. A range may span indices that the array lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Holds(Vec<(u32, u32)>);

impl Holds {
    /// The holds of those `indices` whose position `is_held`.
    pub(crate) fn of(indices: &[u32], is_held: impl Fn(usize) -> bool) -> Self {
        let (mut ranges, mut is_open) = (Vec::<(u32, u32)>::new(), false);
        for (at, index) in indices.iter().enumerate() {
            let continues = std::mem::replace(&mut is_open, is_held(at));
            match ranges.last_mut() {
                _ if !is_open => {}
                Some(last) if continues => last.1 = *index,
                _ => ranges.push((*index, *index)),
            }
        }
        Self(ranges)
    }

    /// Reads what `Display` writes.
    pub(crate) fn read(text: &str) -> Option<Self> {
        let ranges = text.split_terminator(',').map(|range| {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            Some((first.parse().ok()?, last.parse().ok()?))
        });
        ranges.collect::<Option<_>>().map(Self)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn range_count(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn contains(&self, index: u32) -> bool {
        let at = self.0.partition_point(|it| it.1 < index);
        self.0.get(at).is_some_and(|it| it.0 <= index)
    }

    /// The held positions among these indices.
    pub(crate) fn positions(&self, indices: &[u32]) -> Vec<Range<usize>> {
        let range = |(first, last): &(u32, u32)| {
            indices.partition_point(|it| it < first)..indices.partition_point(|it| it <= last)
        };
        self.0.iter().map(range).collect()
    }
}

impl fmt::Display for Holds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (first, last)) in self.0.iter().enumerate() {
            write!(f, "{}{first}", if at == 0 { "" } else { "," })?;
            if last > first {
                write!(f, "-{last}")?;
            }
        }
        Ok(())
    }
}
