//! The problems that agents report about their nodes. An unhealthy node gets no offers, but one
//! whose problems concern only devices does.
//!
//! They are not replicated: an agent repeats them when it registers, and a node without a
//! connected agent gets no offers anyway.

use mete_model::{AgentId, Timestamp};
use mete_proto::agent::v1::DeviceReport;

use mete_proto::release::{is_too_old, series};

use super::Agents;
use crate::event::LinkId;
use crate::leader::clock::Now;

/// Why a node is unhealthy.
#[derive(Clone, Debug)]
pub struct Unhealthy {
    /// When the agent first reported a problem on its current connection.
    pub since: Timestamp,
    /// Never empty.
    pub problems: Vec<String>,
}

/// An old agent keeps its tasks, but would ignore parts of a new one, such as its script.
fn outdated(version: &str) -> Option<String> {
    let is_old = is_too_old(series(version)?, series(env!("CARGO_PKG_VERSION"))?);
    is_old.then(|| {
        format!("its agent runs release {version}, which is too old for new tasks; upgrade it")
    })
}

impl Agents {
    pub(crate) fn unhealthy(&self, agent: AgentId) -> Option<&Unhealthy> {
        self.links
            .get(&self.presence.link(agent)?)?
            .unhealthy
            .as_ref()
    }

    pub(crate) fn device_report(&self, agent: AgentId) -> Option<&DeviceReport> {
        let link = self.links.get(&self.presence.link(agent)?)?;
        link.devices.as_deref()
    }

    pub(crate) fn set_device_report(&mut self, link: LinkId, report: DeviceReport) {
        if let Some(entry) = self.links.get_mut(&link) {
            entry.devices = Some(Box::new(report));
        }
    }

    /// Whether the agent is connected and healthy.
    pub(crate) fn is_available(&self, agent: AgentId) -> bool {
        self.is_connected(agent) && self.unhealthy(agent).is_none()
    }

    pub(crate) fn clock_moved(&mut self, by: i64) {
        for unhealthy in self
            .links
            .values_mut()
            .filter_map(|it| it.unhealthy.as_mut())
        {
            unhealthy.since.0 = unhealthy.since.0.saturating_add_signed(by);
        }
    }

    /// Stores a report. Returns the link's agent if it is admitted and became healthy or unhealthy.
    pub(crate) fn set_problems(
        &mut self,
        link: LinkId,
        mut problems: Vec<String>,
        now: Now,
    ) -> Option<AgentId> {
        let entry = self.links.get_mut(&link)?;
        problems.extend(outdated(&entry.hello.inventory.version));
        let since = entry.unhealthy.as_ref().map(|it| it.since);
        entry.unhealthy = (!problems.is_empty()).then(|| Unhealthy {
            since: since.unwrap_or(now.at),
            problems,
        });
        let object = &entry.hello.node_name;
        match (since, &entry.unhealthy) {
            (None, Some(unhealthy)) => {
                let problems = unhealthy.problems.join("; ");
                tracing::warn!(target: "mete::event", kind = "node_unhealthy", object, "{object}: unhealthy, so it gets no offers: {problems}");
            }
            (Some(_), None) => {
                tracing::info!(target: "mete::event", kind = "node_healthy", object, "{object}: healthy again")
            }
            _ => return None,
        }
        self.presence.agent(link)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_of_the_first_release_gets_no_tasks() {
        assert!(outdated("0.1.0").is_some_and(|it| it.contains("upgrade it")));
        assert_eq!(outdated(env!("CARGO_PKG_VERSION")), None);
    }
}
