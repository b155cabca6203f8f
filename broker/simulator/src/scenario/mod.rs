//! Runs a scripted scenario on a simulated cluster, in virtual time and without faults or
//! randomness.
//!
//! One real master runs on an in-memory disk, the agents are the real core on simulated machines,
//! and each role with claims has a scripted framework. Messages arrive instantly, so only grace
//! periods, run times and the master's own timers take time.
//!
//! No scheduling logic is duplicated here: allocations, victims and waiting reasons are read from
//! the master.

mod cluster;
mod definition;
pub mod expectation;
pub mod file;
mod framework;
mod machine;
mod observe;

use std::fmt;

use mete_broker::store::Fault;
use mete_model::Span;

pub use cluster::testbed::Testbed;
pub use cluster::{Cluster, DEFAULT_START, Pace};
pub use definition::{Moment, Scenario, ScenarioAction, Work};
pub use observe::{Earmark, Notice, Reclaimed, Refused, Step, Tasks, Waiting};

/// Why a scenario could not finish.
#[derive(Debug)]
pub enum Stuck {
    /// The master could not start, or ended.
    Master(String),
    /// The cluster kept exchanging messages at this instant without settling.
    Unsettled(Span),
}

impl fmt::Display for Stuck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Master(why) => write!(f, "the simulated master failed: {why}"),
            Self::Unsettled(at) => write!(f, "the simulated cluster did not settle at {at}"),
        }
    }
}

impl std::error::Error for Stuck {}

impl From<Fault> for Stuck {
    fn from(fault: Fault) -> Self {
        Self::Master(fault.to_string())
    }
}

/// Runs a scenario. Calls `on_step` for each of its moments, and for each time in between at which
/// something changed.
///
/// # Errors
/// [`Stuck`], which indicates a bug in mete and not in the scenario.
pub fn play(scenario: &Scenario, on_step: impl FnMut(Step)) -> Result<(), Stuck> {
    play_at(Pace::Skip, scenario, on_step)
}

/// Like [`play`], at this pace.
///
/// # Errors
/// As [`play`].
pub fn play_at(
    pace: Pace,
    scenario: &Scenario,
    mut on_step: impl FnMut(Step),
) -> Result<(), Stuck> {
    let mut cluster = Cluster::starting_at(scenario.start)?;
    cluster.pace = pace;
    for (number, moment) in scenario.moments.iter().enumerate() {
        cluster.advance_to(moment.at, &mut |cluster| {
            report_changes(cluster, &mut on_step)
        })?;
        cluster.perform(&moment.actions)?;
        on_step(cluster.observe(Some(number)));
    }
    cluster.advance_to(scenario.until, &mut |cluster| {
        report_changes(cluster, &mut on_step)
    })
}

fn report_changes(cluster: &mut Cluster, on_step: &mut impl FnMut(Step)) {
    cluster.changes().into_iter().for_each(on_step);
}

#[cfg(test)]
mod tests;
