//! Judges a scenario by the properties that the users of a shared cluster rely on.
//!
//! The scenario runs on the real master. The judges read only what users see: nodes, roles, tasks, marks,
//! tickets and waiting reasons. They know no targets and no rule of the scheduler. A finding rests on
//! a concrete alternative, such as a placement without one victim. The searches for those are
//! greedy, so they can miss a fault but not invent one.

mod allocation;
mod comparisons;
mod generate;
mod history;
mod marks;
mod ownership;
mod progress;
mod recorder;
mod returns;
mod safety;
mod site;
mod stability;
mod tests;
mod truth;
mod victims;

pub(crate) use generate::{Workload, generate};
use history::History;
use mete_simulator::scenario::{Scenario, Stuck};

/// What users rely on. Where no schedule satisfies two of these, the earlier one wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Property {
    /// An owned task ends only for a higher band of its own role.
    Safety,
    /// Preemption comes to an end, and nothing starts only to be preempted.
    Stability,
    /// An owner gets what it owns on time.
    Return,
    /// Tasks are owned as far as the guarantees reach, and stay so.
    Marks,
    /// Victims are chosen by ownership, then band, then the work lost.
    Order,
    /// Every victim is needed.
    Necessity,
    /// Separate jobs fare like one array.
    Splitting,
    /// Idle roles and the names of roles do not matter.
    Independence,
    /// A job that fits eventually starts.
    Progress,
    /// Waiting reasons and quota plans are true.
    Truth,
}

impl Property {
    /// All of them, in order.
    pub(crate) const ALL: [Self; 10] = [
        Self::Safety,
        Self::Stability,
        Self::Return,
        Self::Marks,
        Self::Order,
        Self::Necessity,
        Self::Splitting,
        Self::Independence,
        Self::Progress,
        Self::Truth,
    ];

    fn violation(self, scenario: &Scenario, history: &History) -> Result<Option<String>, Stuck> {
        Ok(match self {
            Self::Stability => stability::check(history),
            Self::Return => returns::check(history),
            Self::Marks => marks::check(history),
            Self::Safety => safety::check(history),
            Self::Order => victims::check_order(history),
            Self::Necessity => victims::check_necessity(history),
            Self::Splitting => comparisons::check_splitting(scenario, history)?,
            Self::Independence => comparisons::check_independence(scenario, history)?,
            Self::Progress => progress::check(history),
            Self::Truth => truth::check(history),
        })
    }
}

/// Runs a scenario and describes one violation of each of `properties` that does not hold.
///
/// # Errors
/// The simulated cluster failed.
pub(crate) fn check(
    scenario: &Scenario,
    properties: &[Property],
) -> Result<Vec<(Property, String)>, Stuck> {
    let history = recorder::record(scenario)?;
    let mut findings = Vec::new();
    for &property in properties {
        let violation = property.violation(scenario, &history)?;
        findings.extend(violation.map(|detail| (property, detail)));
    }
    Ok(findings)
}

/// Runs a scenario and lists its tasks, tickets and waiting jobs whenever they change.
///
/// # Errors
/// The simulated cluster failed.
pub(crate) fn trace(scenario: &Scenario) -> Result<String, Stuck> {
    let (history, mut lines, mut last) = (recorder::record(scenario)?, Vec::new(), Vec::new());
    for frame in &history.frames {
        let list = |tasks| history::describe(&frame.site, tasks);
        let tickets = frame.tickets.iter().map(|it| {
            format!(
                "{} {} {} ends {}",
                it.id,
                it.cause,
                list(&it.slots),
                list(&it.victims)
            )
        });
        let waiting = frame
            .waiting
            .chunk_by(|one, other| one.reason == other.reason);
        let waiting =
            waiting.map(|it| format!("{} from {} {}", it.len(), it[0].job.id(), it[0].reason));
        let parts = vec![
            format!("running {}", list(&frame.running)),
            format!(
                "owned {:?}",
                frame
                    .marks
                    .iter()
                    .map(|(run, role)| format!("{run} {role}"))
                    .collect::<Vec<_>>()
            ),
            format!("tickets {}", tickets.collect::<Vec<_>>().join("; ")),
            format!("waiting {}", waiting.collect::<Vec<_>>().join(", ")),
        ];
        lines.extend(
            parts
                .iter()
                .filter(|it| !last.contains(*it))
                .map(|it| format!("{} {it}", frame.at)),
        );
        last = parts;
    }
    Ok(lines.join("\n"))
}
