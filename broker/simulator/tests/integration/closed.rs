//! Checks preemption invariants in closed clusters, where no task ends by itself and demand stops
//! changing, so the real master must settle:
//!
//! - I8: a task is the victim of at most one ticket, and is never preempted in vain.
//! - I13: preemption eventually stops.
//! - I15: an allocation never recurs.
//!
//! A few fixed seeds run by default; `METE_LONG=1` tries many more.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::{Kind, ReclaimPolicy, RolePatch, RootPatch, TicketId};
use mete_model::{Bytes, ClaimId, ClaimTerms, MilliCpu, Resources, RolePath, RunId, Span};
use mete_simulator::scenario::{Moment, Scenario, ScenarioAction, Step, Work, play};
use mete_test_support::Rng;

/// How long a scenario runs after its last claim.
const SETTLE_TIME: Span = Span::minutes(20);

/// The final part of that time, in which nothing may be preempted.
const QUIET: Span = Span::minutes(5);

/// Fair share preempts twice in the cluster of this seed, which is rare.
const FIRST_SEED: u64 = 19;

/// A cluster, and the time of its last claim.
struct Closed {
    scenario: Scenario,
    last: Span,
}

fn node(number: u64, cpus: u64) -> ScenarioAction {
    let total = Resources {
        cpu: MilliCpu(cpus * 1000),
        memory: Bytes(cpus << 30),
        ..Resources::default()
    };
    ScenarioAction::join(format!("n{number}"), total)
}

fn role(number: u64) -> RolePath {
    RolePath::new(&format!("r{number}")).expect("a role")
}

fn work(id: ClaimId, of: RolePath, (cpus, count, min): (u64, u64, u64)) -> ScenarioAction {
    let number = |number: u64| u32::try_from(number).expect("small");
    let terms = ClaimTerms {
        min: number(min),
        ..ClaimTerms::default()
    };
    let work = Work::new(id, of, MilliCpu(cpus * 1000), number(count), terms);
    ScenarioAction::Claim(Box::new(work))
}

/// Up to three nodes, two to four roles, some with guarantees, and successive claims, the first of
/// which fill the cluster.
fn closed(seed: u64) -> Closed {
    let mut rng = Rng::new(seed);
    let nodes: Vec<u64> = (0..rng.between(1, 3)).map(|_| rng.between(4, 12)).collect();
    let cpus: u64 = nodes.iter().sum();
    let largest = nodes.iter().copied().max().unwrap_or(1);
    let count = rng.between(2, 4);
    let mut rest = cpus;
    let roles = (0..count).map(|number| {
        let owned = rng.between(0, 1) * rng.between(0, rest);
        rest -= owned;
        let patch = RolePatch {
            guarantee: BTreeMap::from([(Kind::Cpu, Some(owned * 1000))]),
            reclaim: Some(ReclaimPolicy::Fair),
            ..RolePatch::default()
        };
        (role(number), Some(patch))
    });
    let roles = roles.collect();
    let mut begin: Vec<ScenarioAction> = (0..)
        .zip(&nodes)
        .map(|(at, cpus)| node(at, *cpus))
        .collect();
    begin.push(ScenarioAction::Roles {
        roles,
        root: RootPatch::default(),
        calendar: Default::default(),
    });
    let mut moments = vec![Moment {
        at: Span::ZERO,
        actions: begin,
    }];
    let claims = rng.between(3, 7);
    for number in 0..claims {
        let id = ClaimId::new(&format!("c{number}")).expect("a claim");
        let size = rng.between(1, largest.min(5));
        let slots: u64 = nodes.iter().map(|cpus| cpus / size).sum();
        let tasks = rng.between(1, slots);
        let min = if rng.between(0, 2) == 0 { tasks } else { 1 };
        moments.push(Moment {
            at: Span::seconds(10 * (number + 1)),
            actions: vec![work(
                id,
                role(rng.between(0, count - 1)),
                (size, tasks, min),
            )],
        });
    }
    let last = Span::seconds(10 * claims);
    Closed {
        scenario: Scenario {
            start: None,
            moments,
            until: Span(last.0 + SETTLE_TIME.0),
        },
        last,
    }
}

/// A preempted task: the time, its ticket, and whether it was for fairness.
type Preempted = (Span, TicketId, bool);

impl Closed {
    fn play(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        play(&self.scenario, |step| steps.push(step)).expect("it comes to rest");
        steps
    }

    fn preempted(steps: &[Step]) -> Vec<Preempted> {
        let all = steps.iter().flat_map(|step| {
            let reclaimed = step.reclaimed.iter();
            reclaimed.map(|it| (step.at, it.ticket, it.cause.is_fair()))
        });
        all.collect()
    }

    /// The first invariant that does not hold.
    fn check(&self, steps: &[Step]) -> Result<(), String> {
        let mut by: BTreeMap<&RunId, TicketId> = BTreeMap::new();
        let mut seen: BTreeSet<Vec<(&ClaimId, u32)>> = BTreeSet::new();
        for step in steps.iter().filter(|step| !step.reclaimed.is_empty()) {
            for reclaimed in &step.reclaimed {
                if by.insert(&reclaimed.task, reclaimed.ticket).is_some() {
                    return Err(format!("I8 {} belongs to two tickets", reclaimed.task));
                }
            }
            let is_earmarked =
                |ticket| step.earmarks.iter().any(|earmark| earmark.ticket == ticket);
            if step.started.is_empty() && !step.reclaimed.iter().any(|it| is_earmarked(it.ticket)) {
                return Err(format!("I8 at {} tasks ended in vain", step.at));
            }
            let running = step.running.iter().filter(|(_, tasks)| **tasks > 0);
            let running = running.map(|(claim, tasks)| (claim, *tasks)).collect();
            if step.at > self.last && !seen.insert(running) {
                return Err(format!("I15 at {} it is as it was before", step.at));
            }
        }
        let preempted = Self::preempted(steps);
        let end = self.scenario.until.0.saturating_sub(QUIET.0);
        if let Some((at, ..)) = preempted.last().filter(|(at, ..)| at.0 > end) {
            return Err(format!("I13 something is still taken at {at}"));
        }
        Ok(())
    }
}

#[test]
fn preemption_invariants_hold() {
    let seeds = if mete_test_support::is_long() { 500 } else { 6 };
    let mut fair = 0;
    for seed in (FIRST_SEED..).take(seeds) {
        let closed = closed(seed);
        let steps = closed.play();
        if let Err(fault) = closed.check(&steps) {
            panic!("seed {seed}: {fault}");
        }
        fair += Closed::preempted(&steps)
            .iter()
            .filter(|preempted| preempted.2)
            .count();
    }
    assert!(fair > 0, "fairness has taken nothing in {seeds} clusters");
}

/// A cluster with more than one fair-share ticket, and its history.
fn with_fair_tickets() -> (Closed, Vec<Step>) {
    let found = (FIRST_SEED..).take(50).map(closed).find_map(|closed| {
        let steps = closed.play();
        let preempted = Closed::preempted(&steps);
        let fair: BTreeSet<TicketId> = preempted.iter().filter(|it| it.2).map(|it| it.1).collect();
        (fair.len() > 1).then_some((closed, steps))
    });
    found.expect("fairness takes something twice in some cluster")
}

fn with_reclaims(steps: &mut [Step]) -> impl Iterator<Item = &mut Step> {
    steps.iter_mut().filter(|step| !step.reclaimed.is_empty())
}

#[test]
fn detects_corrupted_histories() {
    let (closed, steps) = with_fair_tickets();
    let corrupted = |corrupt: &dyn Fn(&mut Vec<Step>)| {
        let mut steps = steps.clone();
        corrupt(&mut steps);
        closed.check(&steps).expect_err("it was spoilt")
    };
    let twice = corrupted(&|steps| {
        let mut again = with_reclaims(steps).next().expect("a reclaim").clone();
        again.reclaimed[0].ticket = TicketId(1_000);
        steps.push(again);
    });
    assert!(twice.starts_with("I8"), "{twice}");

    let in_vain = corrupted(&|steps| {
        for step in with_reclaims(steps) {
            step.started.clear();
            step.earmarks.clear();
        }
    });
    assert!(in_vain.starts_with("I8"), "{in_vain}");

    let endless = corrupted(&|steps| {
        let last = with_reclaims(steps).last().expect("a reclaim");
        last.at = closed.scenario.until;
    });
    assert!(endless.starts_with("I13"), "{endless}");

    let in_turns = corrupted(&|steps| {
        for step in with_reclaims(steps) {
            step.at.0 += closed.last.0;
            step.running.clear();
        }
    });
    assert!(in_turns.starts_with("I15"), "{in_turns}");
}
