//! The leader's connections to agents (links): registration, heartbeats, status reports and
//! disconnection.
//!
//! `Agents` decides what to send and when an agent has failed, but proposes nothing itself.

pub(crate) mod deactivation;
pub(crate) mod failed_starts;
mod fencing;
pub mod flapping;
pub mod health;
mod kills;
pub(crate) mod lease;
pub mod presence;
mod reclaims;
pub mod recovering;
pub mod replacements;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use mete_model::{AgentId, Code, FrameworkId, Inventory, RunId, Span, Status, Timestamp};
use mete_proto::agent::v1::master_message::Message;
use mete_proto::agent::v1::{MasterBeacon, Redirect, Welcome};
use mete_proto::convert::write_run_ref;
use mete_proto::types::v1::{HostLoad, RunRef};
use mete_state::command::{AdmitAgent, HeldRun};
use mete_state::{AgentCondition, Command, State};

use crate::config::Timing;
use crate::event::{LinkId, Monotonic};
use crate::ids::IdSource;
use crate::leader::clock::Now;
use crate::leader::counters::Counters;
use crate::leader::dispatch::{Dispatched, ToAgent, discards};
use crate::request::Refusal;
use crate::session::agent::AgentOutbox;
use failed_starts::FailedStarts;
use fencing::Rivals;
use flapping::Flapping;
use lease::{LeaseConfirmation, LeaseRound};
use presence::Presence;
use reclaims::Reclaims;
use recovering::RecoveringAgents;
use replacements::Replacements;

/// The highest status sequence number accepted from an agent. The master needs higher numbers for
/// the terminal statuses that it generates itself.
const MAX_SEQUENCE: u64 = u64::MAX / 2;

const MAX_STATUSES_PER_COMMAND: usize = 2_000;

/// Further runs to discard follow the welcome in separate messages.
const MAX_DISCARDS_PER_WELCOME: usize = 500;

/// One open stream of an agent.
#[derive(Debug)]
struct Link {
    outbox: Arc<AgentOutbox>,
    /// The agent's registration, with its latest inventory.
    hello: AdmitAgent,
    /// The first confirmation round that covers the registration.
    registration_round: LeaseRound,
    /// Set once the agent is admitted.
    agent: Option<AgentId>,
    /// The agent's latest heartbeat number, and the round that covers it.
    progress: (u64, LeaseRound),
    /// The latest heartbeat that the round in flight covers, if `progress` is newer.
    polled: (u64, LeaseRound),
    /// The latest heartbeat that the leader may acknowledge.
    confirmed_progress: u64,
    /// The last contact before this link, if the agent was unreachable.
    last_contact: Option<Timestamp>,
    /// Statuses received but not proposed yet.
    statuses: Vec<(FrameworkId, Status)>,
    /// Other processes that tried to register with this agent's identity.
    rivals: Rivals,
    unhealthy: Option<health::Unhealthy>,
    devices: Option<Box<mete_proto::agent::v1::DeviceReport>>,
    load: Option<HostLoad>,
}

impl Link {
    /// Advances the acknowledged heartbeat as far as confirmed rounds allow.
    fn settle(&mut self, lease: &LeaseConfirmation) {
        for (progress, poll) in [self.polled, self.progress] {
            if lease.covers(poll) {
                self.confirmed_progress = progress;
            }
        }
    }

    fn end(&self, why: &Refusal) {
        end_outbox(&self.outbox, why);
    }

    fn progressed(&mut self, progress: u64, lease: &LeaseConfirmation) {
        self.settle(lease);
        if self.progress.1 != lease.next() {
            self.polled = self.progress;
        }
        self.progress = (progress, lease.next());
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

/// The first result of a registration.
pub(crate) enum Arrival {
    /// The link is closed.
    Refused,
    /// The state knows the agent.
    Known,
    New,
}

/// The agents' links, and what this leader knows about their liveness.
#[derive(Debug)]
pub(crate) struct Agents {
    term: u64,
    timing: Timing,
    links: BTreeMap<LinkId, Link>,
    /// The reasons of the agents that have asked to be deactivated.
    deactivation_requests: BTreeMap<LinkId, String>,
    /// When each admitted link is due its next heartbeat. All links share one interval, so the
    /// queue is sorted and only its front is examined.
    beacons: VecDeque<(Monotonic, LinkId)>,
    /// Links with buffered statuses, in order of arrival.
    status_links: Vec<(LinkId, Now)>,
    presence: Presence,
    recovering: RecoveringAgents,
    lease: LeaseConfirmation,
    flapping: Flapping,
    pub(super) failed_starts: FailedStarts,
    replacements: Replacements,
    /// The last list sent to each agent that has pending evictions.
    reclaims: BTreeMap<AgentId, Reclaims>,
}

impl Agents {
    /// Every agent that is ready in the state starts out as recovering.
    pub(crate) fn begin(term: u64, timing: Timing, state: &State, now: Now) -> Self {
        Self {
            term,
            timing,
            links: BTreeMap::new(),
            beacons: VecDeque::new(),
            status_links: Vec::new(),
            presence: Presence::new(timing.presence(), now.monotonic, ready_agents(state)),
            recovering: RecoveringAgents::begin(ready_agents(state)),
            lease: LeaseConfirmation::default(),
            deactivation_requests: BTreeMap::new(),
            reclaims: BTreeMap::new(),
            failed_starts: FailedStarts::default(),
            flapping: Flapping::begin(timing.flaps, now),
            replacements: Replacements::begin(now, timing.silence.0),
        }
    }

    pub(crate) fn presence(&self) -> &Presence {
        &self.presence
    }

    pub(crate) fn recovering(&self) -> &RecoveringAgents {
        &self.recovering
    }

    pub(crate) fn is_connected(&self, agent: AgentId) -> bool {
        self.presence.link(agent).is_some()
    }

    /// Opens a link unless the rate limit or fencing refuses it, and fills in the agent's id.
    pub(crate) fn open_link(
        &mut self,
        link: LinkId,
        hello: &mut AdmitAgent,
        outbox: Arc<AgentOutbox>,
        mint: &mut dyn IdSource,
        state: &State,
        now: Now,
    ) -> Arrival {
        if outbox.is_closed() {
            return Arrival::Refused;
        }
        if let Err(retry_in) = self.presence.admit(now.monotonic) {
            let detail = "too many agents are connecting at once; retry later";
            end_outbox(&outbox, &Refusal::busy(detail, Span(retry_in)));
            return Arrival::Refused;
        }
        // An agent that was removed for good registers as a new one, and its old runs are
        // discarded.
        let existing = state.agent_of_key(hello.node_key);
        let existing = existing.filter(|existing| existing.condition != AgentCondition::Gone);
        let existing = existing.map(|existing| existing.id);
        hello.agent = existing.unwrap_or_else(|| mint.agent());
        if let Some(refusal) = self.fence_agent(hello, state, now) {
            tracing::warn!(node = %hello.node_name, %refusal, "refused a second agent for a node");
            end_outbox(&outbox, &refusal);
            return Arrival::Refused;
        }
        let registration_round = self.lease.next();
        let entry = Link {
            outbox,
            hello: hello.clone(),
            registration_round,
            agent: None,
            progress: (0, LeaseRound::default()),
            polled: (0, LeaseRound::default()),
            confirmed_progress: 0,
            last_contact: state.last_contact(hello.agent),
            statuses: Vec::new(),
            rivals: Rivals::default(),
            unhealthy: None,
            devices: None,
            load: None,
        };
        self.links.insert(link, entry);
        if existing.is_some() {
            Arrival::Known
        } else {
            Arrival::New
        }
    }

    /// Closes a link whose registration or statuses were refused.
    pub(crate) fn reject_link(&mut self, link: LinkId, refusal: &Refusal) {
        if let Some(link) = self.links.remove(&link) {
            tracing::warn!(node = %link.hello.node_name, %refusal, "refused to register an agent");
            link.end(refusal);
        }
    }

    /// Sends the welcome to an admitted agent, unless it has one. Returns false if the link has
    /// closed.
    pub(crate) fn send_welcome(
        &mut self,
        link: LinkId,
        agent: AgentId,
        discard: &[(FrameworkId, RunId)],
        masters: &[String],
        state: &State,
        now: Now,
    ) -> bool {
        let Some(entry) = self.links.get_mut(&link) else {
            return false;
        };
        let is_first = entry.agent.is_none();
        entry.agent = Some(agent);
        if is_first {
            let mut discard: Vec<RunRef> = discard
                .iter()
                .map(|(framework, run)| write_run_ref(*framework, run))
                .collect();
            let rest = discard.split_off(discard.len().min(MAX_DISCARDS_PER_WELCOME));
            let reclaims = Reclaims::on(agent, state);
            let welcome = Welcome {
                agent_id: agent.to_string(),
                term: self.term,
                beacon_ms: self.timing.beacon.0,
                discard,
                masters: masters.to_vec(),
                // The RPC layer fills this in.
                recall: Vec::new(),
                reclaims: reclaims.write(now),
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
            self.record_reclaims(agent, reclaims);
        }
        true
    }

    /// Records the return of a recovering agent; false if it was not recovering.
    pub(crate) fn recover(&mut self, agent: AgentId, revision: u64) -> bool {
        let is_awaited = self.presence.is_awaited(agent);
        if is_awaited {
            self.recovering.reconnected(agent, revision);
        }
        is_awaited
    }

    /// Makes this the agent's link, and closes its previous one.
    pub(crate) fn connect(&mut self, agent: AgentId, link: LinkId, now: Now) {
        if let Some(older) = self.presence.connect(agent, link, now.monotonic)
            && older != link
            && let Some(older) = self.links.remove(&older)
        {
            let refusal = Refusal::new(
                Code::StaleIncarnation,
                "a newer connection from the same agent replaced this one",
            );
            older.end(&refusal);
            self.flapping.lost(agent, now);
        }
    }

    /// Connects an agent without a link, for a dry run.
    pub(crate) fn connect_simulated(&mut self, agent: AgentId, link: LinkId, now: Now) {
        self.presence.connect(agent, link, now.monotonic);
    }

    /// Resends every message that the agent may have missed. Agents ignore duplicates.
    pub(crate) fn resend_pending(&self, agent: AgentId, state: &State, counters: &mut Counters) {
        let mut dispatched = Dispatched::default();
        for effect in state.owed_to_agent(agent) {
            dispatched.add(state, state.revision(), &effect);
        }
        self.send(dispatched.agents, counters);
    }

    /// Queues messages for agents. Messages for a full outbox or a disconnected agent are dropped
    /// and recomputed from the state later.
    pub(crate) fn send(&self, batches: BTreeMap<AgentId, ToAgent>, counters: &mut Counters) {
        for (agent, batch) in batches {
            let Some(link) = self.presence.link(agent) else {
                continue;
            };
            let Some(link) = self.links.get(&link) else {
                continue;
            };
            let (dropped, can_resend) = link.outbox.put(|queue| {
                let (mut dropped, mut can_resend): (u64, bool) = (0, true);
                for message in batch.into_messages() {
                    let discards = matches!(message, Message::DiscardRuns(_));
                    if !queue.push(message) {
                        dropped = dropped.saturating_add(1);
                        can_resend = can_resend && !discards;
                    }
                }
                (dropped, can_resend)
            });
            if !can_resend {
                // Discards cannot be recomputed from the state, only from a new registration.
                let detail = "the agent reads its messages too slowly; the master resends them \
                     when it reconnects";
                link.end(&Refusal::busy(detail, Span::seconds(1)));
            }
            counters.outbox_overflows = counters.outbox_overflows.saturating_add(dropped);
        }
    }

    /// Buffers statuses until [`Self::flush_statuses`].
    pub(crate) fn buffer_statuses(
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
            for (_, status) in &mut statuses {
                // The agent cannot know when its node went down, and dates the loss by its restart.
                if status.reason == Some(Code::NodeRebooted) && status.exit.is_none() {
                    status.at = entry.last_contact.unwrap_or(status.at);
                }
            }
            entry.statuses.extend(statuses);
        }
    }

    pub(crate) fn has_statuses(&self) -> bool {
        !self.status_links.is_empty()
    }

    /// Passes the buffered statuses to `propose` as commands, each with its time of arrival, its
    /// link and its number of statuses.
    pub(crate) fn flush_statuses(&mut self, mut propose: impl FnMut(Command, Now, LinkId, u64)) {
        for (link, now) in std::mem::take(&mut self.status_links) {
            let Some(agent) = self.presence.agent(link) else {
                continue;
            };
            let Some(entry) = self.links.get_mut(&link) else {
                continue;
            };
            let mut statuses = std::mem::take(&mut entry.statuses);
            while !statuses.is_empty() {
                let first = statuses.iter().take(MAX_STATUSES_PER_COMMAND);
                let len = mete_model::StatusDetails::batch_len(first.map(|it| &it.1.details));
                let rest = statuses.split_off(len);
                let count = u64::try_from(statuses.len()).unwrap_or(u64::MAX);
                let command = Command::RecordStatuses { agent, statuses };
                propose(command, now, link, count);
                statuses = rest;
            }
        }
    }

    pub(crate) fn receive_heartbeat(&mut self, link: LinkId, progress: u64, now: Now) {
        let Some(entry) = self.links.get_mut(&link) else {
            return;
        };
        // A heartbeat without progress comes from the network thread, not the work loop.
        if progress > entry.progress.0 {
            entry.progressed(progress, &self.lease);
            self.presence.record_heartbeat(link, now.monotonic);
        }
    }

    pub(crate) fn set_load(&mut self, link: LinkId, load: HostLoad) {
        if let Some(entry) = self.links.get_mut(&link) {
            entry.load = Some(load);
        }
    }

    pub(crate) fn load(&self, agent: AgentId) -> Option<HostLoad> {
        self.links.get(&self.presence.link(agent)?)?.load
    }

    pub(crate) fn send_heartbeats(&mut self, state: &State, now: Now) {
        let next = now.monotonic.after(self.timing.beacon.0);
        while let Some((due, link)) = self.beacons.front().copied()
            && due <= now.monotonic
        {
            self.beacons.pop_front();
            // A closed link leaves the queue.
            if let Some(entry) = self.links.get_mut(&link) {
                entry.settle(&self.lease);
                let beacon = MasterBeacon {
                    term: self.term,
                    heard: Some(entry.confirmed_progress),
                    idle_gpu_warn_ms: Some(state.idle_gpu_warning().unwrap_or_default().0),
                };
                entry
                    .outbox
                    .put(|queue| queue.push(Message::Beacon(beacon)));
                self.beacons.push_back((next, link));
            }
        }
    }

    /// Stores a new inventory. Returns the link's agent, if it is admitted.
    pub(crate) fn set_inventory(&mut self, link: LinkId, inventory: Inventory) -> Option<AgentId> {
        let agent = self.presence.agent(link)?;
        self.links.get_mut(&link)?.hello.inventory = inventory;
        Some(agent)
    }

    /// A new registration for a connected agent.
    pub(crate) fn readmission(
        &self,
        agent: AgentId,
        state: &State,
    ) -> Option<(LinkId, AdmitAgent)> {
        let link = self.presence.link(agent)?;
        let mut hello = self.links.get(&link)?.hello.clone();
        hello.agent = agent;
        // Its tasks have not changed, so the state knows what it holds.
        hello.held = held_by_state(state, agent);
        Some((link, hello))
    }

    /// Forgets a closed link. Returns its agent if that is now disconnected.
    pub(crate) fn link_closed(&mut self, link: LinkId, now: Now) -> Option<AgentId> {
        let closed = self.links.remove(&link);
        let closed_by_master = closed.is_some_and(|link| link.outbox.put(|queue| queue.is_ended()));
        let agent = self.presence.closed(link)?;
        if !closed_by_master {
            self.flapping.lost(agent, now);
        }
        Some(agent)
    }

    /// The leader was behind. That time is not silence, and a link lost before `reconnect_by` is not flapping.
    pub(crate) fn excuse(&mut self, stalled: Span, reconnect_by: Monotonic) {
        self.presence.pause(stalled.0);
        self.flapping.excused_until = reconnect_by;
    }

    /// Starts the heartbeat timeout for ready agents that are not tracked.
    pub(crate) fn track_ready(&mut self, state: &State, now: Now) {
        self.presence
            .await_others(ready_agents(state), now.monotonic);
    }

    /// Closes the link of an agent whose heartbeat has timed out.
    pub(crate) fn time_out(&mut self, agent: AgentId, now: Now) {
        if let Some(link) = self.presence.silent(agent)
            && let Some(link) = self.links.remove(&link)
        {
            let detail = "the agent's heartbeat timed out";
            link.end(&Refusal::new(Code::Unreachable, detail));
            self.flapping.lost(agent, now);
        }
    }

    /// Stops tracking a disconnected agent that the state does not list as ready.
    pub(crate) fn untrack(&mut self, agent: AgentId) {
        self.presence.forget(agent);
        self.recovering.lost(agent);
    }

    /// The log has marked the agent unreachable.
    pub(crate) fn marked_unreachable(&mut self, agent: AgentId, now: Now) {
        self.presence.lost(agent);
        self.recovering.lost(agent);
        self.replacements.lost(agent, now);
    }

    /// The log has admitted the agent or marked it gone.
    pub(crate) fn clear_unreachable(&mut self, agent: AgentId) {
        self.replacements.found(agent);
    }

    /// An operator has reactivated the agent.
    pub(crate) fn reactivated(&mut self, agent: AgentId) {
        self.failed_starts.forget(agent);
        self.flapping.forget(agent);
    }

    /// An operator has removed the agent.
    pub(crate) fn removed(&mut self, agent: AgentId) {
        if let Some(link) = self.presence.forget(agent)
            && let Some(link) = self.links.remove(&link)
        {
            let detail = "an operator removed this node permanently";
            link.end(&Refusal::new(Code::GoneByOperator, detail));
        }
        self.replacements.found(agent);
        self.failed_starts.forget(agent);
        self.flapping.forget(agent);
        self.recovering.lost(agent);
    }

    /// The next commands that deactivate agents that flap, fail starts or have asked for it.
    pub(crate) fn next_deactivations(&mut self, state: &State, now: Now) -> Vec<Command> {
        let failing = self
            .failed_starts
            .review(&self.timing, state, now.monotonic);
        let mut commands = Vec::from_iter(self.flapping.next_deactivation(state, now).or(failing));
        commands.extend(self.requested_deactivations(state, now.at));
        commands
    }

    /// See [`Replacements::next_agent`].
    pub(crate) fn next_replaceable(&mut self, state: &State, now: Now) -> Option<AgentId> {
        self.replacements
            .next_agent(&self.presence, self.timing.silence, state, now)
    }

    /// Closes every link at the end of the term.
    pub(crate) fn end_all(&self, why: &Refusal) {
        for link in self.links.values() {
            link.end(why);
        }
    }
}

fn ready_agents(state: &State) -> impl Iterator<Item = AgentId> {
    let ready = state
        .agents()
        .filter(|agent| agent.condition == AgentCondition::Ready);
    ready.map(|agent| agent.id)
}

/// The runs that the state records on an agent.
fn held_by_state(state: &State, agent: AgentId) -> Vec<HeldRun> {
    let held = state.runs_on(agent).map(|run| HeldRun {
        framework: run.framework,
        run: run.id.clone(),
        phase: run.phase,
        last_sequence: run.sequence,
    });
    held.collect()
}
