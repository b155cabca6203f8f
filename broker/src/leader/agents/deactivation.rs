//! Deactivates the nodes whose agents ask for it, as they do when a prolog or epilog fails.
//!
//! Requests are not replicated: an agent repeats its request on each stream until it is answered.

use mete_proto::agent::v1::Deactivated;
use mete_proto::agent::v1::master_message::Message;
use mete_state::{Command, State};

use super::Agents;
use crate::event::LinkId;

const ACTOR: &str = "agent";

impl Agents {
    pub(crate) fn request_deactivation(&mut self, link: LinkId, reason: Option<String>) {
        match reason {
            Some(reason) => self.deactivation_requests.insert(link, reason),
            None => self.deactivation_requests.remove(&link),
        };
    }

    /// Answers the requests of nodes that are deactivated indefinitely. An earlier reason stays.
    pub(crate) fn confirm_deactivations(&mut self, state: &State) {
        self.deactivation_requests.retain(|link, _| {
            let Some(entry) = self.links.get(link) else {
                return false;
            };
            let current = entry.agent.and_then(|id| state.agent(id)?.deactivation());
            let answer = Message::Deactivated(Deactivated {});
            current.is_none_or(|it| it.until.is_some())
                || !entry.outbox.put(|queue| queue.push(answer))
        });
    }

    pub(super) fn requested_deactivation(&self) -> Option<Command> {
        self.deactivation_requests
            .iter()
            .find_map(|(link, reason)| {
                Some(Command::DeactivateAgent {
                    agent: self.presence.agent(*link)?,
                    pause: None,
                    reason: reason.clone(),
                    actor: ACTOR.to_owned(),
                })
            })
    }
}
