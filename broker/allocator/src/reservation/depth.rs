//! Applies `reserve_depth` among the claims of a role that compete for the same agents.
//!
//! An earlier claim is a *rival* if it has reserved an agent that the later one could use. The
//! later one may reserve only agents that fewer than `reserve_depth` of its rivals could use.

use std::collections::BTreeMap;

use mete_model::AgentId;

use super::Key;
use crate::view::free::Free;
use crate::view::{View, Want, fits, has_classes};

/// Checks of a shape against an agent in one call. After that, the depth counts all claims.
const MAX_CHECKS: usize = 65_536;

/// A claim or super-gang with a reservation.
pub(super) struct Holder {
    /// The view's numbers of its shapes.
    shapes: Vec<usize>,
    agents: Vec<AgentId>,
}

impl Holder {
    pub(super) fn of(view: &View, sets: &[Key]) -> Self {
        let reservations = sets
            .iter()
            .filter_map(|key| view.reservation(key.0, &key.1));
        Self {
            shapes: sets.iter().filter_map(|key| shape_of(view, key)).collect(),
            agents: reservations
                .flat_map(|it| it.places.keys().copied())
                .collect(),
        }
    }
}

/// The shapes of each rival.
type Rivals = Vec<Vec<usize>>;

#[derive(Default)]
pub(super) struct Depth {
    /// The agents that rivals leave open at a depth, sorted.
    open: BTreeMap<(Rivals, usize), Vec<AgentId>>,
    checks: usize,
}

impl Depth {
    /// The agents that a claim may reserve behind `holders`, sorted; `None` for all.
    pub(super) fn open_agents(
        &mut self,
        view: &View,
        key: &Key,
        (holders, depth): (&[Holder], usize),
    ) -> Option<Vec<AgentId>> {
        if holders.len() < depth {
            return None;
        }
        let Some(shape) = shape_of(view, key).filter(|_| self.checks < MAX_CHECKS) else {
            return Some(Vec::new());
        };
        let checks = &mut self.checks;
        let rivals = holders.iter().filter(|holder| {
            holder.agents.is_empty()
                || holder
                    .agents
                    .iter()
                    .any(|it| could_use(view, shape, *it, checks))
        });
        let rivals: Rivals = rivals.map(|holder| holder.shapes.clone()).collect();
        if rivals.len() < depth {
            return None;
        }
        let open = self.open.entry((rivals, depth));
        let open = open.or_insert_with_key(|(rivals, _)| left_open(view, rivals, depth, checks));
        Some(
            open.iter()
                .copied()
                .filter(|it| could_use(view, shape, *it, checks))
                .collect(),
        )
    }
}

pub(super) fn shape_of(view: &View, key: &Key) -> Option<usize> {
    let want = Want::of(view.claim(key.0, &key.1)?);
    view.shapes.find(&want).map(|(_, number)| number)
}

/// Whether a task fits an agent when that is empty.
fn could_use(view: &View, shape: usize, agent: AgentId, checks: &mut usize) -> bool {
    *checks = checks.saturating_add(1);
    let known = view
        .shapes
        .key(shape)
        .zip(view.shapes.at(shape))
        .zip(view.agent(agent));
    known.is_some_and(|((want, entry), known)| {
        Free::of(&known.total).covers(&entry.need) && fits(view, want, agent, &known.total)
    })
}

/// The agents that fewer than `depth` rivals could use. It visits all agents, so it picks devices
/// only for shapes that constrain them.
fn left_open(view: &View, rivals: &[Vec<usize>], depth: usize, checks: &mut usize) -> Vec<AgentId> {
    let mut open = Vec::new();
    for (classes, group) in &view.groups {
        for agent in group.total.iter() {
            if *checks >= MAX_CHECKS {
                break;
            }
            *checks = checks.saturating_add(rivals.len());
            let mut suits = |shape: &usize| {
                let known = view.shapes.key(*shape).zip(view.shapes.at(*shape));
                known.is_some_and(|(want, entry)| {
                    agent.free.covers(&entry.need)
                        && has_classes(classes, &want.shape)
                        && view.admits(&want.terms, agent.agent)
                        && (want.terms.constraints.devices.is_empty()
                            && !view.has_restricted_devices(agent.agent)
                            || could_use(view, *shape, agent.agent, checks))
                })
            };
            if rivals
                .iter()
                .filter(|shapes| shapes.iter().any(&mut suits))
                .count()
                < depth
            {
                open.push(agent.agent);
            }
        }
    }
    open.sort_unstable();
    open
}
