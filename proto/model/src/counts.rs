//! Sparse amounts by name, for rarely used resources such as floating licences, huge pages and
//! per-NUMA-node memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ports::{NO_PORTS, PortWant};
use crate::text::{BadText, is_word};

/// The name of a counted resource, such as `matlab`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(transparent)]
pub struct CountedName(Arc<str>);

impl CountedName {
    /// Validates the name.
    ///
    /// # Errors
    /// [`BadText`] unless it is one word of 1 to 63 characters.
    pub fn new(text: &str) -> Result<Self, BadText> {
        if is_word(text, 63) {
            Ok(Self(Arc::from(text)))
        } else {
            let rule = "1 to 63 of letters, digits, '-', '_' and '.'";
            Err(BadText::new("counted kind", text, rule))
        }
    }

    /// The text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Debug for CountedName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Debug::fmt(&self.0, f)
    }
}

impl<'de> Deserialize<'de> for CountedName {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Self::new(&text).map_err(serde::de::Error::custom)
    }
}

/// An immutable, shared map of amounts. The empty value allocates nothing and does not affect hashes,
/// so records without amounts keep their digests.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
#[serde(bound(serialize = "K: Serialize", deserialize = "K: Ord + Deserialize<'de>"))]
pub struct Amounts<K>(
    Option<Arc<BTreeMap<K, u64>>>,
    /// The [ports](crate::ports) of the enclosing shape or resources.
    #[serde(skip)]
    Option<Arc<PortWant>>,
);

/// Amounts of cluster-wide counted resources, such as floating licences.
pub type Counts = Amounts<CountedName>;

impl<K> Default for Amounts<K> {
    fn default() -> Self {
        Self::NONE
    }
}

impl<K: Clone + Ord> FromIterator<(K, u64)> for Amounts<K> {
    /// Drops zeros. For a repeated name, the last amount wins.
    fn from_iter<I: IntoIterator<Item = (K, u64)>>(counts: I) -> Self {
        let counts = counts.into_iter().filter(|(_, amount)| *amount > 0);
        Self::of(counts.collect())
    }
}

impl<K> Amounts<K> {
    /// The empty map.
    pub const NONE: Self = Self(None, None);

    fn of(amounts: BTreeMap<K, u64>) -> Self {
        Self((!amounts.is_empty()).then(|| Arc::new(amounts)), None)
    }

    /// Removes all amounts.
    pub fn clear(&mut self) {
        self.0 = None;
    }

    /// Whether all amounts are zero.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }
}

impl<K: Clone + Ord> Amounts<K> {
    /// Names with an amount above zero, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&K, u64)> {
        let counts = self.0.iter().flat_map(|counts| counts.iter());
        counts.map(|(name, amount)| (name, *amount))
    }

    /// The amount of one name.
    #[must_use]
    pub fn get(&self, name: &K) -> u64 {
        let counts = self.0.as_ref();
        let amount = counts.and_then(|counts| counts.get(name));
        amount.copied().unwrap_or(0)
    }

    /// The first name of which `wanted` has more, with the wanted and the available amount.
    #[must_use]
    pub fn shortage<'a>(&self, wanted: &'a Self) -> Option<(&'a K, u64, u64)> {
        let mut wanted = wanted.iter();
        wanted.find_map(|(name, want)| {
            let have = self.get(name);
            (want > have).then_some((name, want, have))
        })
    }

    /// How many times `each` fits in this; `u32::MAX` if `each` is empty.
    #[must_use]
    pub fn how_often(&self, each: &Self) -> u32 {
        let times = each.iter().map(|(name, want)| {
            let times = self.get(name).checked_div(want);
            times.unwrap_or(u64::MAX)
        });
        u32::try_from(times.min().unwrap_or(u64::MAX)).unwrap_or(u32::MAX)
    }

    /// The part of this that `others` also contains.
    #[must_use]
    pub fn within(&self, others: &Self) -> Self {
        let both = self.iter();
        both.map(|(name, amount)| (name.clone(), amount.min(others.get(name))))
            .collect()
    }

    /// Multiplies every amount.
    #[must_use]
    pub fn times(&self, times: u32) -> Self {
        if self.is_empty() {
            return Self::NONE;
        }
        let times = u64::from(times);
        let counts = self.iter();
        counts
            .map(|(name, amount)| (name.clone(), amount.saturating_mul(times)))
            .collect()
    }

    /// Adds `added`, saturating.
    pub fn add(&mut self, added: &Self) {
        if added.is_empty() {
            return;
        }
        let mut sums = self.0.take().map(Arc::unwrap_or_clone).unwrap_or_default();
        for (name, more) in added.iter() {
            let sum = sums.entry(name.clone()).or_default();
            *sum = sum.saturating_add(more);
        }
        self.0 = Self::of(sums).0;
    }

    /// Subtracts `taken`, saturating at zero.
    pub fn subtract(&mut self, taken: &Self) {
        if self.is_empty() || taken.is_empty() {
            return;
        }
        let left = self.iter();
        self.0 = left
            .map(|(name, amount)| (name.clone(), amount.saturating_sub(taken.get(name))))
            .collect::<Self>()
            .0;
    }
}

impl Counts {
    pub(crate) fn ports(&self) -> &PortWant {
        self.1.as_deref().unwrap_or(&NO_PORTS)
    }

    pub(crate) fn set_ports(&mut self, ports: PortWant) {
        self.1 = (!ports.is_empty()).then(|| Arc::new(ports));
    }
}

/// Serializes `counted` and its ports as two optional fields.
pub(crate) mod fields {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::{Counts, PortWant};

    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Fields {
        #[serde(skip_serializing_if = "Counts::is_empty")]
        counted: Counts,
        #[serde(skip_serializing_if = "PortWant::is_empty")]
        ports: PortWant,
    }

    pub(crate) fn serialize<S: Serializer>(counted: &Counts, to: S) -> Result<S::Ok, S::Error> {
        let (counted, ports) = (counted.clone(), counted.ports().clone());
        Fields { counted, ports }.serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Counts, D::Error> {
        let Fields { mut counted, ports } = Fields::deserialize(from)?;
        counted.set_ports(ports);
        Ok(counted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(text: &[(&str, u64)]) -> Counts {
        let named = text.iter();
        named
            .map(|(name, amount)| (CountedName::new(name).expect("a name"), *amount))
            .collect()
    }

    #[test]
    fn subtract_undoes_add() {
        let mut sum = counts(&[("matlab", 2)]);
        let more = counts(&[("ansys", 3), ("matlab", 1)]);
        sum.add(&more);
        assert_eq!(sum, counts(&[("ansys", 3), ("matlab", 3)]));
        assert_eq!(sum.how_often(&counts(&[("matlab", 2)])), 1);
        assert_eq!(sum.how_often(&counts(&[("other", 1)])), 0);
        assert_eq!(sum.how_often(&Counts::NONE), u32::MAX);
        sum.subtract(&more);
        assert_eq!(sum, counts(&[("matlab", 2)]));
        let wanted = counts(&[("matlab", 3)]);
        let short = sum.shortage(&wanted);
        assert_eq!(short.map(|(_, want, have)| (want, have)), Some((3, 2)));
        sum.subtract(&wanted);
        assert_eq!(sum, Counts::NONE);
    }
}
