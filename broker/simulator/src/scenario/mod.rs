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

pub(crate) use cluster::Cluster;
pub use definition::{Moment, Scenario, ScenarioAction, Work};
pub use observe::{Earmark, Notice, Reclaimed, Refused, Step, Tasks, Waiting};

/// Why a scenario could not finish.
#[derive(Debug)]
pub enum Stuck {
    /// The master could not start, or ended.
    Master(String),
    /// The cluster kept exchanging messages at this instant without settling.
    Restless(Span),
}

impl fmt::Display for Stuck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Master(why) => write!(f, "the simulated master failed: {why}"),
            Self::Restless(at) => write!(f, "the simulated cluster did not settle at {at}"),
        }
    }
}

impl std::error::Error for Stuck {}

impl From<Fault> for Stuck {
    fn from(fault: Fault) -> Self {
        Self::Master(fault.to_string())
    }
}

/// Runs a scenario. Calls `tell` for each of its moments, and for each time in between at which
/// something changed.
///
/// # Errors
/// [`Stuck`], which indicates a bug in mete and not in the scenario.
pub fn play(scenario: &Scenario, mut tell: impl FnMut(Step)) -> Result<(), Stuck> {
    let mut cluster = Cluster::found()?;
    for (number, moment) in scenario.moments.iter().enumerate() {
        cluster.pass_until(moment.at, &mut |cluster| tell_news(cluster, &mut tell))?;
        cluster.carry_out(&moment.deeds)?;
        tell(cluster.look(Some(number)));
    }
    cluster.pass_until(scenario.until, &mut |cluster| tell_news(cluster, &mut tell))
}

fn tell_news(cluster: &mut Cluster, tell: &mut impl FnMut(Step)) {
    cluster.news().into_iter().for_each(tell);
}

#[cfg(test)]
mod tests;
