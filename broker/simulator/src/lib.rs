//! Deterministic simulation testing: a whole cluster runs in one thread, on virtual time, from one
//! seed.
//!
//! Masters run the real event loop and store on an in-memory disk, and agents run the real core.
//! Frameworks and the operator are scripted. The network delays, drops, duplicates and reorders
//! messages, and partitions. Disks lose unflushed writes. Processes crash between any two writes,
//! pause, or see their clocks jump. Independent checkers look for violations. After a while the
//! faults stop, and the cluster must recover within a bound.
//!
//! The same seed gives the same history, so `mete simulate --seed N --trace` replays a failure. The
//! crate uses no async runtime, wall clock or unseeded randomness.

mod disk;
mod event_queue;
mod network;
mod plan;
pub mod random;
pub mod scenario;
mod variant;
mod world;

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

#[cfg(debug_assertions)]
use mete_state::broken::Trial;
pub use variant::Variant;

use crate::world::{Trace, World};

/// Simulation options other than the seed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// A defect to inject, for tests of the checkers.
    pub variant: Option<Variant>,
    /// Record a trace of all events.
    pub trace: bool,
}

/// A violated property.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The checker that found it: `ledger`, `history`, `linear`, `status`, `fencing`, `liveness`,
    /// `watch`, `store`, or `panic`.
    pub checker: &'static str,
    /// The details.
    pub detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.checker, self.detail)
    }
}

/// The result of simulating one seed.
#[derive(Clone, Debug)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// A hash of everything that happened: the same for every run of the seed.
    pub digest: u64,
    /// Empty if the seed passed.
    pub violations: Vec<Violation>,
    /// The trace, if it was requested.
    pub trace: Vec<String>,
    /// Counts of what happened.
    pub facts: Stats,
}

impl Report {
    /// The command that replays this seed.
    #[must_use]
    pub fn replay(&self) -> String {
        format!("mete simulate --seed {} --trace", self.seed)
    }
}

/// Counts of what happened in one simulation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Virtual milliseconds.
    pub milliseconds: u64,
    /// Events processed.
    pub events: u64,
    /// Commands that the log agreed on.
    pub commands: usize,
    /// Terms that had a leader.
    pub terms: usize,
    /// Runs that began on a machine.
    pub runs: usize,
    /// Frameworks whose failover timeout expired.
    pub expired: usize,
    /// Preemption tickets opened.
    pub tickets: usize,
    /// Runs that were evicted for them.
    pub evicted: usize,
    /// Operations on frameworks' stores that were answered.
    pub operations: usize,
    /// Crashes that left a part of a write on a disk.
    pub torn: usize,
    /// Power cuts during a write, flush or snapshot.
    pub power_cuts: usize,
    /// Clocks of agents that jumped.
    pub agent_clocks: usize,
    /// Masters that restarted under their old id with an empty disk.
    pub reused_ids: usize,
    /// Comparisons of the watch client's copy with a full list.
    pub compared: usize,
    /// Times that the watch client resumed on another master.
    pub resumed: usize,
}

/// Simulates one seed.
#[must_use]
pub fn run(seed: u64, options: &Options) -> Report {
    let trace = Trace::new(options.trace);
    #[cfg(debug_assertions)]
    let unchecked = options.variant == Some(Variant::GrantUnchecked);
    #[cfg(debug_assertions)]
    mete_state::broken::leave_launches_unchecked(unchecked);
    #[cfg(debug_assertions)]
    mete_state::broken::try_levels(Trial::ByState);
    let result = catch_unwind(AssertUnwindSafe(|| simulate(seed, options, trace.clone())));
    let mut report = result.unwrap_or_else(|panic| Report {
        seed,
        digest: 0,
        violations: vec![Violation {
            checker: "panic",
            detail: panic_message(panic.as_ref()),
        }],
        trace: Vec::new(),
        facts: Stats::default(),
    });
    #[cfg(debug_assertions)]
    mete_state::broken::leave_launches_unchecked(false);
    #[cfg(debug_assertions)]
    mete_state::broken::try_levels(Trial::Off);
    report.trace = trace.lines();
    report
}

fn simulate(seed: u64, options: &Options, trace: Trace) -> Report {
    let mut world = World::new(seed, options, trace);
    world.run_until(world.plan.fault_duration);
    if world.checkers.violations.is_empty() {
        world.stop_faults();
        world.recover();
    }
    let mut digest = world.digest;
    world.checkers.digest(&mut digest);
    let (tickets, evicted) = world.checkers.history.reclaimed();
    let stats = Stats {
        tickets,
        evicted,
        milliseconds: world.now() / event_queue::MILLISECOND,
        events: world.events_processed,
        commands: world.checkers.history.commands(),
        terms: world.checkers.history.terms(),
        runs: world.checkers.ledger.runs(),
        expired: world.checkers.history.expired(),
        operations: world.checkers.linear.answered(),
        ..world.stats
    };
    Report {
        seed,
        digest: digest.0,
        violations: std::mem::take(&mut world.checkers.violations),
        trace: Vec::new(),
        facts: stats,
    }
}

/// A panic's message.
fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("a panic without a message").to_owned()
}
