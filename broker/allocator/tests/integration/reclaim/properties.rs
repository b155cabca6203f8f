//! Property tests of preemption plans. `METE_LONG=1` runs many more cases. Failures carry these
//! labels:
//!
//! - I6: an owner gets a plan whenever a legal one exists.
//! - I7: guaranteed units are not preempted.
//! - I8: the victims free enough.
//! - I9: no victim is unnecessary.
//! - I13: preemption stops.
//! - I14: no gang is left below its minimum.
//! - I15: no allocation recurs.
//! - I26: preemption for fairness is rate-limited.

use std::cell::RefCell;

use mete_allocator::reclaim::{Claimant, Cluster, NoPlan, Pace, Plan, Rules};
use mete_model::quota::{Band, Cause, Charge};
use proptest::prelude::*;
use proptest::test_runner::TestError;

use crate::reclaim::closed::{Closed, Job, Plans, without_guarantees};
use crate::reclaim::world::{plan_fairly, plan_for};
use crate::support::{cases, cpu, fault_finder, is_long};

/// Two to four roles on up to three agents; tasks as large as an agent or small, gangs or none.
fn closed(max_members: u32) -> impl Strategy<Value = Closed> {
    let job = (
        0_usize..4,
        1_u64..=10,
        1..=max_members,
        1..=max_members,
        0_u8..4,
    );
    let jobs = proptest::collection::vec(job, 2..10);
    let agents = proptest::collection::vec(4_u64..=12, 1..4);
    let guarantees = proptest::collection::vec(0_u64..=10, 2..5);
    (agents, guarantees, jobs).prop_map(|(agents, mut guarantees, jobs)| {
        let mut rest: u64 = agents.iter().sum();
        for guarantee in &mut guarantees {
            *guarantee = (*guarantee).min(rest);
            rest -= *guarantee;
        }
        let roles = guarantees.len();
        let jobs = jobs.into_iter().filter_map(|(role, size, min, max, band)| {
            let slots: u64 = agents.iter().map(|agent| agent / size).sum();
            let max = u32::try_from(slots).expect("small").min(min.max(max));
            (max > 0).then(|| Job {
                role: role % roles,
                size,
                min: min.min(max),
                max,
                band: if band == 0 {
                    Band::Production
                } else {
                    Band::Batch
                },
                on: Vec::new(),
            })
        });
        Closed {
            jobs: jobs.collect(),
            guarantees,
            agents,
        }
    })
}

/// Fills the cluster first come, first served.
fn first_come(closed: &Closed) -> Closed {
    let mut closed = closed.clone();
    let mut free = closed.agents.clone();
    for job in &mut closed.jobs {
        let mut on = Vec::new();
        for (agent, free) in free.iter().enumerate() {
            let count = usize::try_from(free / job.size).expect("small");
            on.extend(std::iter::repeat_n(agent, count));
        }
        on.truncate(usize::try_from(job.max).expect("small"));
        if on.len() >= usize::try_from(job.min).expect("small") {
            on.iter().for_each(|agent| free[*agent] -= job.size);
            job.on = on;
        }
    }
    closed
}

fn settles(closed: &Closed, plans: Plans<'_>) -> Result<(), TestCaseError> {
    let result = first_come(closed).settle(plans);
    result.map(|_| ()).map_err(TestCaseError::fail)
}

proptest! {
    #![proptest_config(cases(if is_long() { 20_000 } else { 1_000 }))]

    #[test]
    fn invariants_hold_for_single_tasks(closed in closed(1)) {
        settles(&closed, &plan_for)?;
    }

    #[test]
    fn invariants_hold_for_gangs(closed in closed(3)) {
        settles(&closed, &plan_for)?;
    }

    #[test]
    fn fairness_converges(closed in closed(3)) {
        settles(&closed, &|cluster, claim| plan_fairly(cluster, claim, Rules::Starved))?;
    }

    #[test]
    fn fairness_is_rate_limited(closed in closed(3), max in 0_u64..8) {
        let minutes = RefCell::new(Minutes::new(max));
        settles(&closed, &|cluster, claim| minutes.borrow_mut().plan_for(cluster, claim, true))?;
        prop_assert_eq!(&minutes.borrow().fault, &None);
    }
}

#[test]
fn known_cycles_converge() {
    let job = |role, size, (min, max), band| Job {
        role,
        size,
        min,
        max,
        band,
        on: Vec::new(),
    };
    let (batch, urgent) = (Band::Batch, Band::Production);
    // An owner reclaimed its guarantee from an urgent gang, which took it back by its band.
    let by_band = Closed {
        guarantees: vec![1, 5],
        agents: vec![9, 8],
        jobs: vec![
            job(0, 6, (2, 2), urgent),
            job(1, 3, (2, 2), batch),
            job(1, 4, (1, 1), batch),
            job(0, 4, (1, 2), batch),
        ],
    };
    // Fairness made two urgent tasks into a smaller one, and a band filled the gap.
    let by_fairness = Closed {
        guarantees: vec![0, 1, 6],
        agents: vec![12, 10],
        jobs: vec![
            job(2, 4, (3, 3), batch),
            job(0, 3, (1, 2), urgent),
            job(2, 5, (1, 3), urgent),
            job(0, 2, (3, 3), batch),
        ],
    };
    let fairly =
        |cluster: &Cluster<'_>, claim: &Claimant| plan_fairly(cluster, claim, Rules::Starved);
    for closed in [by_band, by_fairness] {
        let settled = first_come(&closed).settle(&fairly);
        assert!(settled.is_ok(), "{settled:?}");
    }
}

/// Tracks fair-share preemption per minute. A new minute begins when a claim is deferred.
struct Minutes {
    max: u64,
    taken: u64,
    plans: u32,
    fault: Option<String>,
}

impl Minutes {
    fn new(max: u64) -> Self {
        Self {
            max,
            taken: 0,
            plans: 0,
            fault: None,
        }
    }

    /// Plans a claim. The planner gets the rate limit only if `is_paced` is set.
    fn plan_for(
        &mut self,
        cluster: &Cluster<'_>,
        claim: &Claimant,
        is_paced: bool,
    ) -> Result<Plan, NoPlan> {
        let mut cluster = cluster.clone();
        let mut answer = Err(NoPlan::Later);
        for _ in 0..2 {
            cluster.pace = is_paced.then(|| Pace {
                left: Charge::of(&cpu(self.max - self.taken.min(self.max))),
                is_rested: self.plans == 0,
            });
            answer = plan_fairly(&cluster, claim, Rules::Starved);
            if answer != Err(NoPlan::Later) {
                break;
            }
            (self.taken, self.plans) = (0, 0);
        }
        if let Ok(plan) = &answer {
            self.record(&cluster, claim, plan);
        }
        answer
    }

    fn record(&mut self, cluster: &Cluster<'_>, claim: &Claimant, plan: &Plan) {
        if !plan.rule.is_some_and(Cause::is_fair) {
            return;
        }
        let units = plan.victims.iter().map(|unit| &cluster.units[*unit]);
        self.taken += units.map(|unit| unit.resources.cpu.0).sum::<u64>();
        self.plans += 1;
        let is_minimal = self.plans == 1 && plan.tasks <= claim.min;
        if self.taken > self.max && !is_minimal && self.fault.is_none() {
            self.fault = Some(format!("I26 {} of {}: {plan:?}", self.taken, self.max));
        }
    }
}

/// Asserts that a faulty planner violates this invariant.
fn is_caught(invariant: &str, plans: Plans<'_>) {
    let found = fault_finder(5_000).run(&closed(3), |closed| {
        match first_come(&closed).settle(plans) {
            Err(fault) if fault.starts_with(invariant) => Err(TestCaseError::fail(fault)),
            _ => Ok(()),
        }
    });
    assert!(
        matches!(found, Err(TestError::Fail(..))),
        "{invariant}: {found:?}"
    );
}

/// A planner that alters each plan that has victims.
fn corrupted(
    change: impl Fn(&Cluster<'_>, &mut Plan),
) -> impl Fn(&Cluster<'_>, &Claimant) -> Result<Plan, NoPlan> {
    move |cluster, claim| {
        let mut plan = plan_for(cluster, claim)?;
        if !plan.victims.is_empty() {
            change(cluster, &mut plan);
        }
        Ok(plan)
    }
}

#[test]
fn detects_missing_plan() {
    is_caught("I6", &|_, _| {
        Err(NoPlan::NoShape {
            closest: None,
            placed: 0,
            tasks: 1,
        })
    });
}

#[test]
fn detects_guaranteed_victim() {
    is_caught("I7", &corrupted(|_, plan| plan.rule = Some(Cause::R1)));
}

#[test]
fn detects_missing_victim() {
    is_caught(
        "I8",
        &corrupted(|_, plan| plan.victims.truncate(plan.victims.len() - 1)),
    );
}

#[test]
fn detects_unnecessary_victims() {
    is_caught(
        "I9",
        &corrupted(|cluster, plan| {
            let agents: Vec<usize> = plan
                .places
                .iter()
                .map(|placement| placement.agent)
                .collect();
            let units = 0..cluster.units.len();
            plan.victims = units
                .filter(|u| agents.contains(&cluster.units[*u].agent))
                .collect();
        }),
    );
}

#[test]
fn detects_ignored_guarantees() {
    is_caught("I15", &|cluster, claim| {
        let plan = plan_for(&without_guarantees(cluster, claim.role), claim)?;
        Ok(Plan {
            rule: Some(Cause::R1L),
            ..plan
        })
    });
}

#[test]
fn detects_one_sided_fairness() {
    is_caught("I15", &|cluster, claim| {
        let mut cluster = cluster.clone();
        cluster.roles[claim.role].target = Charge::of(&cpu(1_000));
        plan_fairly(&cluster, claim, Rules::Fair)
    });
}

#[test]
fn detects_ignored_rate_limit() {
    let job = |role| Job {
        role,
        size: 1,
        min: 1,
        max: 12,
        band: Band::Batch,
        on: Vec::new(),
    };
    let closed = Closed {
        guarantees: vec![0, 0],
        agents: vec![12],
        jobs: vec![job(0), job(1)],
    };
    for is_paced in [true, false] {
        let minutes = RefCell::new(Minutes::new(2));
        let plans: Plans<'_> =
            &|cluster, claim| minutes.borrow_mut().plan_for(cluster, claim, is_paced);
        let settled = first_come(&closed).settle(plans);
        assert!(settled.is_ok_and(|reclaims| reclaims > 0));
        let fault = minutes.into_inner().fault;
        assert_eq!(fault.is_none(), is_paced, "{fault:?}");
    }
}

#[test]
fn detects_broken_gangs() {
    is_caught("I14", &|cluster, claim| {
        let mut loose = without_guarantees(cluster, claim.role);
        loose.roles = cluster.roles.clone();
        loose.units.iter_mut().for_each(|unit| unit.gang = None);
        plan_for(&loose, claim)
    });
}
