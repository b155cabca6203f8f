//! Generates agent and framework ids, the leader's only source of randomness.

use mete_model::{AgentId, FrameworkId};
use uuid::Uuid;

/// A source of ids: random in production, seeded in the simulator.
pub trait IdSource: Send + Sync + std::fmt::Debug {
    /// An id that was never used.
    fn uuid(&mut self) -> Uuid;

    /// A source of the same kind for another term.
    fn fork(&mut self) -> Box<dyn IdSource>;

    /// An id for a new agent.
    fn agent(&mut self) -> AgentId {
        AgentId(self.uuid())
    }

    /// An id for a new framework.
    fn framework(&mut self) -> FrameworkId {
        FrameworkId(self.uuid())
    }
}

/// Ids from the system's randomness.
#[derive(Clone, Copy, Debug, Default)]
pub struct RandomIds;

impl IdSource for RandomIds {
    fn uuid(&mut self) -> Uuid {
        Uuid::new_v4()
    }

    fn fork(&mut self) -> Box<dyn IdSource> {
        Box::new(Self)
    }
}

/// Deterministic ids for the simulator and tests.
#[derive(Clone, Copy, Debug)]
pub struct SeededIds {
    seed: u64,
    count: u64,
}

impl SeededIds {
    /// Ids of this seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self { seed, count: 0 }
    }
}

impl IdSource for SeededIds {
    fn uuid(&mut self) -> Uuid {
        self.count = self.count.wrapping_add(1);
        Uuid::from_u64_pair(scatter(self.seed), scatter(self.seed ^ self.count))
    }

    fn fork(&mut self) -> Box<dyn IdSource> {
        self.count = self.count.wrapping_add(1);
        Box::new(Self::new(scatter(self.seed ^ self.count)))
    }
}

/// Spreads the bits of a counter (the finalizer of splitmix64): one to one, so no two collide.
fn scatter(number: u64) -> u64 {
    let mut mixed = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeded_ids_are_reproducible_and_unique() {
        let (mut first, mut same_seed, mut other) =
            (SeededIds::new(7), SeededIds::new(7), SeededIds::new(8));
        let mut seen = std::collections::BTreeSet::new();
        for _ in 0..1000 {
            let id = first.uuid();
            assert_eq!(id, same_seed.uuid());
            assert_ne!(id, other.uuid());
            assert!(seen.insert(id));
        }
    }
}
