//! Where a claim may go in each stage of a round, given owned nodes and the agents of reserves.
//!
//! A claim tries the agents in steps. It leaves reserves where they are if it can, and borrows on
//! other roles' nodes last.

use std::collections::BTreeMap;

use super::Fill;
use super::passes::Stage;
use crate::place::{self, GangShortfall, PlacementRequest};
use crate::quota::{Access, Models, Nodes, Reach, RoleTask};
use crate::round::Pass;
use crate::scratch::{Exclusions, Found, ShapeState};
use crate::view::ClaimView;

/// Up to this many own nodes are checked one by one, instead of searching the cluster.
const MAX_LISTED_NODES: usize = 64;

/// Placements of one gang or spread that may try to move the reserves.
const MAX_ATTEMPTS: usize = 24;

#[derive(Clone, Copy, Debug)]
struct Step<'a> {
    nodes: Nodes<'a>,
    moves_reserves: bool,
}

impl<'a> Fill<'a> {
    fn request(&self, index: usize, head: usize) -> Option<(&'a ClaimView, RoleTask<'a>)> {
        let examined = self.examined.get(head)?;
        let entry = self.shapes.get(examined.shape)?.entry;
        Some((
            examined.claim,
            (self.contenders.get(index)?.queue.role, &entry.charge),
        ))
    }

    /// The guarantees that the current stage serves.
    pub(super) fn reach(&self, claim: &ClaimView) -> Option<Reach> {
        match self.stage {
            Stage::Ancestors => Some(Reach::Ancestors),
            Stage::OwnNodes | Stage::Main => {
                (self.pass == Pass::Owned).then(|| Reach::of(claim.terms.no_reclaim))
            }
        }
    }

    /// How many tasks of a claim the quota and the free counted resources permit in this stage.
    pub(super) fn permitted_tasks(&self, index: usize, head: usize) -> u32 {
        let shape = self
            .examined
            .get(head)
            .and_then(|it| self.shapes.get(it.shape));
        let by_counted = shape.map_or(0, |it| {
            self.view
                .tasks_within_counted(it.entry, &self.scratch.taken)
        });
        self.quota_tasks(index, head)
            .map_or(by_counted, |(all, _)| all.min(by_counted))
    }

    /// Lowers `tasks` to what the caps permit. That is costly, so it is the last bound to check.
    pub(super) fn within_caps(&mut self, head: usize, tasks: u32) -> u32 {
        let Some(examined) = self.examined.get_mut(head).filter(|_| tasks > 0) else {
            return 0;
        };
        let room = self.caps.room(examined.framework, examined.id);
        examined.meets_cap = room <= tasks;
        room.min(tasks)
    }

    /// The tasks that the quota permits in all, and on unowned nodes.
    fn quota_tasks(&self, index: usize, head: usize) -> Option<(u32, u32)> {
        let (table, view, taken) = (self.role_table.as_ref()?, self.view, &self.scratch.taken);
        let (claim, (role, task)) = self.request(index, head)?;
        let on_own_nodes = || table.tasks_on_own_nodes(view, taken, (role, task));
        if self.stage == Stage::OwnNodes {
            return Some((on_own_nodes(), 0));
        }
        let spare = table.spare((view, taken), (role, task), &claim.terms, self.pass);
        let tasks = self
            .allowance(role, self.examined.get(head)?.shape)
            .tasks
            .min(spare);
        Some(match self.pass {
            // A gang may need both the role's nodes and its amounts.
            Pass::Owned if claim.terms.is_gang() => (tasks.max(on_own_nodes()), tasks),
            Pass::Shared | Pass::Spill if view.has_owned_nodes() => {
                (tasks, tasks.min(table.spare_outside(view, taken, task)))
            }
            Pass::Owned | Pass::Shared | Pass::Spill => (tasks, tasks),
        })
    }

    /// The bound of a stage other than the main one, before limits.
    pub(super) fn tasks_in_stage(&self, (role, task): RoleTask<'_>) -> u32 {
        if self.stage == Stage::OwnNodes {
            return self
                .role_table
                .as_ref()
                .map_or(0, |it| it.part_of_nodes(self.view, (role, task)));
        }
        let table = self.role_table.as_ref();
        let tasks = table.map_or(0, |it| {
            it.owned_tasks(role, (task, Models::Best), Reach::Ancestors)
        });
        u32::try_from(tasks).unwrap_or(u32::MAX)
    }

    /// Whether some agents are closed to a contender, wholly or in part.
    pub(super) fn is_restricted(&mut self, index: usize) -> bool {
        let Some((table, contender)) = self.role_table.as_mut().zip(self.contenders.get(index))
        else {
            return false;
        };
        table.locate_reserves(self.view);
        self.view.has_owned_nodes() || table.has_foreign_reserves(contender.queue.role)
    }

    fn steps(&self, claim: &'a ClaimView, role: usize) -> Vec<Step<'a>> {
        let view = self.view;
        let nodes = if claim.terms.no_reclaim {
            vec![Nodes::Of(&claim.role)]
        } else if self.stage == Stage::OwnNodes {
            let mut nodes: Vec<_> = view.owners_above(role).map(|it| Nodes::Of(it.0)).collect();
            nodes.pop();
            nodes.push(Nodes::Own);
            nodes
        } else if self.reach(claim).is_none() && view.has_owned_nodes() {
            vec![Nodes::Own, Nodes::All]
        } else {
            vec![Nodes::Own]
        };
        let meets_reserves = self.stage != Stage::OwnNodes
            && self
                .role_table
                .iter()
                .any(|it| it.has_foreign_reserves(role));
        let steps = nodes.into_iter().flat_map(|nodes| {
            [false, true].map(|moves_reserves| Step {
                nodes,
                moves_reserves,
            })
        });
        steps
            .filter(|it| meets_reserves || !it.moves_reserves)
            .collect()
    }

    fn access(&self, (index, head): (usize, usize), step: Step<'a>) -> Option<Access<'a>> {
        let (table, (claim, task)) = (self.role_table.as_ref()?, self.request(index, head)?);
        let mut access = table.access(&claim.role, step.nodes, self.quota_tasks(index, head)?.1);
        if !step.moves_reserves {
            access.beside_reserves = table.tasks_beside_reserves(self.view, task);
        }
        Some(access)
    }

    /// Whether the reserves give way to a placement. To owned work they always do, as long as their
    /// amounts stay free.
    fn displaces_reserves(
        &mut self,
        (claim, task): (&ClaimView, RoleTask<'_>),
        chosen: &[(Found, u32)],
    ) -> bool {
        let placement: BTreeMap<_, _> = chosen.iter().map(|it| (it.0.entry.agent, it.1)).collect();
        self.role_table
            .as_mut()
            .is_none_or(|it| it.move_reserves(self.view, task, &placement))
            || self.reach(claim).is_some()
    }

    /// The best agent for a restricted claim, and the most tasks that it may take.
    pub(super) fn search_in_steps(
        &mut self,
        (index, head): (usize, usize),
        shape: &ShapeState<'_>,
        exclusions: Exclusions<'_>,
    ) -> Option<(Found, u32)> {
        let (claim, task) = self.request(index, head)?;
        let listed = self.few_own_nodes(task.0);
        self.steps(claim, task.0).into_iter().find_map(|step| {
            let mut access = self.access((index, head), step)?;
            loop {
                let exclusions = Exclusions {
                    access: Some(&access),
                    ..exclusions
                };
                let found = match &listed {
                    Some(agents) => self.scratch.search_among(agents, shape, exclusions),
                    None => self.search_from_start(shape, (exclusions, true)),
                }?;
                if !step.moves_reserves {
                    return Some((found, access.tasks_on(self.view, found.entry.agent)));
                }
                if self.displaces_reserves((claim, task), &[(found, 1)]) {
                    return Some((found, 1));
                }
                access.beside_reserves.insert(found.entry.agent, 0);
            }
        })
    }

    fn few_own_nodes(&self, role: usize) -> Option<Vec<Found>> {
        let agents = || self.view.owners_above(role).flat_map(|it| &it.1.agents);
        (self.stage == Stage::OwnNodes && agents().nth(MAX_LISTED_NODES).is_none())
            .then(|| agents().filter_map(|it| self.scratch.find(*it)).collect())
    }

    /// Like [`place::choose`], on the agents that are open to the claim.
    pub(super) fn choose_in_steps(
        &mut self,
        (index, head): (usize, usize),
        request: &PlacementRequest<'_>,
    ) -> Result<Vec<(Found, u32)>, GangShortfall> {
        let Some((claim, task)) = self
            .request(index, head)
            .filter(|_| self.is_restricted(index))
        else {
            return place::choose(&mut self.scratch, request);
        };
        let mut shortfall = GangShortfall::ONE;
        for step in self.steps(claim, task.0) {
            let mut tries = vec![(self.access((index, head), step), request.max_tasks)];
            for attempt in 0..MAX_ATTEMPTS {
                let Some((access, max_tasks)) = tries.pop() else {
                    break;
                };
                let narrowed = PlacementRequest {
                    exclusions: Exclusions {
                        access: access.as_ref(),
                        ..request.exclusions
                    },
                    max_tasks,
                    ..*request
                };
                let chosen = match place::choose(&mut self.scratch, &narrowed) {
                    Ok(chosen) if self.displaces_reserves((claim, task), &chosen) => {
                        return Ok(chosen);
                    }
                    Ok(chosen) => chosen,
                    Err(found) => {
                        if attempt == 0 {
                            shortfall = found;
                        }
                        continue;
                    }
                };
                // The reserves may still give way to fewer tasks, or on other agents.
                if max_tasks > request.min_tasks.max(1) {
                    tries.push((access, request.min_tasks.max(1)));
                } else if let Some((table, access)) = self.role_table.as_ref().zip(access) {
                    // An agent with a reserve is relieved first, then one to which that could move.
                    let room = table.tasks_beside_reserves(self.view, task);
                    let mut used = Vec::from_iter(chosen.iter().map(|it| (it.0.entry.agent, it.1)));
                    used.sort_by_key(|(agent, tasks)| room.get(agent).is_none_or(|it| it >= tasks));
                    for (agent, tasks) in used.into_iter().take(MAX_ATTEMPTS).rev() {
                        let mut access = access.clone();
                        access
                            .beside_reserves
                            .insert(agent, tasks.saturating_sub(1));
                        tries.push((Some(access), max_tasks));
                    }
                }
            }
        }
        Err(shortfall)
    }
}
