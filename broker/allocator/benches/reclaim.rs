//! Benchmarks preemption planning: `cargo bench -p mete-allocator --bench reclaim -- AGENTS GANG`.
//! Prints one line of JSON; `mete bench reclaim` shows more.

#![expect(
    clippy::print_stdout,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a bench measures time and prints it"
)]

use std::time::Instant;

use mete_allocator::reclaim::{Planner, Problem, Rules, reference};

/// The number of plans measured. The median is reported.
const TIMES: usize = 7;

fn main() {
    let numbers = std::env::args()
        .skip(1)
        .filter_map(|text| text.parse().ok());
    let numbers: Vec<u32> = numbers.collect();
    let number = |at: usize, default: u32| numbers.get(at).copied().unwrap_or(default);
    let (agents, gang) = (number(0, 1_000), number(1, 64));
    let (cluster, claim) = reference::scenario(agents, gang, 1);

    let making = median(|| drop(Planner::new(cluster.clone())));
    let planner = Planner::new(cluster.clone()).expect("the scenario names what is there");
    let plan = median(|| {
        let plan = planner.plan(&claim, Rules::Guarantee);
        assert!(plan.is_ok(), "the gang has room: {plan:?}");
    });
    let problem = Problem {
        cluster: &cluster,
        claim: &claim,
    };
    let naive = median(|| {
        std::hint::black_box(reference::naive(problem));
    });
    println!(
        "{{\"agents\":{agents},\"gang\":{gang},\"plan_ms\":{plan:.2},\"naive_ms\":{naive:.2},\
         \"once_a_round_ms\":{making:.2}}}"
    );
}

fn median(mut run: impl FnMut()) -> f64 {
    let mut times: Vec<f64> = (0..TIMES)
        .map(|_| {
            let began = Instant::now();
            run();
            began.elapsed().as_secs_f64() * 1000.0
        })
        .collect();
    times.sort_by(f64::total_cmp);
    times[TIMES / 2]
}
