//! Grants recently released ports last, because their connections may still be in `TIME_WAIT`.
//!
//! Offers and tickets get the highest free ports. Ports that are not fixed
//! are interchangeable, so they are exchanged here, before an offer or a direct grant is made.

use std::collections::BTreeMap;

use mete_allocator::Placement;
use mete_model::{AgentId, PortSet, Resources, Span};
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
        if now >= self.next_expiry {
            self.next_expiry = now.after(COOLDOWN.0);
            self.nodes.retain(|_, ports| {
                ports.retain(|_, at| now.since(*at) < COOLDOWN.0);
                !ports.is_empty()
            });
        }
        let ports = run.resources.ports();
        if run.phase.is_terminal() && !ports.is_empty() {
            self.nodes
                .entry(run.agent)
                .or_default()
                .extend(ports.iter().map(|port| (port, now)));
        }
    }

    /// Replaces the ports of `resources` that are not `fixed` with as many of `free`.
    pub(super) fn pick(
        &self,
        agent: AgentId,
        resources: &mut Resources,
        fixed: &PortSet,
        free: &PortSet,
    ) {
        let count = resources.ports().difference(fixed).iter().count();
        let Some(released) = self.nodes.get(&agent).filter(|_| count > 0) else {
            return;
        };
        let free = free.difference(fixed);
        let unused = free.difference(&released.keys().copied().collect());
        let oldest_first = std::iter::once_with(|| {
            let mut ports: Vec<u16> = free.difference(&unused).iter().collect();
            ports.sort_by_key(|port| released.get(port));
            ports
        });
        let ports = unused.iter().rev().chain(oldest_first.flatten());
        resources.set_ports(ports.take(count).chain(fixed.iter()).collect());
    }

    /// Picks the ports of placements again, from their own and their agents' `free` ones.
    pub(super) fn exchange(
        &self,
        placements: &mut [Placement],
        state: &State,
        free: impl Fn(AgentId) -> PortSet,
    ) {
        let mut by_node: BTreeMap<AgentId, Vec<(&mut Placement, PortSet)>> = BTreeMap::new();
        for placement in placements {
            let ports = placement.resources.ports();
            if ports.is_empty() || !self.nodes.contains_key(&placement.agent) {
                continue;
            }
            let claim = placement
                .claim
                .as_ref()
                .and_then(|id| state.claim(placement.framework, id));
            let fixed = claim
                .map_or(ports, |it| &it.claim.shape.ports().fixed)
                .intersection(ports);
            by_node
                .entry(placement.agent)
                .or_default()
                .push((placement, fixed));
        }
        for (agent, placements) in by_node {
            let mut left = free(agent);
            for (placement, fixed) in &placements {
                left = left.union(placement.resources.ports()).difference(fixed);
            }
            for (placement, fixed) in placements {
                self.pick(agent, &mut placement.resources, &fixed, &left);
                left = left.difference(placement.resources.ports());
            }
        }
    }
}
