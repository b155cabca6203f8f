//! A scenario that skips idle time must give the steps of one that runs at every tick.

use mete_model::Span;
use mete_simulator::scenario::{Pace, Scenario, Step, file, play_at};
use mete_test_support::env_number;

use crate::properties::{Workload, generate};

fn scenario(text: &str) -> Scenario {
    file::read(text).expect("a valid scenario").scenario
}

fn steps(pace: Pace, scenario: &Scenario) -> Vec<Step> {
    let mut steps = Vec::new();
    play_at(pace, scenario, |step| steps.push(step)).expect("the cluster runs");
    steps
}

#[test]
fn random_scenarios_give_the_same_steps() {
    let seeds = 0..env_number("METE_SCENARIOS").unwrap_or(8);
    let owners = seeds.clone().map(|it| (Workload::Owners, it));
    for (workload, seed) in owners.chain(seeds.step_by(3).map(|it| (Workload::Suspensions, it))) {
        let (mut scenario, mut pause) = (scenario(&generate(workload, seed)), 0);
        // The clock jumps only in the longer pauses. In the others, tickets overlap.
        for moment in scenario.moments.iter_mut().skip(1).step_by(2) {
            pause += 91_000;
            moment.at.0 += pause;
        }
        let mut last = Span::ZERO;
        for moment in &mut scenario.moments {
            last = last.max(moment.at);
            moment.at = last;
        }
        scenario.until = Span(last.0 + 120_000);
        let [skipped, ticked] = [Pace::Skip, Pace::Tick].map(|pace| steps(pace, &scenario));
        for (skipped, ticked) in skipped.iter().zip(&ticked) {
            assert_eq!(skipped, ticked, "{workload:?} {seed}");
        }
        assert_eq!(skipped.len(), ticked.len(), "{workload:?} {seed}");
    }
}

/// At every tick, this week would take many minutes.
#[test]
fn rules_about_days_can_be_tested() {
    let text = r#"
until = "7d"
nodes.n = { count = 2, cpus = 4 }
roles.owner = { guarantee = { cpu = 4 }, grace = "1d", reclaim = "guarantee" }
roles.guest = {}
claims.guest = { role = "guest", cpus = 4, count = 2 }
[[then]]
at = "1d"
lose = ["n-1"]
[[then]]
at = "2d"
return = ["n-1"]
[[then]]
at = "3d"
claims.own = { role = "owner", cpus = 4, runs = "2d" }
"#;
    let steps = steps(Pace::Skip, &scenario(text));
    let starts = steps.iter().flat_map(|step| {
        let day = step.at.0 / Span::days(1).0;
        let started = step.started.iter();
        started.map(move |it| (day, it.claim.as_str(), it.tasks))
    });
    assert_eq!(
        starts.collect::<Vec<_>>(),
        [(0, "guest", 2), (4, "own", 1), (6, "guest", 1)]
    );
}
