//! Versions the results of fitting.

use super::{Miss, carve_under, fit_under};
use crate::resources::Resources;
use crate::shape::Shape;
use crate::topology::Topology;

/// A version of the placement rules. The masters' state machine fits shapes too, and must pick the
/// same CPUs as the older releases that apply the same log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Rules {
    /// Up to feature level 2: spreads cores instead of CPUs, and takes an unknown topology for a
    /// single domain.
    Level2,
    /// From feature level 3, and everywhere outside the state machine.
    Current,
}

impl Rules {
    /// The rules at a feature level of the masters' state.
    #[must_use]
    pub fn at_level(level: u32) -> Self {
        if level <= 2 {
            Self::Level2
        } else {
            Self::Current
        }
    }

    /// [`super::fit_on`] under these rules.
    ///
    /// # Errors
    /// The first resource that is short.
    pub fn fit_on(
        self,
        shape: &Shape,
        free: &Resources,
        topology: Option<&Topology>,
    ) -> Result<Resources, Miss> {
        fit_under(self, shape, free, topology)
    }

    /// [`super::carve_on`] under these rules.
    #[must_use]
    pub fn carve_on(
        self,
        shape: &Shape,
        free: &Resources,
        topology: Option<&Topology>,
        max: u32,
    ) -> (Resources, u32) {
        carve_under(self, shape, free, topology, max)
    }
}
