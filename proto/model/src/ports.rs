//! Network ports of a node. A port stands for its number in TCP and UDP, on all addresses.
//!
//! Programs build `Shape` and `Resources` with struct literals, so those cannot gain fields.
//! Both keep their ports in a private part of `counted`, which its arithmetic and quota ignore.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::text::BadText;

/// What a node offers by default: the ports above Linux's ephemeral range.
pub const DEFAULT_RANGE: RangeInclusive<u16> = 61_000..=65_535;

/// The name of "any ports" in requests and shortages.
pub const ANY_KIND: &str = "ports";

/// The prefix of a fixed port's name in requests and shortages: `port/8080`.
pub const FIXED_KIND: &str = "port/";

/// A set of ports, written `8080,61000-61009`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct PortSet {
    /// Inclusive and ascending, with gaps between them.
    ranges: Vec<(u16, u16)>,
}

impl PortSet {
    fn merged(mut ranges: Vec<(u16, u16)>) -> Self {
        ranges.retain(|(first, last)| first <= last);
        ranges.sort_unstable();
        ranges.dedup_by(|next, previous| {
            let touches = next.0 <= previous.1.saturating_add(1);
            if touches {
                previous.1 = previous.1.max(next.1);
            }
            touches
        });
        Self { ranges }
    }

    /// The ports, ascending.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = u16> + '_ {
        self.ranges.iter().flat_map(|&(first, last)| first..=last)
    }

    /// The lowest port.
    #[must_use]
    pub fn first(&self) -> Option<u16> {
        self.iter().next()
    }

    /// The number of ports.
    #[must_use]
    pub fn len(&self) -> u32 {
        let len = |&(first, last): &(u16, u16)| u32::from(last.abs_diff(first)).saturating_add(1);
        self.ranges.iter().map(len).sum()
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// The ports in either set.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        Self::merged([self.ranges.as_slice(), &other.ranges].concat())
    }

    /// The ports in both sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        self.difference(&self.difference(other))
    }

    /// The ports in this set and not in the other.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Self {
        let mut ranges = Vec::new();
        'ranges: for &(mut first, last) in &self.ranges {
            let below = other.ranges.partition_point(|hole| hole.1 < first);
            for hole in other
                .ranges
                .iter()
                .skip(below)
                .take_while(|hole| hole.0 <= last)
            {
                if hole.0 > first {
                    ranges.push((first, hole.0.saturating_sub(1)));
                }
                if hole.1 >= last {
                    continue 'ranges;
                }
                first = hole.1.saturating_add(1);
            }
            ranges.push((first, last));
        }
        Self { ranges }
    }
}

impl From<RangeInclusive<u16>> for PortSet {
    fn from(range: RangeInclusive<u16>) -> Self {
        Self::merged(vec![range.into_inner()])
    }
}

impl FromIterator<u16> for PortSet {
    fn from_iter<I: IntoIterator<Item = u16>>(ports: I) -> Self {
        Self::merged(ports.into_iter().map(|port| (port, port)).collect())
    }
}

impl fmt::Display for PortSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (first, last)) in self.ranges.iter().enumerate() {
            write!(f, "{}{first}", if at == 0 { "" } else { "," })?;
            if first < last {
                write!(f, "-{last}")?;
            }
        }
        Ok(())
    }
}

impl FromStr for PortSet {
    type Err = BadText;

    fn from_str(text: &str) -> Result<Self, BadText> {
        let range = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            match (first.trim().parse(), last.trim().parse()) {
                (Ok(first), Ok(last)) if 0 < first && first <= last => Ok((first, last)),
                _ => Err(BadText::new(
                    "port range",
                    part,
                    "ports from 1 to 65535, such as 8080,9000-9009",
                )),
            }
        };
        let ranges = text.split_terminator(',').map(range);
        ranges.collect::<Result<_, _>>().map(Self::merged)
    }
}

impl From<PortSet> for String {
    fn from(ports: PortSet) -> Self {
        ports.to_string()
    }
}

impl TryFrom<String> for PortSet {
    type Error = BadText;

    fn try_from(text: String) -> Result<Self, BadText> {
        text.parse()
    }
}

/// The ports that one task needs.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PortWant {
    /// How many ports the master picks, in addition to the fixed ones.
    pub count: u16,
    /// Exactly these ports.
    pub fixed: PortSet,
}

pub(crate) static NO_PORTS: PortWant = PortWant {
    count: 0,
    fixed: PortSet { ranges: Vec::new() },
};

impl PortWant {
    /// Whether no port is needed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0 && self.fixed.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_set;

    use super::*;

    proptest::proptest! {
        #[test]
        fn ranges_behave_like_a_set(a in btree_set(65_520_u16.., 0..12), b in btree_set(65_520_u16.., 0..12)) {
            let [x, y] = [a.clone(), b.clone()].map(PortSet::from_iter);
            assert!(x.iter().eq(a.iter().copied()));
            assert_eq!(x.len() as usize, a.len());
            assert_eq!(x.union(&y), a.union(&b).copied().collect());
            assert_eq!(x.difference(&y), a.difference(&b).copied().collect());
            assert_eq!(x.intersection(&y), a.intersection(&b).copied().collect());
            assert_eq!(x.to_string().parse().ok(), Some(x));
        }
    }
}
