//! Agent connections (links): registration, heartbeats, status reports and disconnection.

mod fencing;
pub mod flapping;
mod kills;
pub(crate) mod lease;
pub mod presence;
pub mod recovering;
pub mod replacements;

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::{AgentId, FrameworkId, Inventory, RunId, Span, Status};
use mete_proto::agent::v1::master_message::Message;
use mete_proto::agent::v1::{MasterBeacon, Redirect, Welcome};
use mete_proto::convert::write_run_ref;
use mete_proto::types::v1::RunRef;
use mete_state::command::AdmitAgent;
use mete_state::{AgentCondition, Command, Effect, Preview, State};

use crate::event::LinkId;
use crate::leader::agents::fencing::Rivals;
use crate::leader::agents::lease::{LeaseConfirmation, LeaseRound};
use crate::leader::applied::Waiting;
use crate::leader::dispatch::{Dispatched, discards};
use crate::leader::offers::book::RescindReason;
use crate::leader::preflight;
use crate::leader::{LeaderTerm, Now};
use crate::request::Refusal;
use crate::session::agent::AgentOutbox;

/// The highest status sequence number accepted from an agent. The master needs higher numbers for
/// the terminal statuses that it generates itself.
const MAX_SEQUENCE: u64 = u64::MAX / 2;

const MAX_STATUSES_PER_COMMAND: usize = 2_000;

/// Further runs to discard follow the welcome in separate messages.
const MAX_DISCARDS_PER_WELCOME: usize = 500;

/// One open stream of an agent.
#[derive(Debug)]
pub(crate) struct Link {
    outbox: Arc<AgentOutbox>,
    /// The agent's registration, with its latest inventory.
    pub(crate) hello: AdmitAgent,
    /// The first confirmation round that covers the registration.
    pub(crate) came: LeaseRound,
    /// Set once the agent is admitted.
    agent: Option<AgentId>,
    /// The agent's latest heartbeat number, and the round that covers it.
    progress: (u64, LeaseRound),
    /// The latest heartbeat that the round in flight covers, if `progress` is newer.
    polled: (u64, LeaseRound),
    /// The latest heartbeat that the leader may acknowledge.
    assured: u64,
    /// Statuses received but not proposed yet.
    statuses: Vec<(FrameworkId, Status)>,
    /// Other processes that asked for this agent's identity.
    pub(crate) rivals: Rivals,
}

impl Link {
    /// Rises with each heartbeat.
    pub(crate) fn progress(&self) -> u64 {
        self.progress.0
    }

    /// Advances the acknowledged heartbeat as far as confirmed rounds allow.
    fn settle(&mut self, assurance: &LeaseConfirmation) {
        for (progress, poll) in [self.polled, self.progress] {
            if assurance.covers(poll) {
                self.assured = progress;
            }
        }
    }

    fn progressed(&mut self, progress: u64, assurance: &LeaseConfirmation) {
        self.settle(assurance);
        if self.progress.1 != assurance.next() {
            self.polled = self.progress;
        }
        self.progress = (progress, assurance.next());
    }

    pub(crate) fn end(&self, why: &Refusal) {
        end_outbox(&self.outbox, why);
    }
}

/// Ends an agent's stream with the reason.
pub(crate) fn end_outbox(outbox: &AgentOutbox, why: &Refusal) {
    let leader = why.leader.as_ref();
    outbox.put(|queue| {
        queue.end(Redirect {
            code: why.code().as_str().to_owned(),
            detail: why.rejection.detail.clone(),
            leader_address: leader.map_or_else(String::new, |leader| leader.address.clone()),
            retry_after_ms: why.retry_after.map_or(0, |span| span.0),
        });
    });
}

impl LeaderTerm {
    pub(crate) fn hello(
        &mut self,
        link: LinkId,
        mut hello: AdmitAgent,
        outbox: Arc<AgentOutbox>,
        state: &State,
        now: Now,
    ) {
        if outbox.is_closed() {
            return;
        }
        if let Err(again_in) = self.presence.admit(now.monotonic) {
            let detail = "too many agents are connecting at once; retry later";
            end_outbox(&outbox, &Refusal::busy(detail, Span(again_in)));
            return;
        }
        // An agent that was removed for good registers as a new one, and its old runs are
        // discarded.
        let known = state.agent_of_key(hello.node_key);
        let known = known.filter(|known| known.condition != AgentCondition::Gone);
        let known = known.map(|known| known.id);
        hello.agent = known.unwrap_or_else(|| self.mint.agent());
        if let Some(refusal) = self.fence_agent(&hello, state, now) {
            tracing::warn!(node = %hello.node_name, %refusal, "refused a second agent for a node");
            end_outbox(&outbox, &refusal);
            return;
        }
        let came = self.assurance.next();
        let entry = Link {
            outbox,
            hello: hello.clone(),
            came,
            agent: None,
            progress: (0, LeaseRound::default()),
            polled: (0, LeaseRound::default()),
            assured: 0,
            statuses: Vec::new(),
            rivals: Rivals::default(),
        };
        self.links.insert(link, entry);
        if known.is_some() {
            // A returning agent usually changes nothing, so check it once, after confirmation.
            self.welcome_when_confirmed(link);
        } else {
            self.admit(link, hello, state, now);
        }
    }

    /// Proposes the admission, unless it changes nothing.
    pub(crate) fn admit(&mut self, link: LinkId, hello: AdmitAgent, state: &State, now: Now) {
        let known = hello.agent;
        // Only a confirmed leader may welcome an agent. A commit or a quorum read confirms it.
        let is_assured = self
            .links
            .get(&link)
            .is_none_or(|entry| entry.agent.is_some() || self.assurance.covers(entry.came));
        let command = Command::AdmitAgent(hello);
        let (command, checked) = self.check(state, command, now);
        match checked {
            Err(refusal) => self.reject_link(link, &refusal),
            Ok(Preview::NoChange(_) | Preview::Repeat { .. }) if !is_assured => {
                self.welcome_when_confirmed(link);
            }
            Ok(Preview::NoChange(mete_state::Verdict::Admitted { agent, discard })) => {
                self.welcome(link, agent, &discard, state, now);
            }
            Ok(Preview::NoChange(_) | Preview::Repeat { .. }) => {
                self.welcome(link, known, &[], state, now);
            }
            Ok(Preview::Change) => {
                self.log(command, now, Waiting::Admit { link });
            }
        }
    }

    fn reject_link(&mut self, link: LinkId, refusal: &Refusal) {
        if let Some(link) = self.links.remove(&link) {
            tracing::warn!(node = %link.hello.node_name, %refusal, "refused to register an agent");
            link.end(refusal);
        }
    }

    /// The admission was rejected when it applied.
    pub(crate) fn admission_refused(&mut self, link: LinkId, refusal: &Refusal) {
        self.reject_link(link, refusal);
    }

    /// Welcomes an admitted agent and sends it everything that it is owed.
    pub(crate) fn welcome(
        &mut self,
        link: LinkId,
        agent: AgentId,
        discard: &[(FrameworkId, RunId)],
        state: &State,
        now: Now,
    ) {
        let Some(entry) = self.links.get_mut(&link) else {
            return;
        };
        let is_first = entry.agent.is_none();
        entry.agent = Some(agent);
        if is_first {
            let mut discard: Vec<RunRef> = discard
                .iter()
                .map(|(framework, run)| write_run_ref(*framework, run))
                .collect();
            let rest = discard.split_off(discard.len().min(MAX_DISCARDS_PER_WELCOME));
            let welcome = Welcome {
                agent_id: agent.to_string(),
                term: self.term,
                beacon_ms: self.timing.beacon.0,
                discard,
                masters: self.masters.clone(),
            };
            entry.outbox.put(|queue| {
                queue.open(
                    [Message::Welcome(welcome)]
                        .into_iter()
                        .chain(discards(rest)),
                );
            });
            let due = now.monotonic.after(self.timing.beacon.0);
            self.beacons.push_back((due, link));
        }
        if self.presence.is_awaited(agent) {
            self.returning.back(agent, state.revision());
            self.tell_ready(agent, state, now);
        }
        if let Some(older) = self.presence.here(agent, link, now.monotonic)
            && older != link
            && let Some(older) = self.links.remove(&older)
        {
            let refusal = Refusal::new(
                mete_model::Code::StaleIncarnation,
                "a newer connection from the same agent replaced this one",
            );
            older.end(&refusal);
            self.flapping.lost(agent, now);
        }
        self.stale.agent(agent);
        self.send_owed_to_agent(agent, state);
    }

    /// Tells frameworks that a recovering agent is ready. Its return logs no command, so no effect
    /// would tell them.
    fn tell_ready(&mut self, agent: AgentId, state: &State, now: Now) {
        let condition = AgentCondition::Ready;
        let mut frameworks: Vec<FrameworkId> =
            state.names_on(agent).map(|(name, _)| *name).collect();
        // Runs are sorted by framework, so duplicates are adjacent.
        frameworks.dedup();
        let mut dispatched = Dispatched::default();
        for framework in frameworks {
            let effect = Effect::TellAgent {
                framework,
                agent,
                condition,
            };
            dispatched.add(state, state.revision(), &effect);
        }
        for (framework, events) in dispatched.frameworks {
            self.send_to_framework(framework, events, now);
        }
    }

    /// Resends everything that the agent is owed. Agents ignore duplicates.
    fn send_owed_to_agent(&mut self, agent: AgentId, state: &State) {
        let mut dispatched = Dispatched::default();
        for effect in state.owed_to_agent(agent) {
            dispatched.add(state, state.revision(), &effect);
        }
        self.send_to_agents(dispatched.agents);
    }

    /// Queues messages for agents. Messages for a full outbox or a disconnected agent are dropped
    /// and recomputed from the state later.
    pub(crate) fn send_to_agents(
        &mut self,
        batches: BTreeMap<AgentId, crate::leader::dispatch::ToAgent>,
    ) {
        for (agent, batch) in batches {
            let Some(link) = self.presence.link(agent) else {
                continue;
            };
            let Some(link) = self.links.get(&link) else {
                continue;
            };
            let (dropped, is_owed) = link.outbox.put(|queue| {
                let (mut dropped, mut is_owed): (u64, bool) = (0, true);
                for message in batch.into_messages() {
                    let discards = matches!(message, Message::DiscardRuns(_));
                    if !queue.push(message) {
                        dropped = dropped.saturating_add(1);
                        is_owed = is_owed && !discards;
                    }
                }
                (dropped, is_owed)
            });
            if !is_owed {
                // Discards cannot be recomputed from the state, only from a new registration.
                let detail = "the agent reads its messages too slowly; the master resends them \
                     when it reconnects";
                link.end(&Refusal::busy(detail, Span::seconds(1)));
            }
            self.counters.outbox_overflows = self.counters.outbox_overflows.saturating_add(dropped);
        }
    }

    pub(crate) fn agent_drained(&mut self, link: LinkId, state: &State) {
        if let Some(agent) = self.presence.agent(link) {
            self.send_owed_to_agent(agent, state);
        }
    }

    pub(crate) fn statuses(
        &mut self,
        link: LinkId,
        mut statuses: Vec<(FrameworkId, Status)>,
        now: Now,
    ) {
        let received = statuses.len();
        statuses.retain(|(_, status)| status.sequence <= MAX_SEQUENCE);
        if statuses.len() < received {
            tracing::warn!(
                ?link,
                "ignored agent statuses with out-of-range sequence numbers"
            );
        }
        // The link is not admitted or was replaced. The agent resends on its next one.
        if self.presence.agent(link).is_none() {
            return;
        }
        if let Some(entry) = self.links.get_mut(&link) {
            if statuses.is_empty() {
                return;
            }
            if entry.statuses.is_empty() {
                self.status_links.push((link, now));
            }
            entry.statuses.extend(statuses);
        }
    }

    /// Proposes the buffered statuses, one command per agent.
    pub(crate) fn flush_statuses(&mut self) {
        for (link, now) in std::mem::take(&mut self.status_links) {
            let Some(agent) = self.presence.agent(link) else {
                continue;
            };
            let Some(entry) = self.links.get_mut(&link) else {
                continue;
            };
            let mut statuses = std::mem::take(&mut entry.statuses);
            while !statuses.is_empty() {
                let rest = statuses.split_off(statuses.len().min(MAX_STATUSES_PER_COMMAND));
                let count = u64::try_from(statuses.len()).unwrap_or(u64::MAX);
                let command = Command::RecordStatuses { agent, statuses };
                self.log(command, now, Waiting::Statuses { link, count });
                statuses = rest;
            }
        }
    }

    pub(crate) fn beacon(&mut self, link: LinkId, progress: u64, now: Now) {
        let Some(entry) = self.links.get_mut(&link) else {
            return;
        };
        // A heartbeat without progress comes from the network thread, not the work loop.
        if progress > entry.progress.0 {
            entry.progressed(progress, &self.assurance);
            self.presence.heard(link, now.monotonic);
        }
    }

    pub(crate) fn inventory(
        &mut self,
        link: LinkId,
        inventory: Inventory,
        state: &State,
        now: Now,
    ) {
        let Some(agent) = self.presence.agent(link) else {
            return;
        };
        let Some(entry) = self.links.get_mut(&link) else {
            return;
        };
        entry.hello.inventory = inventory;
        self.admit_again(agent, state, now);
    }

    /// Admits a connected agent again, because its inventory changed or it returned while it was
    /// being marked unreachable.
    pub(crate) fn admit_again(&mut self, agent: AgentId, state: &State, now: Now) {
        let Some(link) = self.presence.link(agent) else {
            return;
        };
        let Some(entry) = self.links.get(&link) else {
            return;
        };
        let mut hello = entry.hello.clone();
        hello.agent = agent;
        // Its tasks have not changed, so the state knows what it holds.
        hello.held = preflight::held_by_state(state, agent);
        self.admit(link, hello, state, now);
    }

    pub(crate) fn agent_closed(&mut self, link: LinkId, now: Now) {
        let link_was = self.links.remove(&link);
        let ended_here = link_was.is_some_and(|link| link.outbox.put(|queue| queue.is_ended()));
        if let Some(agent) = self.presence.closed(link) {
            if !ended_here {
                self.flapping.lost(agent, now);
            }
            self.agent_is_away(agent, now);
        }
    }

    /// Rescinds the open offers of a disconnected agent.
    fn agent_is_away(&mut self, agent: AgentId, now: Now) {
        let open = self.book.open_of_agent(agent);
        self.rescind(&open, RescindReason::Agent, now);
        self.stale.agent(agent);
    }

    /// Marks agents unreachable whose heartbeats have timed out.
    pub(crate) fn declare_unreachable(&mut self, state: &State, now: Now) {
        for agent in self.presence.overdue(now.monotonic) {
            if self.losses.is_agent_in_flight(agent) {
                continue;
            }
            if let Some(link) = self.presence.silent(agent)
                && let Some(link) = self.links.remove(&link)
            {
                let detail = "the agent's heartbeat timed out";
                link.end(&Refusal::new(mete_model::Code::Unreachable, detail));
                self.flapping.lost(agent, now);
            }
            self.agent_is_away(agent, now);
            let is_ready = state
                .agent(agent)
                .is_some_and(|agent| agent.condition == AgentCondition::Ready);
            if is_ready {
                self.losses.log_agent(agent);
                let condition = AgentCondition::Unreachable;
                let command = Command::SetAgentCondition { agent, condition };
                self.log(command, now, Waiting::Lost(agent));
            } else {
                self.presence.forget(agent);
                self.returning.lost(agent);
            }
        }
    }

    /// An operator has removed the agent.
    pub(crate) fn agent_removed(&mut self, agent: AgentId, now: Now) {
        if let Some(link) = self.presence.forget(agent)
            && let Some(link) = self.links.remove(&link)
        {
            let detail = "an operator removed this node permanently";
            link.end(&Refusal::new(mete_model::Code::GoneByOperator, detail));
        }
        self.declines.forget_agent(agent);
        self.flapping.forget(agent);
        self.returning.lost(agent);
        self.agent_is_away(agent, now);
    }

    pub(crate) fn send_beacons(&mut self, now: Now) {
        let next = now.monotonic.after(self.timing.beacon.0);
        while let Some((due, link)) = self.beacons.front().copied()
            && due <= now.monotonic
        {
            self.beacons.pop_front();
            // A closed link leaves the queue.
            if let Some(entry) = self.links.get_mut(&link) {
                entry.settle(&self.assurance);
                let beacon = MasterBeacon {
                    term: self.term,
                    heard: Some(entry.assured),
                };
                entry
                    .outbox
                    .put(|queue| queue.push(Message::Beacon(beacon)));
                self.beacons.push_back((next, link));
            }
        }
    }
}
