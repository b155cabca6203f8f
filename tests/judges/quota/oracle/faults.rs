//! Faults that are injected behind the oracle's back, one for each of its checks.

use mete_model::Span;
use mete_model::quota::Band;

use super::model::{CPU, World};

/// The master is given other settings than those by which the oracle judges it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Roles may use only one CPU, so room stays idle.
    HiddenLimits,
    /// Nobody gets a guarantee back.
    NoGuarantees,
    /// After the last event, the cluster's CPUs are guaranteed to each top-level role in turn.
    FlappingGuarantees,
    /// The first role alone owns the whole cluster's CPUs, and so reclaims more than it owns.
    ExcessGuarantee,
    NoGrace,
    NoLimits,
    NoReserves,
    /// Roles may not use the bands that their jobs name.
    NoBands,
}

impl Fault {
    /// The configuration that the master gets, while the oracle checks against the original.
    pub(super) fn applied_to(self, world: &World) -> World {
        let mut world = world.clone();
        let cpus = world.nodes.iter().map(|it| it.capacity[CPU]).sum();
        for (index, role) in world.roles.iter_mut().enumerate() {
            match self {
                Self::HiddenLimits => {
                    (role.guarantee, role.reserve) = ([None; 3], [0; 3]);
                    role.limit[CPU] = Some(1);
                }
                Self::NoGuarantees | Self::FlappingGuarantees => {
                    (role.guarantee, role.reserve) = ([None; 3], [0; 3]);
                }
                Self::ExcessGuarantee => {
                    (role.reserve, role.limit) = ([0; 3], [None; 3]);
                    role.guarantee = [None, (index == 0).then_some(cpus), None];
                }
                Self::NoGrace => role.grace = Span::ZERO,
                Self::NoLimits => role.limit = [None; 3],
                Self::NoReserves => role.reserve = [0; 3],
                Self::NoBands => role.max_band = Band::Batch,
            }
        }
        world
    }
}
