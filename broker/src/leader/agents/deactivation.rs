//! Deactivates the nodes whose agents ask for it, as they do when a prolog or epilog fails.
//!
//! Only an isolated failure lasts until an operator ends it. Failures on several nodes suggest a
//! shared cause, such as one job or a file server, so the further nodes only pause.
//!
//! Requests are not replicated: an agent repeats its request on each stream until it is answered.

use mete_model::{AgentId, Span, Timestamp};
use mete_proto::agent::v1::Deactivated;
use mete_proto::agent::v1::master_message::Message;
use mete_state::{AgentCondition, Command, State};

use super::Agents;
use super::replacements::is_mass_outage;
use crate::event::LinkId;

/// The actor of a deactivation that the node asked for.
pub(crate) const ACTOR: &str = "agent";

/// Failures on different nodes within this time count as related.
const WINDOW: Span = Span::minutes(30);

const MAX_REQUESTS_AT_ONCE: usize = 256;

impl Agents {
    pub(crate) fn request_deactivation(&mut self, link: LinkId, reason: Option<String>) {
        match reason {
            Some(reason) => self.deactivation_requests.insert(link, reason),
            None => self.deactivation_requests.remove(&link),
        };
    }

    /// Answers the agent's request if it has been met. An operator's earlier reason stays.
    /// Returns whether it has been met.
    pub(crate) fn confirm_deactivation(&mut self, agent: AgentId, state: &State) -> bool {
        let current = state.agent(agent).and_then(|it| it.deactivation());
        // An uncordon would return the node to service.
        let current = current.filter(|it| it.actor != mete_state::Drain::CORDON);
        let is_met = current.is_some_and(|it| it.until.is_none() || it.actor == ACTOR);
        if is_met
            && let Some(link) = self.presence.link(agent)
            && self.deactivation_requests.contains_key(&link)
            && let Some(entry) = self.links.get(&link)
            && entry
                .outbox
                .put(|queue| queue.push(Message::Deactivated(Deactivated {})))
        {
            self.deactivation_requests.remove(&link);
        }
        is_met
    }

    pub(super) fn requested_deactivations(
        &mut self,
        state: &State,
        now: Timestamp,
    ) -> Vec<Command> {
        self.deactivation_requests
            .retain(|link, _| self.links.contains_key(link));
        let requests: Vec<(AgentId, String)> = self
            .deactivation_requests
            .iter()
            .filter_map(|(link, reason)| Some((self.presence.agent(*link)?, reason.clone())))
            .take(MAX_REQUESTS_AT_ONCE)
            .collect();
        let mut commands: Vec<Command> = Vec::new();
        for (agent, reason) in requests {
            if self.confirm_deactivation(agent, state) {
                continue;
            }
            let is_shared = !commands.is_empty() || !is_isolated(agent, state, now);
            // One user's failures do not make the pauses longer.
            let times = state
                .agent(agent)
                .filter(|_| self.failed_starts.affects_several_users(agent))
                .map_or(0, |it| it.activity.times(now));
            commands.push(Command::DeactivateAgent {
                agent,
                pause: is_shared.then(|| self.timing.flaps.pause_after(times)),
                reason,
                actor: ACTOR.to_owned(),
            });
        }
        commands
    }
}

/// Whether no other node has failed recently, and few are still deactivated for earlier failures.
fn is_isolated(agent: AgentId, state: &State, now: Timestamp) -> bool {
    let others = state
        .agents()
        .filter(|it| it.id != agent && it.condition != AgentCondition::Gone)
        .filter_map(|it| it.activity.last())
        .filter(|it| it.actor == ACTOR);
    let mut deactivated = 1;
    for other in others {
        if now < other.until.unwrap_or(other.since).after(WINDOW) {
            return false;
        }
        deactivated += usize::from(other.ended.is_none());
    }
    let (_, agents) = state.unreachable_agents();
    !is_mass_outage(deactivated, agents)
}
