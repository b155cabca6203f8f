//! An owner of nodes gets them whole and on time, however other teams have fragmented the cluster.
//!
//! `METE_SCENARIOS` sets the number of seeds.

use mete_simulator::scenario::{expectation, file, play};
use mete_test_support::env_number;

/// Four teams have this guarantee. Three run small jobs, and then the fourth asks for two nodes.
fn scenario(guarantee: &str, mut seed: u64) -> String {
    let mut below = |end: u64| {
        seed = seed.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (seed >> 33) % end
    };
    let mut text = "until = '28s'\nnodes.n = { count = 8, cpus = 64, gpus = 8 }\n".to_owned();
    for team in 0..4 {
        text += &format!("roles.t{team} = {{ {guarantee}, grace = '5s' }}\n");
    }
    for second in 1..28 {
        text += &format!("[[then]]\nat = '{second}s'\n");
        for team in 0..3 {
            let (count, gpus) = (1 + below(2), 1 + below(2));
            let runs = if below(5) == 0 { 60 } else { 1 + below(10) };
            text += &format!(
                "claims.j{second}-{team} = {{ role = 't{team}', count = {count}, cpus = 4, \
                 gpus = {gpus}, runs = '{runs}s' }}\n"
            );
        }
        if second == 20 {
            text += "claims.large = { role = 't3', count = 2, min = 2, cpus = 64, gpus = 8 }\n";
        }
    }
    text + "[[then]]\nat = '28s'\nexpect.running.large = 2\n"
}

fn is_on_time(guarantee: &str, seed: u64) -> bool {
    let file = file::read(&scenario(guarantee, seed)).expect("a valid scenario");
    let mut unmet = Vec::new();
    play(&file.scenario, |step| {
        if let Some(moment) = step.moment {
            unmet.extend(expectation::unmet(&file.wanted[moment], &step));
        }
    })
    .expect("the cluster runs");
    unmet.is_empty()
}

#[test]
fn whole_nodes_return() {
    for seed in 0..env_number("METE_SCENARIOS").unwrap_or(10) {
        assert!(is_on_time("pool_nodes = 2", seed), "seed {seed}");
    }
}
