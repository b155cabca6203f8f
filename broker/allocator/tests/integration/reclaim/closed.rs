//! Convergence tests: with fixed jobs, agents and demand, preemption must eventually stop.

use std::borrow::Cow;
use std::collections::BTreeSet;

use mete_allocator::reclaim::{Agent, Claimant, Cluster, NoPlan, Plan, Unit};
use mete_model::fraction::Fraction;
use mete_model::quota::{Band, Cause, Charge, Kind};

use crate::reclaim::world::{claim, cluster, gang, start, with_targets};
use crate::support::cpu;

/// A system that needs more preemptions than this does not converge.
const MAX_RECLAIMS: usize = 200;

/// The maximum number of running units for an exhaustive search of victim sets.
const MAX_TRIED: usize = 10;

/// A planner, or a broken one.
pub(crate) type Plans<'a> = &'a dyn Fn(&Cluster<'_>, &Claimant) -> Result<Plan, NoPlan>;

/// Equal tasks of a role: none runs, or at least `min`.
#[derive(Clone, Debug)]
pub(crate) struct Job {
    pub(crate) role: usize,
    pub(crate) size: u64,
    pub(crate) min: u32,
    pub(crate) max: u32,
    pub(crate) band: Band,
    /// Agents, one for each task that runs.
    pub(crate) on: Vec<usize>,
}

#[derive(Clone, Debug)]
pub(crate) struct Closed {
    pub(crate) guarantees: Vec<u64>,
    pub(crate) agents: Vec<u64>,
    pub(crate) jobs: Vec<Job>,
}

impl Job {
    fn running(&self) -> u32 {
        u32::try_from(self.on.len()).expect("small")
    }

    fn claim(&self) -> Option<Claimant> {
        let remaining = self.max - self.running();
        let claim = match (self.min, self.running()) {
            _ if remaining == 0 => return None,
            (2.., 0) => gang(self.role, self.size, self.min),
            _ => claim(self.role, self.size, remaining),
        };
        let is_elastic = self.min > 1 && self.running() > 0;
        let band = if is_elastic { Band::Spill } else { self.band };
        Some(Claimant { band, ..claim })
    }
}

impl Closed {
    /// Runs until preemption stops, and checks each plan.
    ///
    /// # Errors
    /// The first violated invariant, labelled as in the `properties` module.
    pub(crate) fn settle(&mut self, plans: Plans<'_>) -> Result<usize, String> {
        let mut seen = BTreeSet::new();
        for reclaims in 0..MAX_RECLAIMS {
            self.fill();
            let state: Vec<Vec<usize>> = self.jobs.iter().map(|job| sorted(&job.on)).collect();
            if !seen.insert(state) {
                return Err(format!("I15 a state came back after {reclaims} reclaims"));
            }
            if !self.preempt_once(plans)? {
                self.check_promises(plans)?;
                return Ok(reclaims);
            }
        }
        Err("I13 it does not come to rest".to_owned())
    }

    /// The waiting jobs: owners first, then by the fraction of their role's target in use.
    fn waiting(&self) -> Vec<(usize, Claimant)> {
        let (cluster, _) = self.cluster();
        let order = |(_, claim): &(usize, Claimant)| {
            let role = &cluster.roles[claim.role];
            let used = role.used.get(&Kind::Cpu);
            let share = Fraction::new(used, role.target.get(&Kind::Cpu));
            (!is_owner(&cluster, claim), share)
        };
        let jobs = self.jobs.iter().enumerate();
        let mut waiting: Vec<_> = jobs
            .filter_map(|(index, job)| Some((index, job.claim()?)))
            .collect();
        waiting.sort_by_key(order);
        waiting
    }

    /// Starts every waiting task that fits on idle capacity.
    fn fill(&mut self) {
        while let Some((job, agents)) = self.next_start() {
            self.jobs[job].on.extend(agents);
        }
    }

    fn next_start(&self) -> Option<(usize, Vec<usize>)> {
        let (cluster, _) = self.cluster();
        self.waiting().into_iter().find_map(|(job, claim)| {
            let size = claim.shape.cpu.0;
            let free = cluster.agents.iter().map(|agent| agent.free.cpu.0);
            let slots = free.enumerate().flat_map(|(index, free)| {
                let count = usize::try_from(free / size).expect("small");
                std::iter::repeat_n(index, count)
            });
            let min_tasks = usize::try_from(claim.min).expect("small");
            let agents: Vec<usize> = slots.take(min_tasks).collect();
            (agents.len() == min_tasks).then_some((job, agents))
        })
    }

    fn preempt_once(&mut self, plans: Plans<'_>) -> Result<bool, String> {
        let (cluster, owners) = self.cluster();
        for (job, claim) in self.waiting() {
            let Ok(plan) = plans(&cluster, &claim) else {
                continue;
            };
            if plan.victims.is_empty() {
                continue;
            }
            check(&cluster, &claim, &plan)
                .map_err(|fault| format!("{fault}\n{claim:?}\n{plan:?}"))?;
            for victim in &plan.victims {
                let (job, agent) = owners[*victim];
                let on = &mut self.jobs[job].on;
                let at = on.iter().position(|other| *other == agent);
                on.remove(at.expect("it runs there"));
            }
            for placement in &plan.places {
                let count = usize::try_from(placement.tasks).expect("small");
                let tasks = std::iter::repeat_n(placement.agent, count);
                self.jobs[job].on.extend(tasks);
            }
            return Ok(true);
        }
        Ok(false)
    }

    /// I6: an owner is refused only if no legal set of victims exists.
    fn check_promises(&self, plans: Plans<'_>) -> Result<(), String> {
        let (cluster, _) = self.cluster();
        for (_, claim) in self.waiting() {
            if !is_owner(&cluster, &claim) {
                continue;
            }
            let answer = plans(&cluster, &claim);
            if !matches!(answer, Err(NoPlan::Indivisible(_) | NoPlan::NoShape { .. })) {
                return Err(format!("I6 an owner waits with {answer:?}\n{claim:?}"));
            }
            if let Some(victims) = legal_set(&cluster, &claim) {
                return Err(format!("I6 {victims:?} would do\n{claim:?}\n{answer:?}"));
            }
        }
        Ok(())
    }

    /// The planner's input, and each unit's job and agent.
    fn cluster(&self) -> (Cluster<'static>, Vec<(usize, usize)>) {
        let [owned, targets] = self.targets();
        let mut cluster = with_targets(cluster(&owned, &self.agents), &targets);
        let mut owners = Vec::new();
        for (number, job) in self.jobs.iter().enumerate() {
            if job.min > 1 {
                cluster.gangs.push(job.min);
            }
            for &agent in &job.on {
                let index = start(&mut cluster, job.role, agent, cpu(job.size));
                let unit = &mut cluster.units[index];
                unit.band = job.band;
                unit.gang = (job.min > 1).then(|| cluster.gangs.len() - 1);
                unit.age = u64::try_from(100 - number).expect("small");
                owners.push((number, agent));
            }
        }
        (cluster, owners)
    }

    /// Effective guarantees and targets of equal roles, one by one.
    fn targets(&self) -> [Vec<u64>; 2] {
        let mut demand = vec![0; self.guarantees.len()];
        for job in &self.jobs {
            demand[job.role] += job.size * u64::from(job.max);
        }
        let owned: Vec<u64> = demand
            .iter()
            .zip(&self.guarantees)
            .map(|(demand, guarantee)| *demand.min(guarantee))
            .collect();
        let mut targets = owned.clone();
        let mut rest = self.agents.iter().sum::<u64>() - owned.iter().sum::<u64>();
        while let Some(role) = (0..targets.len())
            .filter(|role| rest > 0 && targets[*role] < demand[*role])
            .min_by_key(|role| targets[*role] - owned[*role])
        {
            targets[role] += 1;
            rest -= 1;
        }
        [owned, targets]
    }
}

fn sorted(indexes: &[usize]) -> Vec<usize> {
    let mut indexes = indexes.to_vec();
    indexes.sort_unstable();
    indexes
}

fn used(cluster: &Cluster<'_>, role: usize) -> u64 {
    cluster.roles[role].used.get(&Kind::Cpu)
}

fn owned(cluster: &Cluster<'_>, role: usize) -> u64 {
    cluster.roles[role].guarantee.get(&Kind::Cpu)
}

fn size(cluster: &Cluster<'_>, unit: usize) -> u64 {
    cluster.units[unit].resources.cpu.0
}

fn is_owner(cluster: &Cluster<'_>, claim: &Claimant) -> bool {
    let want = claim.shape.cpu.0 * u64::from(claim.min);
    used(cluster, claim.role) + want <= owned(cluster, claim.role)
}

/// Checks the invariants of a plan with victims.
fn check(cluster: &Cluster<'_>, claim: &Claimant, plan: &Plan) -> Result<(), String> {
    let on = |agent: usize| {
        let victims = plan.victims.iter().copied();
        victims.filter(move |unit| cluster.units[*unit].agent == agent)
    };
    let ends = |gang: usize| {
        let mut members = (0..cluster.units.len()).filter(|u| cluster.units[*u].gang == Some(gang));
        members.all(|unit| plan.victims.contains(&unit))
    };
    for placement in &plan.places {
        let need = claim.shape.cpu.0 * u64::from(placement.tasks);
        let free = cluster.agents[placement.agent].free.cpu.0;
        let freed: u64 = on(placement.agent).map(|unit| size(cluster, unit)).sum();
        if free + freed < need || placement.resources.cpu.0 != need {
            return Err(format!("I8 agent {} has no room", placement.agent));
        }
        // Members of a gang that ends leave wherever they are.
        let singles =
            on(placement.agent).filter(|unit| !cluster.units[*unit].gang.is_some_and(ends));
        let smallest = singles.map(|unit| size(cluster, unit)).min();
        if smallest.is_some_and(|smallest| free + freed - smallest >= need) {
            return Err(format!("I9 agent {} gives too much", placement.agent));
        }
    }
    for (gang, min) in cluster.gangs.iter().enumerate() {
        let members = (0..cluster.units.len()).filter(|u| cluster.units[*u].gang == Some(gang));
        let left = members.filter(|unit| !plan.victims.contains(unit)).count();
        if left > 0 && left < usize::try_from(*min).expect("small") {
            return Err(format!("I14 gang {gang} runs with {left} of {min}"));
        }
    }
    let roles = plan.victims.iter().map(|unit| cluster.units[*unit].role);
    for role in roles.filter(|role| *role != claim.role && plan.rule != Some(Cause::R1L)) {
        let own = plan
            .victims
            .iter()
            .filter(|unit| cluster.units[**unit].role == role);
        if used(cluster, role) - own.map(|unit| size(cluster, *unit)).sum::<u64>()
            < owned(cluster, role)
        {
            return Err(format!("I7 role {role} falls below its guarantee"));
        }
    }
    Ok(())
}

/// Any set of victims that would be legal for an owner, found by trying them all.
fn legal_set(cluster: &Cluster<'_>, claim: &Claimant) -> Option<Vec<usize>> {
    let count = cluster.units.len();
    if count > MAX_TRIED || !cluster.gangs.is_empty() {
        return None;
    }
    let (want, min_tasks) = (claim.shape.cpu.0, u64::from(claim.min));
    let mut sets = (1_u32..1 << count)
        .map(|set| -> Vec<usize> { (0..count).filter(|unit| set & (1 << unit) != 0).collect() });
    sets.find(|set| {
        let mut loss = 0;
        for role in 0..cluster.roles.len() {
            let of_role = set.iter().filter(|unit| cluster.units[**unit].role == role);
            let mut sizes: Vec<u64> = of_role.map(|unit| size(cluster, *unit)).collect();
            sizes.sort_unstable();
            let mut left = used(cluster, role);
            for size in sizes {
                if role == claim.role || left <= owned(cluster, role) {
                    return false;
                }
                left -= size;
            }
            if left < owned(cluster, role) && set.iter().any(|u| cluster.units[*u].role == role) {
                loss += owned(cluster, role) - left;
            }
        }
        let slots_on = |(index, agent): (usize, &Agent)| {
            let victims = set
                .iter()
                .filter(|unit| cluster.units[**unit].agent == index);
            let freed: u64 = victims.map(|unit| size(cluster, *unit)).sum();
            (agent.free.cpu.0 + freed) / want
        };
        let slots: u64 = cluster.agents.iter().enumerate().map(slots_on).sum();
        slots >= min_tasks && loss <= want * min_tasks
    })
}

/// A copy of the cluster in which only the claimant has a guarantee.
pub(crate) fn without_guarantees(cluster: &Cluster<'_>, claimant: usize) -> Cluster<'static> {
    let mut other = Cluster {
        roles: cluster.roles.clone(),
        agents: cluster.agents.clone(),
        gangs: cluster.gangs.clone(),
        ..Cluster::default()
    };
    for unit in &cluster.units {
        other.units.push(Unit {
            role: unit.role,
            agent: unit.agent,
            resources: Cow::Owned(unit.resources.clone().into_owned()),
            band: unit.band,
            gang: unit.gang,
            age: unit.age,
            ..Unit::default()
        });
    }
    for (index, role) in other.roles.iter_mut().enumerate() {
        let amount = if index == claimant { 1_000 } else { 0 };
        role.guarantee = Charge::of(&cpu(amount));
    }
    other
}
