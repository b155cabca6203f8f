//! The leader's in-memory state for one Raft term. It is dropped on step-down, with every
//! outstanding offer.
//!
//! The master's event loop passes each event and each applied command to a [`LeaderTerm`], together
//! with the replicated state. It collects commands to propose ([`LeaderTerm::take_work`]) and
//! replies to send; messages for agents and frameworks go straight into their outboxes. The leader
//! knows nothing of Raft, storage or the network.
//!
//! Promises: a call is reported as done only after it has applied; every caller gets one answer; a
//! message that a stream did not take can be recomputed from the state.

pub mod agents;
mod applied;
mod calls;
pub mod dispatch;
pub mod dry_run;
pub mod frameworks;
mod losses;
pub mod numbers;
pub mod offers;
mod preemption;
mod preflight;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use mete_model::{AgentId, FrameworkId, Timestamp};
use mete_state::{Command, Stamped, State};

use crate::config::Timing;
use crate::event::{Event, LinkId, Monotonic, StreamId};
use crate::ids::IdSource;
use crate::output::Output;
use crate::request::{Leader, Refusal, Request};

use agents::Link;
use agents::flapping::Flapping;
use agents::lease::LeaseConfirmation;
use agents::presence::Presence;
use agents::recovering::RecoveringAgents;
use agents::replacements::Replacements;
use applied::Waiting;
use frameworks::Frameworks;
use frameworks::call_orders::CallOrders;
use losses::Losses;
use offers::book::OfferBook;
use offers::declines::Declines;
use offers::grants::Grants;
use offers::reasons::Reasons;
use offers::round::Rounds;
use offers::targets::PublishedTargets;
use offers::view::{Stale, ViewCache, ViewSources};
use preemption::Preemption;

/// Identifies a proposed command or a read until its result arrives.
pub type Token = u64;

/// A reading of both clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// The wall clock, for timestamps.
    pub at: Timestamp,
    /// The monotonic clock, for deadlines.
    pub monotonic: Monotonic,
}

/// Counters since the term began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Tasks whose launch was committed.
    pub launches: u64,
    /// Tasks whose launch was refused, before or at the commit.
    pub launches_refused: u64,
    /// Refused launches that lost a race for their resources.
    pub conflicts: u64,
    /// Tasks that were granted without an offer.
    pub direct_grants: u64,
    /// Statuses committed.
    pub statuses: u64,
    /// Acknowledgements committed.
    pub acknowledged: u64,
    /// Calls of frameworks and operators.
    pub calls: u64,
    /// Calls that were refused as a whole.
    pub calls_refused: u64,
    /// Rounds of the allocator.
    pub rounds: u64,
    /// Rounds that considered every claim and agent.
    pub full_rounds: u64,
    /// Agents examined in all rounds.
    pub agents_examined: u64,
    /// Commands whose check panicked. They were refused and never logged.
    pub quarantined: u64,
    /// Messages dropped because an outbox was full.
    pub outbox_overflows: u64,
}

/// What the leader asks the event loop to pass to Raft.
#[derive(Debug, Default)]
pub struct Work {
    /// Commands to propose, in order.
    pub commands: Vec<(Token, Stamped)>,
    /// Linearizable reads (ReadIndex requests).
    pub reads: Vec<Token>,
}

/// The leader's state for one Raft term.
#[derive(Debug)]
pub struct LeaderTerm {
    term: u64,
    began: Now,
    timing: Timing,
    mint: Box<dyn IdSource>,
    book: OfferBook,
    presence: Presence,
    losses: Losses,
    declines: Declines,
    reasons: Reasons,
    kept: ViewCache,
    stale: Stale,
    rounds: Rounds,
    /// The replicated state may be corrupt, so no new offers are made.
    offers_stopped: bool,
    links: BTreeMap<LinkId, Link>,
    /// When each admitted link is due its next heartbeat. All links share one interval, so the
    /// queue is sorted and only its front is examined.
    beacons: VecDeque<(Monotonic, LinkId)>,
    assurance: LeaseConfirmation,
    /// Links with buffered statuses, in order of arrival.
    status_links: Vec<(LinkId, Now)>,
    /// This master's address for clients.
    advertised: String,
    /// The addresses of all masters, this one included.
    masters: Vec<String>,
    streams: Frameworks,
    returning: RecoveringAgents,
    orders: CallOrders,
    waiting: BTreeMap<Token, Waiting>,
    last_token: Token,
    work: Work,
    outputs: Vec<Output>,
    /// Time-driven commands in flight. No more are proposed until they have applied.
    due_in_flight: usize,
    /// Commands of [`Self::log_own`] in flight.
    own_in_flight: usize,
    due_again: Monotonic,
    replacements: Replacements,
    flapping: Flapping,
    reclaim: Preemption,
    published: PublishedTargets,
    grants: Grants,
    slow_again: Monotonic,
    counters: Counters,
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
        let book = OfferBook::new(term, timing.offer_lifetime);
        let declines = Declines::default();
        let ready = state
            .agents()
            .filter(|agent| agent.condition == mete_state::AgentCondition::Ready);
        let known = ready.map(|agent| agent.id).collect::<Vec<AgentId>>();
        let returning = RecoveringAgents::begin(known.iter().copied());
        let presence = Presence::new(timing.presence(), now.monotonic, known.into_iter());
        let kept = ViewCache::build(ViewSources {
            state,
            book: &book,
            declines: &declines,
            agent_is_here: &|_| false,
            framework_is_here: &|_| false,
            penalty_of: &|_| 0,
            offered_of_ticket: &|_, _| None,
        });
        Self {
            term,
            began: now,
            timing,
            mint,
            book,
            presence,
            losses: Losses::begin(now),
            declines,
            reasons: Reasons::default(),
            kept,
            stale: Stale::default(),
            rounds: Rounds::default(),
            offers_stopped: false,
            links: BTreeMap::new(),
            beacons: VecDeque::new(),
            assurance: LeaseConfirmation::default(),
            status_links: Vec::new(),
            advertised,
            masters: Vec::new(),
            streams: Frameworks::begin(timing, now),
            returning,
            orders: CallOrders::default(),
            waiting: BTreeMap::new(),
            // Results of an earlier term may still arrive, so tokens must not repeat.
            last_token: term << 32,
            work: Work::default(),
            outputs: Vec::new(),
            due_in_flight: 0,
            own_in_flight: 0,
            due_again: now.monotonic,
            replacements: Replacements::begin(now, timing.silence.0),
            flapping: Flapping::begin(timing.flaps, now),
            reclaim: Preemption::default(),
            published: PublishedTargets::begin(),
            grants: Grants::default(),
            slow_again: now.monotonic,
            counters: Counters::default(),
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
                outbox,
            } => self.hello(link, *hello, outbox, state, now),
            Event::AgentStatuses { link, statuses } => self.statuses(link, statuses, now),
            Event::AgentBeacon { link, progress } => self.beacon(link, progress, now),
            Event::AgentInventory { link, inventory } => {
                self.inventory(link, *inventory, state, now);
            }
            Event::AgentDrained { link } => self.agent_drained(link, state),
            Event::AgentClosed { link } => self.agent_closed(link, now),
            Event::Subscribe {
                stream,
                request,
                outbox,
                reply,
            } => self.subscribe(stream, *request, outbox, reply, state, now),
            Event::StreamDrained { stream } => self.stream_drained(stream, state),
            Event::StreamClosed { stream } => self.stream_closed(stream, state, now),
            // The event loop handles these.
            Event::Peer(_) | Event::Look(_) | Event::Stop => {}
        }
    }

    /// Proposes a command on the master's own initiative, unless it changes nothing or another such
    /// command is in flight.
    pub fn log_own(&mut self, command: Command, state: &State, now: Now) {
        if self.own_in_flight > 0 {
            return;
        }
        match self.check(state, command, now) {
            (command, Ok(mete_state::Preview::Change)) => {
                self.own_in_flight = self.own_in_flight.saturating_add(1);
                self.log(command, now, Waiting::Own);
            }
            (_, Ok(_)) => {}
            (command, Err(refusal)) => {
                tracing::debug!(?command, %refusal, "own command failed its check")
            }
        }
    }

    /// Runs timers: offer expiry, heartbeats, timeouts and time-driven commands.
    pub fn on_time(&mut self, state: &State, now: Now) {
        self.expire_offers(state, now);
        self.declines.lapse(now.monotonic);
        self.refuse_gaps(state, now);
        self.renew_lease(now);
        self.send_heartbeats(state, now);
        if now.monotonic >= self.slow_again {
            self.slow_again = now.monotonic.after(self.timing.slow_turn.0);
            self.find_losses(state, now);
            self.deactivate_flapping(state, now);
        }
        self.log_what_is_due(state, now);
        self.mark_replaceable(state, now);
    }

    /// Takes the commands to propose and the reads to confirm.
    pub fn take_work(&mut self) -> Work {
        self.flush_statuses();
        std::mem::take(&mut self.work)
    }

    /// Whether [`Self::take_work`] has anything to return.
    #[must_use]
    pub fn has_work(&self) -> bool {
        !self.work.commands.is_empty()
            || !self.work.reads.is_empty()
            || !self.status_links.is_empty()
    }

    /// Takes the replies to send.
    pub fn take_outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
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
        for (_, waiting) in std::mem::take(&mut self.waiting) {
            self.answer_unknown(waiting, &why);
        }
        self.end_orders();
        for link in self.links.values() {
            link.end(&why);
        }
        self.streams.end_all(&why);
        self.outputs
    }

    /// Proposes a command. `waiting` is resolved when its result arrives.
    fn log(&mut self, command: Command, now: Now, waiting: Waiting) -> Token {
        let token = self.next_token();
        self.waiting.insert(token, waiting);
        let stamped = Stamped {
            at: now.at,
            command,
        };
        self.work.commands.push((token, stamped));
        token
    }

    /// A token that is unique within this process.
    pub(crate) fn next_token(&mut self) -> Token {
        self.last_token = self.last_token.saturating_add(1);
        self.last_token
    }

    fn log_what_is_due(&mut self, state: &State, now: Now) {
        if self.due_in_flight > 0 || now.monotonic < self.due_again {
            return;
        }
        self.due_again = now.monotonic.after(self.timing.due_turn.0);
        let due = state.due(now.at);
        if due
            .iter()
            .any(|it| matches!(it, Command::EvictTicket { .. }))
        {
            self.shrink_tickets(state, now);
        }
        for command in due {
            if let Command::ExpireFramework { framework, .. } = &command
                && !self.may_expire(*framework, now)
            {
                continue;
            }
            self.due_in_flight = self.due_in_flight.saturating_add(1);
            self.log(command, now, Waiting::Due);
        }
    }

    /// The term's number.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.term
    }

    /// When the term began.
    #[must_use]
    pub fn began(&self) -> Now {
        self.began
    }

    /// The outstanding offers.
    #[must_use]
    pub fn book(&self) -> &OfferBook {
        &self.book
    }

    /// The declines in force.
    #[must_use]
    pub fn declines(&self) -> &Declines {
        &self.declines
    }

    /// Why claims wait.
    #[must_use]
    pub fn reasons(&self) -> &Reasons {
        &self.reasons
    }

    /// The allocator's view of the cluster.
    #[must_use]
    pub fn view(&self) -> &mete_allocator::View {
        self.kept.view()
    }

    /// Counters since the term began.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Whether the agent is connected.
    #[must_use]
    pub fn agent_is_here(&self, agent: AgentId) -> bool {
        self.presence.link(agent).is_some()
    }

    /// Whether the agent is ready in the state but has not connected to this leader yet.
    #[must_use]
    pub fn agent_is_recovering(&self, agent: AgentId) -> bool {
        self.presence.is_awaited(agent)
    }

    /// Agents that are ready in the state but have not connected to this leader yet.
    pub fn recovering_agents(&self) -> impl Iterator<Item = AgentId> {
        self.presence.awaited()
    }

    /// Sizes of the collections keyed by framework, role or claim, for leak tests.
    #[cfg(test)]
    pub(crate) fn sizes(&self) -> Vec<usize> {
        let others = [
            self.declines.iter().count(),
            self.reasons.waiting(),
            self.orders.by_framework.len(),
            self.orders.holding.len(),
            self.waiting.len(),
            self.grants.frameworks(),
        ];
        let (book, streams) = (self.book.sizes(), self.streams.sizes());
        [&book[..], &streams, &others].concat()
    }

    /// Whether the framework is connected.
    #[must_use]
    pub fn framework_is_here(&self, framework: FrameworkId) -> bool {
        self.streams.is_connected(framework)
    }
}

/// Refuses an event that arrived while this master was not the leader.
pub(crate) fn refuse_event(event: Event, why: &Refusal) -> Option<Output> {
    match event {
        Event::Call { reply, request } => {
            // The request was never evaluated, so it had no effect.
            let _: Request = request;
            Some(Output::Reply {
                to: reply,
                answer: Err(why.clone()),
            })
        }
        Event::Subscribe { reply, .. } => Some(Output::Subscribed {
            to: reply,
            answer: Err(why.clone()),
        }),
        Event::AgentHello { outbox, .. } => {
            let outbox: Arc<crate::session::agent::AgentOutbox> = outbox;
            agents::end_outbox(&outbox, why);
            None
        }
        Event::AgentStatuses { .. }
        | Event::AgentBeacon { .. }
        | Event::AgentInventory { .. }
        | Event::AgentDrained { .. }
        | Event::AgentClosed { .. }
        | Event::StreamDrained { .. }
        | Event::StreamClosed { .. }
        | Event::Peer(_)
        | Event::Look(_)
        | Event::Stop => None,
    }
}

/// Whether the event is queued until a leader is elected. Agents are not, because there are
/// thousands; they wait in [`crate::handle::Handle::wait_to_lead`].
#[must_use]
pub(crate) fn may_be_held(event: &Event) -> bool {
    match event {
        Event::Call { .. } | Event::Subscribe { .. } => true,
        Event::AgentHello { .. }
        | Event::AgentStatuses { .. }
        | Event::AgentBeacon { .. }
        | Event::AgentInventory { .. }
        | Event::AgentDrained { .. }
        | Event::AgentClosed { .. }
        | Event::StreamDrained { .. }
        | Event::StreamClosed { .. }
        | Event::Peer(_)
        | Event::Look(_)
        | Event::Stop => false,
    }
}

/// The stream's number, for logs.
impl std::fmt::Display for StreamId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "s-{}", self.0)
    }
}
