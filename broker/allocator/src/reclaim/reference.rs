//! A synthetic full cluster and a brute-force preemption planner, for `mete bench reclaim`. The
//! master uses neither.

use std::borrow::Cow;
use std::collections::BTreeMap;

use mete_model::fit::carve;
use mete_model::quota::{Band, Charge};
use mete_model::{Bytes, MilliCpu, Resources, Shape};

use crate::reference::XorShift;

use super::{Agent, Claimant, Cluster, Problem, Role, Unit};

/// Roles that borrow; one more owns and waits.
const BORROWERS: u64 = 20;

const UNITS: u32 = 10;

fn unit() -> Resources {
    Resources {
        cpu: MilliCpu(1000),
        memory: Bytes(4 << 30),
        ..Resources::default()
    }
}

/// Full agents, ten units of many roles on each, and a gang whose role is guaranteed room for it:
/// three units leave for each member.
#[must_use]
pub fn scenario(agents: u32, gang: u32, seed: u64) -> (Cluster<'static>, Claimant) {
    let shape = Shape {
        cpu: MilliCpu(3000),
        memory: Bytes(8 << 30),
        ..Shape::default()
    };
    let mut owned = Charge::default();
    (0..gang).for_each(|_| owned.add(&Charge::of_shape(&shape)));
    let mut cluster = Cluster {
        roles: (0..BORROWERS).map(|_| Role::default()).collect(),

        agents: (0..agents).map(|_| Agent::default()).collect(),
        ..Cluster::default()
    };
    cluster.roles.push(Role {
        guarantee: owned.clone(),
        target: owned,
        ..Role::default()
    });
    let mut numbers = XorShift::new(seed);
    for agent in 0..cluster.agents.len() {
        for _ in 0..UNITS {
            let role = usize::try_from(numbers.below(BORROWERS)).unwrap_or(0);
            let age = numbers.below(100_000_000);
            cluster.roles[role].used.add(&Charge::of(&unit()));
            cluster.units.push(Unit {
                role,
                agent,
                resources: Cow::Owned(unit()),
                band: if numbers.below(4) == 0 {
                    Band::Spill
                } else {
                    Band::Batch
                },
                age,
                unsaved: numbers.below(age.max(1)),
                ..Unit::default()
            });
        }
    }
    let claim = Claimant {
        role: cluster.roles.len().saturating_sub(1),
        shape,
        count: gang,
        min: gang,
        ..Claimant::default()
    };
    (cluster, claim)
}

/// Victims by rule `R1` alone: for each task it looks at every agent and takes the one where the
/// fewest units have to leave. Knows no gangs, no trees and no costs; `None` if it finds no room.
#[must_use]
pub fn naive(problem: Problem<'_>) -> Option<Vec<usize>> {
    let Problem { cluster, claim } = problem;
    let mut used: Vec<Charge> = cluster.roles.iter().map(|role| role.used.clone()).collect();
    let mut free: Vec<Resources> = cluster
        .agents
        .iter()
        .map(|agent| agent.free.clone())
        .collect();
    let mut on: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    for (index, unit) in cluster.units.iter().enumerate() {
        on.entry(unit.agent).or_default().push(index);
    }
    let mut victims = Vec::new();
    for _ in 0..claim.min_tasks() {
        let mut best: Option<(usize, Vec<usize>)> = None;
        for (agent, free) in free.iter().enumerate() {
            let (mut free, mut used) = (free.clone(), used.clone());
            let mut leave = Vec::new();
            for &index in on.get(&agent).into_iter().flatten() {
                if carve(&claim.shape, &free, 1).1 > 0 {
                    break;
                }
                let unit = &cluster.units[index];
                let charge = Charge::of(&unit.resources);
                let guarantee = &cluster.roles[unit.role].guarantee;
                used[unit.role].subtract(&charge);
                let stays = |(kind, _)| used[unit.role].get(kind) >= guarantee.get(kind);
                if charge.iter().all(stays) {
                    free.add(&unit.resources);
                    leave.push(index);
                } else {
                    used[unit.role].add(&charge);
                }
            }
            let fits = carve(&claim.shape, &free, 1).1 > 0;
            if fits && best.as_ref().is_none_or(|(_, max)| leave.len() < max.len()) {
                best = Some((agent, leave));
            }
        }
        let (agent, leave) = best?;
        for &index in &leave {
            let unit = &cluster.units[index];
            free[agent].add(&unit.resources);
            used[unit.role].subtract(&Charge::of(&unit.resources));
        }
        let (taken, _) = carve(&claim.shape, &free[agent], 1);
        free[agent].saturating_subtract(&taken);
        on.entry(agent)
            .or_default()
            .retain(|index| !leave.contains(index));
        victims.extend(leave);
    }
    Some(victims)
}
