//! Implied resource guarantees. A GPU is useless without CPUs, and a CPU without memory, so a
//! guarantee of the first kind also covers the second, up to the node's ratio of the two.

use mete_model::quota::Kind;

/// A kind brings those of lower rank with it. Licences are on no node, so they have no rank.
pub(crate) fn rank(kind: &Kind) -> Option<u8> {
    match kind {
        Kind::Device(_) => Some(2),
        Kind::Cpu | Kind::PinnedCpu => Some(1),
        Kind::Memory | Kind::Disk => Some(0),
        Kind::Counted(_) => None,
    }
}

/// Whether a kind of the first rank brings one of the second.
pub(crate) fn brings(lead: Option<u8>, other: Option<u8>) -> bool {
    lead.zip(other).is_some_and(|(lead, other)| lead > other)
}

/// Whether a task takes no larger a fraction of `other` than of `lead`. Each pair is the task's
/// need and the capacity.
pub(crate) fn is_in_proportion(lead: (u64, u64), other: (u64, u64)) -> bool {
    let product = |left: u64, right: u64| u128::from(left).saturating_mul(u128::from(right));
    product(other.0, lead.1) <= product(lead.0, other.1)
}
