//! Builders for small test clusters.

use std::borrow::Cow;

use mete_allocator::reclaim::{
    Agent, Claimant, Cluster, NoPlan, Plan, Planner, Role, Rules, Schedule, Unit,
};
use mete_model::quota::{Band, Charge, Kind};
use mete_model::{ClassPath, DeviceId, DeviceShare, DeviceWant, Resources, Shape};

use crate::support::{cpu, cpu_shape};

/// Whole devices `gpu/MODEL`, numbered from `first`.
pub(crate) fn gpus(model: &str, first: usize, count: usize) -> Resources {
    let device = |number| DeviceShare {
        id: DeviceId::new(&format!("{model}-{number:03}")).expect("an id"),
        class: ClassPath::new(&format!("gpu/{model}")).expect("a class"),
        milli: 1000,
    };
    Resources {
        devices: (first..first + count).map(device).collect(),
        ..Resources::default()
    }
}

pub(crate) fn device(class: &str) -> Kind {
    Kind::Device(ClassPath::new(class).expect("a class"))
}

/// Top-level roles with these guarantees, which are also their targets, and agents of these sizes,
/// in CPU.
pub(crate) fn cluster(guarantees: &[u64], sizes: &[u64]) -> Cluster<'static> {
    let role = |amount: &u64| Role {
        guarantee: Charge::of(&cpu(*amount)),
        target: Charge::of(&cpu(*amount)),
        ..Role::default()
    };
    let agent = |size: &u64| Agent {
        free: cpu(*size),
        ..Agent::default()
    };
    Cluster {
        roles: guarantees.iter().map(role).collect(),
        agents: sizes.iter().map(agent).collect(),
        ..Cluster::default()
    }
}

/// Overrides the roles' targets.
pub(crate) fn with_targets(mut cluster: Cluster<'static>, targets: &[u64]) -> Cluster<'static> {
    for (role, target) in cluster.roles.iter_mut().zip(targets) {
        role.target = Charge::of(&cpu(*target));
    }
    cluster
}

/// Starts one unit on free capacity, and returns its index.
pub(crate) fn start(
    cluster: &mut Cluster<'_>,
    role: usize,
    agent: usize,
    resources: Resources,
) -> usize {
    let free = &mut cluster.agents[agent].free;
    free.subtract(&resources).expect("the agent has room");
    let mut next = Some(role);
    while let Some(role) = next {
        cluster.roles[role].used.add(&Charge::of(&resources));
        next = cluster.roles[role].parent;
    }
    cluster.units.push(Unit {
        role,
        agent,
        resources: Cow::Owned(resources),
        ..Unit::default()
    });
    cluster.units.len() - 1
}

/// Runs `count` units of a size in CPU.
pub(crate) fn run(cluster: &mut Cluster<'_>, role: usize, agent: usize, size: u64, count: usize) {
    for _ in 0..count {
        start(cluster, role, agent, cpu(size));
    }
}

/// Binds the last `count` units into a gang.
pub(crate) fn bind(cluster: &mut Cluster<'_>, count: usize, min: u32) {
    cluster.gangs.push(min);
    let first = cluster.units.len() - count;
    for unit in &mut cluster.units[first..] {
        unit.gang = Some(cluster.gangs.len() - 1);
    }
}

pub(crate) fn claim(role: usize, size: u64, count: u32) -> Claimant {
    Claimant {
        role,
        shape: cpu_shape(size),
        count,
        min: 1,
        ..Claimant::default()
    }
}

pub(crate) fn gang(role: usize, size: u64, min: u32) -> Claimant {
    Claimant {
        min,
        ..claim(role, size, min)
    }
}

pub(crate) fn urgent(claim: Claimant) -> Claimant {
    Claimant {
        band: Band::Production,
        ..claim
    }
}

pub(crate) fn claim_gpus(role: usize, class: &str, count: u32) -> Claimant {
    Claimant {
        shape: Shape {
            devices: vec![DeviceWant {
                class: ClassPath::new(class).expect("a class"),
                count: 1,
                milli: 1000,
            }],
            ..Shape::default()
        },
        ..claim(role, 0, count)
    }
}

/// A plan by the rules of the guarantee.
pub(crate) fn plan_for(cluster: &Cluster<'_>, claim: &Claimant) -> Result<Plan, NoPlan> {
    plan_fairly(cluster, claim, Rules::Guarantee)
}

/// Plans claims one after another.
pub(crate) struct Sequence<'a>(pub(crate) Schedule<'a>);

impl<'a> Sequence<'a> {
    pub(crate) fn new(cluster: Cluster<'a>) -> Self {
        Self(Schedule::new(
            Planner::new(cluster).expect("a cluster"),
            Vec::new(),
            true,
        ))
    }

    pub(crate) fn plan(&mut self, claim: &Claimant, rules: Rules) -> Result<Plan, NoPlan> {
        let plan = self.0.planner().plan(claim, rules)?;
        self.0.book(claim, &plan, [plan.tasks]);
        Ok(plan)
    }
}

/// A plan with fairness.
pub(crate) fn plan_fairly(
    cluster: &Cluster<'_>,
    claim: &Claimant,
    rules: Rules,
) -> Result<Plan, NoPlan> {
    let planner = Planner::new(cluster.clone())?;
    planner.plan(claim, rules)
}

/// The number of victims; 0 without a plan.
pub(crate) fn victim_count(answer: &Result<Plan, NoPlan>) -> usize {
    answer.as_ref().map_or(0, |plan| plan.victims.len())
}
