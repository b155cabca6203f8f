//! Weighted links in [`Topology::links`](crate::Topology::links), which repeats each pair as often as
//! its weight.

use crate::device::DeviceId;

/// Two devices, and how well they are connected.
#[derive(Clone, Copy, Debug)]
pub struct Link<'a> {
    /// The devices.
    pub pair: &'a [DeviceId; 2],
    /// Greater is better.
    pub weight: usize,
}

/// Whether the links have weights. Otherwise only their order ranks them.
#[must_use]
pub fn is_weighted(pairs: &[[DeviceId; 2]]) -> bool {
    matches!(pairs, [first, second, ..] if first == second)
}

/// Repeats each pair.
pub fn write<'a>(links: impl Iterator<Item = Link<'a>>) -> Vec<[DeviceId; 2]> {
    let pairs = links.flat_map(|link| std::iter::repeat_n(link.pair, link.weight));
    pairs.cloned().collect()
}

/// The inverse of [`write()`], for links with distinct pairs. It bisects, since placement calls it
/// often.
pub fn read(mut pairs: &[[DeviceId; 2]]) -> impl Iterator<Item = Link<'_>> {
    std::iter::from_fn(move || {
        let pair = pairs.first()?;
        let weight = pairs.partition_point(|other| other == pair).max(1);
        pairs = pairs.get(weight..)?;
        Some(Link { pair, weight })
    })
}

/// The inverse of [`write()`] for any links.
pub fn read_exact(pairs: &[[DeviceId; 2]]) -> impl Iterator<Item = Link<'_>> {
    pairs.chunk_by(PartialEq::eq).map(|repeats| Link {
        pair: &repeats[0],
        weight: repeats.len(),
    })
}
