//! Skipping idle time must give the schedule of a master that runs at every tick.

use mete_replay::schedule::History;
use mete_replay::{Pace, engine};

use crate::{Random, site};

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
fn compare(policy: &str, jobs: &str) -> usize {
    let (trace, cluster) = site(CLUSTER, policy, &format!("{HEADER}{jobs}"));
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

fn random_jobs(seed: u64, users: u64, roles: &[&str]) -> String {
    let mut random = Random(seed);
    let (mut jobs, mut submit) = (String::new(), 0);
    for _ in 0..24 {
        submit += random.below(50);
        let (runtime, user, one_rack) =
            (10 + random.below(400), random.below(users), random.below(2));
        let role = random.pick(roles);
        let gpus = random.pick(&[1, 1, 1, 2, 4, 8]);
        let limit = runtime * random.below(3);
        jobs += &format!("{submit},{runtime},{user},{role},{gpus},{limit},{one_rack}\n");
    }
    jobs
}

/// `METE_REPLAY_SEEDS` sets the number of traces.
fn seeds() -> impl Iterator<Item = u64> {
    1..=std::env::var("METE_REPLAY_SEEDS").map_or(3, |it| it.parse().expect("a number"))
}

#[test]
fn random_traces() {
    let traces = seeds().map(|seed| random_jobs(seed, 2, &["a", "lab/b", "lab/c", "d"]));
    assert!(traces.map(|jobs| compare("", &jobs)).sum::<usize>() > 0);
}

#[test]
fn users_under_caps() {
    let policy = "cluster.cap_per_user = { jobs = 2, gpu = 8 }\nroles.d.cap.gpu = 12\n\
        users.1.weight = 3";
    for seed in seeds() {
        compare(policy, &random_jobs(seed, 4, &["a", "d", "d"]));
    }
}

/// More claims wait than one round plans.
#[test]
fn long_queue() {
    let jobs = "0,200,0,d,1,,\n".repeat(16) + &"7,4,0,lab/b,1,,\n".repeat(140) + "31,20,0,a,4,,";
    assert!(compare("", &jobs) > 0);
}
