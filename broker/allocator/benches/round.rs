//! Benchmarks offer rounds: `cargo bench -p mete-allocator -- AGENTS ROLES FRAMEWORKS SEED TIMES
//! QUOTA`, where a QUOTA of 1 gives roles guarantees and limits. Prints one line of JSON. The
//! reference allocator's time is extrapolated from a sample of tasks.

#![expect(
    clippy::print_stdout,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a bench measures time and prints it"
)]

use std::time::{Duration, Instant};

use mete_allocator::{Dirty, Limits, Round, View, allocate, reference, targets};

const ALL: fn() -> Dirty = || Dirty {
    all: true,
    ..Dirty::default()
};
/// The default number of rounds measured. The median is reported.
const TIMES: u32 = 7;
/// Tasks that the naive allocator places.
const SAMPLE: usize = 20;

fn main() {
    let numbers: Vec<u32> = std::env::args()
        .skip(1)
        .filter_map(|text| text.parse().ok())
        .collect();
    let number = |at: usize, default: u32| numbers.get(at).copied().unwrap_or(default);
    let (agents, roles) = (number(0, 50_000), number(1, 1_000));
    let (frameworks, seed) = (number(2, 1_000), number(3, 1));
    let runs = number(4, TIMES).max(1);
    let mut view = reference::scenario(agents, roles, frameworks, u64::from(seed));
    if number(5, 0) > 0 {
        reference::promise(&mut view);
    }
    let contested = reference::contested_kinds(roles, u64::from(seed));
    let (of_targets, _) = median(TIMES, || {
        let started = Instant::now();
        let targets = targets(&contested);
        (started.elapsed(), targets)
    });

    let (full, round) = median(TIMES, || timed(&view, &ALL()));
    let placements = round.placements.len();
    let slots: u32 = round
        .placements
        .iter()
        .map(|placement| placement.slots)
        .sum();
    let waiting = round.waiting.len();

    let started = Instant::now();
    let limits = Limits {
        placements: SAMPLE,
        ..Limits::NONE
    };
    let naive = reference::naive(&view, limits).placements.len().max(1);
    let tasks = usize::try_from(slots).unwrap_or(usize::MAX);
    let naive = started.elapsed().as_secs_f64() * 1000.0 / naive as f64 * tasks as f64;

    reference::book(&mut view, &round);
    reference::accept_all(&mut view);
    let settled = allocate(&view, &ALL(), Limits::NONE);
    reference::book(&mut view, &settled);
    let mut seed = u64::from(seed);
    let mut found = 0;
    let (incremental, _) = median(runs, || {
        seed += 1;
        let started = Instant::now();
        let dirty = reference::one_change(&mut view, seed);
        let patch = started.elapsed();
        let (took, round) = timed(&view, &dirty);
        found += round.placements.len();
        reference::book(&mut view, &round);
        (patch + took, round)
    });
    let ms = |time: Duration| time.as_secs_f64() * 1000.0;
    println!(
        "{{\"agents\":{agents},\"roles\":{roles},\"frameworks\":{frameworks},\
         \"full_ms\":{:.3},\"full_best_ms\":{:.3},\"incremental_ms\":{:.3},\
         \"incremental_best_ms\":{:.3},\"naive_ms\":{naive:.0},\
         \"placements\":{placements},\"tasks\":{slots},\"waiting\":{waiting},\
         \"incremental_placements\":{found},\"targets_ms\":{:.3}}}",
        ms(full[0]),
        ms(full[1]),
        ms(incremental[0]),
        ms(incremental[1]),
        ms(of_targets[0]),
    );
}

/// The median and best time of several runs, since the machine may be busy, and the last result.
fn median<T>(runs: u32, mut run: impl FnMut() -> (Duration, T)) -> ([Duration; 2], T) {
    let mut times = Vec::new();
    let mut last = None;
    for _ in 0..runs {
        let (time, result) = run();
        times.push(time);
        last = Some(result);
    }
    times.sort_unstable();
    (
        [times[times.len() / 2], times[0]],
        last.expect("at least one run"),
    )
}

/// A round with the time it took.
fn timed(view: &View, dirty: &Dirty) -> (Duration, Round) {
    let started = Instant::now();
    let round = allocate(view, dirty, Limits::NONE);
    (started.elapsed(), round)
}
