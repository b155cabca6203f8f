//! [`LeaderTerm`] composes the leader's parts and routes events between them.
//!
//! The parts own their state and never propose commands. The code here and in the submodules holds
//! the steps that involve several parts or the log, in the order in which they must happen.

mod agents;
mod applied;
mod calls;
mod clock;
mod frameworks;
mod idle;
mod overload;
mod round;
pub(crate) mod simulation;

use mete_model::{AgentId, FrameworkId, Span};
use mete_state::{Command, Preview, Stamped, State};

use crate::config::Timing;
use crate::event::{Event, Monotonic};
use crate::ids::IdSource;
use crate::leader::agents::{Agents, end_outbox};
use crate::leader::clock::Now;
use crate::leader::counters::Counters;
use crate::leader::frameworks::Frameworks;
use crate::leader::frameworks::call_orders::CallOrders;
use crate::leader::gpu_loads::GpuLoads;
use crate::leader::late_returns::LateReturns;
use crate::leader::losses::Losses;
use crate::leader::offers::book::OfferBook;
use crate::leader::offers::declines::Declines;
use crate::leader::offers::free::{Page, PageRequest};
use crate::leader::offers::grants::Launches;
use crate::leader::offers::reasons::Reasons;
use crate::leader::offers::targets::PublishedTargets;
use crate::leader::offers::{Context, Offers};
use crate::leader::pending::{Pending, Token, Waiting, Work};
use crate::leader::preemption::Preemption;
use crate::leader::preflight;
use crate::leader::teardowns::Teardowns;
use crate::output::Output;
use crate::request::{Leader, Refusal};

/// The leader's state for one Raft term.
#[derive(Debug)]
pub struct LeaderTerm {
    term: u64,
    started: Now,
    /// The time of the last iteration.
    latest: Now,
    /// Whether the feature level let this term log an outage before it.
    knows_outage: bool,
    timing: Timing,
    mint: Box<dyn IdSource>,
    /// This master's address for clients.
    advertised: String,
    /// The addresses of all masters, this one included.
    masters: Vec<String>,

    agents: Agents,
    frameworks: Frameworks,
    orders: CallOrders,
    offers: Offers,
    preemption: Preemption,
    losses: Losses,
    teardowns: Teardowns,
    gpu_loads: GpuLoads,
    late_returns: LateReturns,
    pending: Pending,
    counters: Counters,

    peak_lag: Span,
    next_due_check: Monotonic,
    next_liveness_check: Monotonic,
    /// Set in a simulated master that skips idle time.
    idle: Option<idle::Idle>,
}

impl LeaderTerm {
    /// Starts a term. Every ready agent counts as recovering, and no offers are outstanding.
    #[must_use]
    pub fn begin(
        term: u64,
        timing: Timing,
        mint: Box<dyn IdSource>,
        advertised: String,
        state: &State,
        now: Now,
    ) -> Self {
        Self {
            term,
            started: now,
            latest: now,
            knows_outage: state.level() >= mete_state::RECOVERY_LEVEL,
            timing,
            mint,
            advertised,
            masters: Vec::new(),
            agents: Agents::begin(term, timing, state, now),
            frameworks: Frameworks::begin(timing, now),
            orders: CallOrders::default(),
            offers: Offers::begin(term, timing, state, now),
            preemption: Preemption::begin(state),
            gpu_loads: GpuLoads::default(),
            late_returns: LateReturns::default(),
            losses: Losses::begin(now),
            teardowns: Teardowns::begin(state, now.monotonic),
            pending: Pending::new(term),
            counters: Counters::default(),
            peak_lag: Span::ZERO,
            next_due_check: now.monotonic,
            next_liveness_check: now.monotonic,
            idle: None,
        }
    }

    /// Sets the master addresses that agents and frameworks receive when they connect.
    pub(crate) fn set_masters(&mut self, addresses: Vec<String>) {
        self.masters = addresses;
    }

    /// Handles one event.
    pub fn take(&mut self, event: Event, state: &State, now: Now) {
        match event {
            Event::Call { request, reply } => self.call(request, reply, state, now),
            Event::AgentHello {
                link,
                hello,
                problems,
                outbox,
            } => {
                self.register_agent(link, *hello, outbox, state, now);
                self.set_agent_problems(link, problems, now);
            }
            Event::AgentHealth {
                link,
                problems,
                deactivation,
                devices,
            } => {
                self.set_agent_problems(link, problems, now);
                self.agents.set_device_report(link, devices);
                self.agents.request_deactivation(link, deactivation);
            }
            Event::AgentGpuLoads { link, loads } => {
                if let Some(agent) = self.agents.presence().agent(link) {
                    self.gpu_loads.receive(agent, loads, state, now.monotonic);
                }
            }
            Event::AgentImages { link, images } => {
                if let Some(agent) = self.agents.presence().agent(link) {
                    self.offers.set_images(agent, images);
                }
            }
            Event::AgentStatuses { link, statuses } => {
                self.agents.buffer_statuses(link, statuses, now)
            }
            Event::AgentBeacon { link, progress } => {
                self.agents.receive_heartbeat(link, progress, now)
            }
            Event::AgentLoad { link, load } => self.agents.set_load(link, load),
            Event::AgentInventory { link, inventory } => {
                if let Some(agent) = self.agents.set_inventory(link, *inventory) {
                    self.readmit(agent, state, now);
                }
            }
            Event::AgentDrained { link } => {
                if let Some(agent) = self.agents.presence().agent(link) {
                    self.agents.resend_pending(agent, state, &mut self.counters);
                    self.agents.send_reclaims(agent, state, now);
                }
            }
            Event::AgentClosed { link } => {
                if let Some(agent) = self.agents.link_closed(link, now) {
                    self.offers.agent_disconnected(agent, &self.frameworks, now);
                    self.offers.set_images(agent, Vec::new());
                }
            }
            Event::Subscribe {
                stream,
                request,
                outbox,
                reply,
            } => self.subscribe(stream, *request, outbox, reply, state, now),
            Event::StreamDrained { stream } => {
                self.frameworks
                    .resend(stream, self.agents.recovering(), state)
            }
            Event::StreamClosed { stream } => self.stream_closed(stream, state, now),
            // The event loop handles these.
            Event::Peer(_) | Event::Query(_) | Event::Stop => {}
        }
    }

    /// Runs timers: offer expiry, heartbeats, timeouts and time-driven commands.
    pub fn on_time(&mut self, state: &State, now: Now) {
        self.latest = now;
        self.wake(state);
        let cx = Context::new(&self.agents, &self.frameworks, state, now);
        self.offers.expire(cx, self.caught_up_to(now).monotonic);
        self.refuse_gaps(state, now);
        if self.agents.is_lease_round_due(now) {
            self.start_lease_round();
        }
        self.agents.send_heartbeats(state, now);
        self.frameworks
            .send_heartbeats(self.timing.heartbeat, &self.advertised, state, now);
        if now.monotonic >= self.next_liveness_check {
            self.next_liveness_check = now.monotonic.after(self.timing.slow_turn.0);
            self.find_losses(state, now);
            self.check_gpu_loads(state, now);
            self.check_returns(state, now);
            let commands = self.agents.next_deactivations(state, now);
            if self.pending.in_flight().own == 0 {
                for command in commands {
                    self.log_if_change(command, Waiting::Own, state, now);
                }
            }
            self.save_marks(state, now);
        }
        self.log_due_commands(state, now);
        if self.pending.in_flight().due == 0
            && let Some(agent) = self.agents.next_replaceable(state, now)
        {
            self.pending
                .propose(Command::MarkReplaceable { agent }, now, Waiting::Due);
        }
    }

    /// Proposes the losses of agents and frameworks that the state does not record yet.
    fn find_losses(&mut self, state: &State, now: Now) {
        if self.losses.start_scan(now) {
            self.agents.track_ready(state, now);
            if self.losses.may_propose(now) {
                self.disconnect_missing(state, now);
                for record in state.frameworks().filter(|record| record.away.is_some()) {
                    self.log_reconnect(record.id, state, now);
                }
            }
        }
        if self.losses.may_propose(now) {
            self.declare_unreachable(state, now);
        }
    }

    fn log_due_commands(&mut self, state: &State, now: Now) {
        if self.pending.in_flight().due > 0 || now.monotonic < self.next_due_check {
            return;
        }
        self.next_due_check = now.monotonic.after(self.timing.due_turn.0);
        for command in self.teardowns.due(state, now.monotonic, self.peak_lag) {
            self.pending.propose(command, now, Waiting::Due);
        }
        let due = state.due(now.at);
        if due
            .iter()
            .any(|it| matches!(it, Command::EvictTicket { .. }))
        {
            self.review_tickets(state, now);
        }
        for command in due {
            if let Command::ExpireFramework { framework, .. } = &command
                && !self.may_expire(*framework, state, now)
            {
                continue;
            }
            if let Command::ExpireTicket { ticket } = &command
                && state
                    .ticket(*ticket)
                    .and_then(|it| it.earmarked_until)
                    .is_some_and(|it| self.caught_up_to(now).at < it && it <= now.at)
            {
                continue;
            }
            self.pending.propose(command, now, Waiting::Due);
        }
    }

    /// Proposes a command on the master's own initiative, unless it changes nothing or another such
    /// command is in flight.
    pub fn log_own(&mut self, command: Command, state: &State, now: Now) {
        if self.pending.in_flight().own == 0 {
            self.log_if_change(command, Waiting::Own, state, now);
        }
    }

    fn log_if_change(&mut self, command: Command, waiting: Waiting, state: &State, now: Now) {
        match self.check(state, command, now) {
            (command, Ok(Preview::Change)) => self.pending.propose(command, now, waiting),
            (_, Ok(_)) => {}
            (command, Err(refusal)) => {
                tracing::debug!(?command, %refusal, "a command generated by the leader failed validation")
            }
        }
    }

    /// Checks the command against the state without applying it, and returns it with the result.
    fn check(
        &mut self,
        state: &State,
        command: Command,
        now: Now,
    ) -> (Command, Result<Preview, Refusal>) {
        let stamped = Stamped {
            at: now.at,
            command,
        };
        let mut checked = preflight::check(state, &stamped, &mut self.counters);
        if let Ok(Preview::NoChange(verdict) | Preview::Repeat { verdict, .. }) = &mut checked {
            self.agents.annotate_kills(&stamped.command, verdict, state);
        }
        (stamped.command, checked)
    }

    /// Takes the commands to propose and the reads to confirm.
    pub fn take_work(&mut self) -> Work {
        self.propose_statuses();
        self.pending.take_work()
    }

    fn propose_statuses(&mut self) {
        self.agents.flush_statuses(|command, now, link, count| {
            self.pending
                .propose(command, now, Waiting::Statuses { link, count });
        });
    }

    /// Whether [`Self::take_work`] has anything to return.
    #[must_use]
    pub fn has_work(&self) -> bool {
        self.pending.has_work() || self.agents.has_statuses()
    }

    /// Takes the replies to send.
    pub fn take_outputs(&mut self) -> Vec<Output> {
        self.pending.take_outputs()
    }

    /// A token that is unique within this process.
    pub(crate) fn next_token(&mut self) -> Token {
        self.pending.next_token()
    }

    /// Ends the term: answers every waiting caller and closes every stream.
    pub fn end(mut self, leader: Leader) -> Vec<Output> {
        let why = Refusal {
            leader: Some(leader.clone()),
            ..Refusal::new(
                mete_model::Code::NotLeader,
                "this master is no longer the leader",
            )
        };
        while let Some(waiting) = self.pending.remove_oldest() {
            self.answer_unknown(waiting, &why);
        }
        while let Some(order) = self.orders.pop() {
            self.refuse_all(order.into_replies().collect(), &Refusal::unknown());
        }
        self.agents.end_all(&why);
        self.frameworks.end_all(&why);
        self.pending.take_outputs()
    }

    /// Stops or resumes new offers. Everything else continues.
    pub fn stop_offers(&mut self, stopped: bool) {
        self.offers.set_stopped(stopped);
    }

    /// Whether offers are stopped because the replicated state may be corrupt.
    #[must_use]
    pub fn are_offers_stopped(&self) -> bool {
        self.offers.is_stopped()
    }

    /// The term's number.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.term
    }

    /// When the term began.
    #[must_use]
    pub fn started(&self) -> Now {
        self.started
    }

    /// The outstanding offers.
    #[must_use]
    pub fn book(&self) -> &OfferBook {
        self.offers.book()
    }

    /// Whether an offer is held back from its framework.
    pub(crate) fn is_deferred(&self, offer: &mete_model::Offer) -> bool {
        self.offers.is_deferred(offer)
    }

    #[cfg(test)]
    pub(crate) fn job_order(&self) -> &super::offers::jobs::JobOrder {
        self.offers.jobs()
    }

    /// The declines in force.
    #[must_use]
    pub fn declines(&self) -> &Declines {
        self.offers.declines()
    }

    /// Why claims wait.
    #[must_use]
    pub fn reasons(&self) -> &Reasons {
        self.offers.reasons()
    }

    /// The allocator's view of the cluster.
    #[must_use]
    pub fn view(&self) -> &mete_allocator::View {
        self.offers.view()
    }

    /// The roles' targets, as last computed.
    #[must_use]
    pub fn published(&self) -> &PublishedTargets {
        self.offers.published()
    }

    /// Lists one page of the current free resources. Changes made between two pages appear in the
    /// next change listing.
    ///
    /// # Errors
    /// `COMPACTED` if the earlier pages came from another leader.
    pub fn free_page(&self, state: &State, request: PageRequest) -> Result<Page, Refusal> {
        self.offers.free_page(&self.agents, state, request)
    }

    /// The framework's launch outcomes in this term.
    #[must_use]
    pub fn launches_of(&self, framework: FrameworkId) -> Launches {
        self.offers.launches_of(framework)
    }

    /// Counters since the term began.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Whether the agent is connected.
    #[must_use]
    pub fn agent_is_connected(&self, agent: AgentId) -> bool {
        self.agents.is_connected(agent)
    }

    /// The load that a connected agent has reported last.
    pub(crate) fn agent_load(&self, agent: AgentId) -> Option<mete_proto::types::v1::HostLoad> {
        self.agents.load(agent)
    }

    /// Whether the agent is ready in the state but has not connected to this leader yet.
    #[must_use]
    pub fn agent_is_recovering(&self, agent: AgentId) -> bool {
        self.agents.presence().is_awaited(agent)
    }

    /// Agents that are ready in the state but have not connected to this leader yet.
    pub fn recovering_agents(&self) -> impl Iterator<Item = AgentId> {
        self.agents.presence().awaited()
    }

    /// Whether the framework is connected.
    #[must_use]
    pub fn framework_is_connected(&self, framework: FrameworkId) -> bool {
        self.frameworks.is_connected(framework)
    }

    /// Sizes of the collections keyed by framework, role or claim, for leak tests.
    #[cfg(test)]
    pub(crate) fn sizes(&self) -> Vec<usize> {
        let mut sizes = self.offers.sizes();
        sizes.extend(self.frameworks.sizes());
        sizes.extend(self.orders.sizes());
        sizes.push(self.pending.size());
        sizes
    }
}

/// Refuses an event that arrived while this master was not the leader.
pub(crate) fn refuse_event(event: Event, why: &Refusal) -> Option<Output> {
    match event {
        Event::Call { reply, .. } => Some(Output::Reply {
            to: reply,
            answer: Err(why.clone()),
        }),
        Event::Subscribe { reply, .. } => Some(Output::Subscribed {
            to: reply,
            answer: Err(why.clone()),
        }),
        Event::AgentHello { outbox, .. } => {
            end_outbox(&outbox, why);
            None
        }
        Event::AgentStatuses { .. }
        | Event::AgentBeacon { .. }
        | Event::AgentLoad { .. }
        | Event::AgentInventory { .. }
        | Event::AgentHealth { .. }
        | Event::AgentGpuLoads { .. }
        | Event::AgentImages { .. }
        | Event::AgentDrained { .. }
        | Event::AgentClosed { .. }
        | Event::StreamDrained { .. }
        | Event::StreamClosed { .. }
        | Event::Peer(_)
        | Event::Query(_)
        | Event::Stop => None,
    }
}

/// Whether the event is queued until a leader is elected. Agents are not, because there are
/// thousands; they wait in [`crate::handle::Handle::wait_to_lead`].
#[must_use]
pub(crate) fn may_be_held(event: &Event) -> bool {
    matches!(event, Event::Call { .. } | Event::Subscribe { .. })
}
