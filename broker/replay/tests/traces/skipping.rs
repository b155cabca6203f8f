//! Skipping idle time must give the schedule of a master that runs at every tick.

use mete_replay::schedule::History;
use mete_replay::{Pace, engine};

use crate::{cluster, trace};

const CLUSTER: &str = "\
nodes.a = { count = 2, cpus = 8, gpus = 4, labels = { rack = 'r1' } }
nodes.b = { count = 2, cpus = 8, gpus = 4, labels = { rack = 'r2' } }
roles.a = { guarantee.gpu = 4, grace = '20s', starve_after = '2m' }
roles.lab = { guarantee.gpu = 6 }
roles.'lab/b' = { guarantee.gpu = 2, grace = '45s', min_runtime = '50s' }
roles.'lab/c' = { limit.gpu = 8, movable = true }
roles.d = { starve_after = '1m' }";

const HEADER: &str = "submit,runtime,user,role,gpus,time_limit,one_rack\n";

/// Returns the number of preemptions.
fn compare(jobs: &str) -> usize {
    let (trace, cluster) = (trace(&format!("{HEADER}{jobs}")), cluster(CLUSTER));
    let [skipped, ticked] = [Pace::Skip, Pace::Tick].map(|pace| {
        engine::replay(&trace.jobs, &cluster, pace)
            .expect("a schedule")
            .jobs
    });
    for (index, (skipped, ticked)) in skipped.iter().zip(&ticked).enumerate() {
        assert_eq!(skipped, ticked, "job {index} of\n{jobs}");
    }
    ticked.iter().map(History::preemptions).sum()
}

fn random_jobs(mut state: u64) -> String {
    let mut below = |max: usize| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        usize::try_from(state >> 40).expect("24 bits") % max
    };
    let (mut jobs, mut submit) = (String::new(), 0);
    for _ in 0..24 {
        submit += below(50);
        let (runtime, user, one_rack) = (10 + below(400), below(2), below(2));
        let role = ["a", "lab/b", "lab/c", "d"][below(4)];
        let gpus = [1, 1, 1, 2, 4, 8][below(6)];
        let limit = runtime * below(3);
        jobs += &format!("{submit},{runtime},{user},{role},{gpus},{limit},{one_rack}\n");
    }
    jobs
}

/// `METE_REPLAY_SEEDS` sets the number of traces.
#[test]
fn random_traces() {
    let seeds = std::env::var("METE_REPLAY_SEEDS").map_or(3, |it| it.parse().expect("a number"));
    let preemptions: usize = (1..=seeds).map(|seed| compare(&random_jobs(seed))).sum();
    assert!(preemptions > 0);
}

/// More claims wait than one round plans.
#[test]
fn long_queue() {
    let jobs = "0,200,0,d,1,,\n".repeat(16) + &"7,4,0,lab/b,1,,\n".repeat(140) + "31,20,0,a,4,,";
    assert!(compare(&jobs) > 0);
}
