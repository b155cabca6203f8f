//! Offers recently released ports last, because their connections may still be in `TIME_WAIT`.
//!
//! The allocator picks the highest free ports. Ports that are not fixed are interchangeable, so
//! they are exchanged here, before the offers are made.

use std::collections::BTreeMap;

use mete_allocator::{Placement, View};
use mete_model::{AgentId, PortSet, Span};
use mete_state::{Run, State};

use crate::event::Monotonic;

/// Linux keeps a closed connection for a minute in `FIN_WAIT2`, and another in `TIME_WAIT`.
const COOLDOWN: Span = Span::minutes(2);

/// When each port of each node was last released.
#[derive(Debug, Default)]
pub(crate) struct ReleasedPorts {
    nodes: BTreeMap<AgentId, BTreeMap<u16, Monotonic>>,
    next_expiry: Monotonic,
}

impl ReleasedPorts {
    /// Records the ports of a run if it has ended.
    pub(crate) fn note(&mut self, run: &Run, now: Monotonic) {
        let ports = run.resources.ports();
        if run.phase.is_terminal() && !ports.is_empty() {
            self.nodes
                .entry(run.agent)
                .or_default()
                .extend(ports.iter().map(|port| (port, now)));
        }
    }

    /// Picks the ports of a round's placements again. `view` is the one that the round used.
    pub(super) fn exchange(
        &mut self,
        placements: &mut [Placement],
        view: &View,
        state: &State,
        now: Monotonic,
    ) {
        if now >= self.next_expiry {
            self.next_expiry = now.after(COOLDOWN.0);
            self.nodes.retain(|_, ports| {
                ports.retain(|_, at| now.since(*at) < COOLDOWN.0);
                !ports.is_empty()
            });
        }
        let mut by_node: BTreeMap<AgentId, Vec<(&mut Placement, PortSet)>> = BTreeMap::new();
        for placement in placements
            .iter_mut()
            .filter(|it| !it.resources.ports().is_empty())
        {
            let claim = placement
                .claim
                .as_ref()
                .and_then(|id| state.claim(placement.framework, id));
            let fixed = claim
                .map_or(placement.resources.ports(), |it| {
                    &it.claim.shape.ports().fixed
                })
                .clone();
            by_node
                .entry(placement.agent)
                .or_default()
                .push((placement, fixed));
        }
        for (agent, placements) in by_node {
            let Some((released, node)) = self.nodes.get(&agent).zip(view.agent(agent)) else {
                continue;
            };
            let free = placements
                .iter()
                .fold(node.free.ports().clone(), |free, (_, fixed)| {
                    free.difference(fixed)
                });
            let unused = free.difference(&released.keys().copied().collect());
            let oldest_first = std::iter::once_with(|| {
                let mut ports: Vec<u16> = free.difference(&unused).iter().collect();
                ports.sort_by_key(|port| released.get(port));
                ports
            });
            let mut ports = unused.iter().rev().chain(oldest_first.flatten());
            for (placement, fixed) in placements {
                let count = placement
                    .resources
                    .ports()
                    .difference(&fixed)
                    .iter()
                    .count();
                placement
                    .resources
                    .set_ports(ports.by_ref().take(count).chain(fixed.iter()).collect());
            }
        }
    }
}
