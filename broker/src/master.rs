//! The master's event loop: connects the Raft replica with the leader logic.
//!
//! Each iteration (a [`LoopInput`]) takes all waiting events, proposes the resulting commands as one
//! batch with one flush, and passes what has applied to the [`LeaderTerm`]. The loop is synchronous
//! and has no clock, thread or task. Its driver supplies the time and carries out the outputs, each
//! of which is released as soon as it is durable and before the next flush.

mod address;
mod clock;
mod flushes;
mod health;
mod leader_transfer;
mod overload;
mod peers;
mod telemetry;

use std::collections::VecDeque;
use std::sync::Arc;

use mete_model::{Code, Span};
use mete_state::{AgentCondition, Command, Stamped};

use crate::byte_budget::{Budget, BytePermit};
use crate::config::{Config, Timing};
use crate::event::{Event, LoopInput, Monotonic};
use crate::format;
use crate::ids::IdSource;
use crate::leader::{self, LeaderTerm, Now, Token, Work};
use crate::load::Load;
use crate::machine::{AppliedCommand, SharedState, StateMachine};
use crate::output::{Nobody, Output};
use crate::replica::{self, Input, Progress, Proposal, RaftStatus, Replica};
use crate::request::{KnownLeader, Leader, Refusal};
use crate::store::{Fault, LogStore};
use clock::Clock;
pub use flushes::FlushTimes;
use health::Health;
use peers::{PeerTimeouts, Peers, Stopping};
use telemetry::{FSYNC_DURATION, Telemetry};

/// Limit for commands that trigger further commands within one iteration.
const MAX_PASSES: usize = 16;

/// The maximum number of calls and subscriptions queued during an election.
const MAX_HELD: usize = 16_384;

/// Their maximum total size.
const MAX_HELD_BYTES: usize = 256 << 20;

const DISK_FULL_RETRY: Span = Span::seconds(5);

/// Receives every applied command in log order, on the loop's thread.
pub trait ApplyObserver: Send {
    /// `done` has applied; `state` is the state after the whole batch it belongs to.
    fn applied(&mut self, state: &mete_state::State, done: &AppliedCommand);

    /// The batch is complete: all commands up to `revision` were delivered.
    fn complete(&mut self, state: &mete_state::State, revision: u64);

    /// Whether this master leads during the next batch.
    fn set_leading(&mut self, _is_leader: bool) {}

    /// A snapshot has replaced the whole state.
    fn restored(&mut self, state: &mete_state::State, revision: u64);
}

/// Counters since the process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Iterations of the loop.
    pub turns: u64,
    /// Commands applied.
    pub commits: u64,
    /// Batches proposed, each with one flush.
    pub flushes: u64,
    /// Commands that were rejected when they applied.
    pub rejected: u64,
    /// Events taken in.
    pub events: u64,
    /// The largest number of events in one iteration.
    pub max_events: u64,
    /// Times that a leader became known.
    pub leader_changes: u64,
    /// Times that an agent was marked unreachable.
    pub agents_unreachable: u64,
}

/// One master.
pub struct Master {
    replica: Replica<StateMachine>,
    state: SharedState,
    timing: Timing,
    pub(crate) holder_labels: bool,
    mint: Box<dyn IdSource>,
    advertised: String,
    /// See [`Config::interfaces`].
    interfaces: Vec<std::net::SocketAddr>,
    peers: Peers,
    health: Health,
    /// The highest level this release knows.
    level: u32,
    leader: Option<LeaderTerm>,
    /// Calls and subscriptions that wait for a leader, each with its timeout.
    held: VecDeque<(Monotonic, Event, BytePermit)>,
    held_bytes: Budget,
    clock: Clock,
    outputs: Vec<Output>,
    observers: Vec<Box<dyn ApplyObserver>>,
    counters: Counters,
    telemetry: Telemetry,
    stopping: Stopping,
    load: Load,
}

impl std::fmt::Debug for Master {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Master")
            .field("replica", &self.replica)
            .field("term", &self.leader.as_ref().map(LeaderTerm::term))
            .field("counters", &self.counters)
            .finish_non_exhaustive()
    }
}

impl Master {
    /// Starts on an open store. On return, all committed entries are applied and a single master is
    /// the leader.
    ///
    /// # Errors
    /// [`replica::OpenError`]; the process should end with it.
    pub fn open(
        config: &Config,
        store: Box<dyn LogStore>,
        mint: Box<dyn IdSource>,
        advertised: String,
    ) -> Result<Self, replica::OpenError> {
        let machine = StateMachine::founding(&config.masters)
            .with_max_level(config.level)
            .encoding(config.replica.encoding);
        let (state, checks) = (machine.shared(), machine.checks());
        let mut settings = config.replica.clone();
        settings.founders.clone_from(&config.founders);
        let replica = Replica::open(settings, store, machine)?;
        checks.begin();
        let mut master = Self {
            replica,
            state,
            timing: config.timing,
            holder_labels: config.holder_labels,
            mint,
            advertised,
            interfaces: config.interfaces.clone(),
            peers: Peers::new(Box::new(Nobody), PeerTimeouts::of(config)),
            health: Health::new(checks, config.peer_heartbeat()),
            level: config.level,
            leader: None,
            held: VecDeque::new(),
            held_bytes: Budget::new(MAX_HELD_BYTES),
            clock: Clock::default(),
            outputs: Vec::new(),
            observers: Vec::new(),
            counters: Counters::default(),
            telemetry: Telemetry::default(),
            stopping: Stopping::No,
            load: Load::default(),
        };
        master.choose_address();
        Ok(master)
    }

    /// Adds an observer of applied commands, starting from the current state.
    pub fn follow(&mut self, mut observer: Box<dyn ApplyObserver>) {
        self.read_state(|state| observer.restored(state, self.replica.applied_index()));
        self.observers.push(observer);
    }

    /// Like [`Self::follow`], but first replays the commands that were in the log at startup. Only
    /// the first caller gets them.
    pub fn follow_with_log(&mut self, mut observer: Box<dyn ApplyObserver>) {
        let replayed = self.replica.take_replayed();
        self.read_state(|state| {
            observer.restored(state, replayed.after);
            for (_, done) in &replayed.outcomes {
                observer.applied(state, done);
            }
            observer.complete(state, self.replica.applied_index());
        });
        self.observers.push(observer);
    }

    /// Runs one iteration and collects its outputs.
    ///
    /// # Errors
    /// As [`Master::step_into`].
    pub fn step(&mut self, turn: LoopInput) -> Result<Vec<Output>, Fault> {
        let mut outputs = Vec::new();
        self.step_into(turn, &mut |output| outputs.push(output))?;
        Ok(outputs)
    }

    /// Runs one iteration. Each output goes to `out` as soon as it is durable, so no caller waits
    /// for the flush of a later command.
    ///
    /// # Errors
    /// [`Fault`] if the disk fails. This is fatal: log it and exit.
    pub fn step_into(&mut self, turn: LoopInput, out: &mut dyn FnMut(Output)) -> Result<(), Fault> {
        let LoopInput {
            now: wall,
            monotonic,
            mut tick,
            events,
        } = turn;
        self.count_turn(events.len());
        let floor = self.read_state(mete_state::State::clock);
        self.clock
            .advance(wall, monotonic, floor, self.leader.is_some());
        self.update_leadership(self.replica.status());
        let now = self.now();
        self.take_events(events, now);
        self.keep_time();
        self.on_time(now);
        self.maintain_membership(now);
        if self.leader.is_some() && self.peers.has_messages() {
            // Apply what a majority has acknowledged before flushing new commands.
            self.replicate(Work::default(), std::mem::take(&mut tick))?;
        }
        for _ in 0..MAX_PASSES {
            let work = self
                .leader
                .as_mut()
                .map(LeaderTerm::take_work)
                .unwrap_or_default();
            if !work.commands.is_empty() {
                self.emit_outputs(out);
            }
            let more = self.replicate(work, std::mem::take(&mut tick))?;
            let offers_more = self.round(self.now());
            let follows = self.leader.as_ref().is_some_and(LeaderTerm::has_work);
            if !more && !follows && !offers_more && !self.peers.has_work() {
                break;
            }
        }
        self.redirect_held(now);
        if self.may_stop(now) {
            self.outputs.push(Output::Stopped);
        }
        self.emit_outputs(out);
        Ok(())
    }

    fn emit_outputs(&mut self, out: &mut dyn FnMut(Output)) {
        if let Some(leader) = &mut self.leader {
            self.outputs.append(&mut leader.take_outputs());
        }
        self.outputs.drain(..).for_each(out);
    }

    /// Shuts down gracefully: flushes the log and returns the last outputs.
    ///
    /// # Errors
    /// [`Fault`] if the disk fails.
    pub fn close(mut self) -> Result<Vec<Output>, Fault> {
        let detail = "this master is shutting down";
        let refusal = Refusal::new(Code::NoLeader, detail);
        if let Some(leader) = self.leader.take() {
            self.outputs.extend(leader.end(Leader {
                address: String::new(),
                term: self.replica.status().term,
            }));
        }
        for (_, event, _) in self.held.drain(..) {
            self.outputs.extend(leader::refuse_event(event, &refusal));
        }
        self.replica.close()?;
        Ok(self.outputs)
    }

    fn count_turn(&mut self, events: usize) {
        let events = u64::try_from(events).unwrap_or(u64::MAX);
        let counters = &mut self.counters;
        counters.turns = counters.turns.saturating_add(1);
        counters.events = counters.events.saturating_add(events);
        counters.max_events = counters.max_events.max(events);
    }

    fn take_events(&mut self, events: Vec<Event>, now: Now) {
        // Queries see the state between two iterations, so they run first.
        let mut rest = Vec::with_capacity(events.len());
        for event in events {
            #[expect(clippy::wildcard_enum_match_arm, reason = "the leader takes the rest")]
            match event {
                Event::Query(query) => (query.0)(self),
                Event::Stop => self.begin_to_stop(now),
                Event::Peer(peer) => self.take_peer(peer, now),
                _ if leader::may_be_held(&event) && self.is_raising_level() => {
                    self.hold(event, now)
                }
                Event::Call { .. } if self.leader.is_some() => {
                    rest.extend(self.intercept_membership_call(event));
                }
                _ => rest.push(event),
            }
        }
        let Some(leader) = &mut self.leader else {
            for event in rest {
                self.hold(event, now);
            }
            return;
        };
        let state = self.state.read();
        for event in rest {
            leader.take(event, &state, now);
        }
    }

    /// The first leader of a new cluster, or of an old state, serves nobody until it has logged the
    /// level that every peer supports. So no other code has to ask for a lower one.
    fn is_raising_level(&self) -> bool {
        self.leader.is_some() && self.state.read().level() < mete_state::PREVIOUS_LEVEL
    }

    /// Handles the queued events. Skips calls whose caller has gone, because another master may have
    /// replied that nothing was done.
    fn release_held(&mut self, now: Now) {
        if self.held.is_empty() || self.is_raising_level() {
            return;
        }
        let is_left =
            |event: &Event| matches!(event, Event::Call { reply, .. } if reply.is_closed());
        let held = std::mem::take(&mut self.held).into_iter();
        let held = held.map(|(_, event, _)| event);
        let held = held.filter(|event| !is_left(event)).collect();
        self.take_events(held, now);
    }

    fn on_time(&mut self, now: Now) {
        if let Some(leader) = &mut self.leader {
            leader.on_time(&self.state.read(), now);
        }
        while let Some((until, ..)) = self.held.front()
            && *until <= now.monotonic
            && let Some((_, event, _)) = self.held.pop_front()
        {
            let detail = format!("no leader was elected within {}", self.timing.hold);
            let refusal = Refusal::new(Code::NoLeader, detail);
            self.outputs.extend(leader::refuse_event(event, &refusal));
        }
    }

    /// The leader's node id and term; `None` if it is silent or its address is unknown.
    #[must_use]
    pub fn leader_and_term(&self) -> Option<(u64, u64)> {
        let status = self.replica.status();
        let own_id = self.replica.identity().node;
        let now = self.now().monotonic;
        let is_reachable = |node: &u64| match &self.leader {
            Some(_) => *node == own_id,
            None => {
                self.peers.has_recent_contact(*node, now) && self.peers.address(*node).is_some()
            }
        };
        let node = status.leader.filter(is_reachable)?;
        Some((node, status.term))
    }

    /// Where clients find the leader.
    #[must_use]
    pub fn known_leader(&self) -> KnownLeader {
        let Some((node, term)) = self.leader_and_term() else {
            return KnownLeader::Nobody;
        };
        let address = self.peers.address(node).unwrap_or_default().to_owned();
        match &self.leader {
            Some(_) => KnownLeader::Here,
            None => KnownLeader::There(Leader { address, term }),
        }
    }

    /// A redirect to the leader, if another master leads. A silent leader may be dead, so callers
    /// wait for the election instead.
    fn redirect_to_leader(&self, now: Now) -> Option<Refusal> {
        let status = self.replica.status();
        let node = status.leader?;
        let is_other = node != self.replica.identity().node;
        let is_reachable = is_other && self.peers.has_recent_contact(node, now.monotonic);
        is_reachable.then(|| self.not_leader(Some(node), status.term))
    }

    /// Redirects the queued calls once another master leads.
    fn redirect_held(&mut self, now: Now) {
        if self.held.is_empty() || self.leader.is_some() {
            return;
        }
        if let Some(refusal) = self.redirect_to_leader(now) {
            for (_, event, _) in self.held.drain(..) {
                self.outputs.extend(leader::refuse_event(event, &refusal));
            }
        }
    }

    /// Queues an event until a leader is elected, or redirects it to the leader.
    fn hold(&mut self, event: Event, now: Now) {
        if let Some(refusal) = self.redirect_to_leader(now) {
            self.outputs.extend(leader::refuse_event(event, &refusal));
        } else if leader::may_be_held(&event) {
            let permit = self.held_bytes.take(event.bytes());
            match permit.filter(|_| self.held.len() < MAX_HELD) {
                Some(permit) => {
                    let until = now.monotonic.after(self.timing.hold.0);
                    self.held.push_back((until, event, permit));
                }
                None => {
                    let detail =
                        "there is no leader, and the queue of calls waiting for one is full";
                    let refusal = Refusal::new(Code::NoLeader, detail);
                    self.outputs.extend(leader::refuse_event(event, &refusal));
                }
            }
        } else {
            let refusal = Refusal::new(Code::NoLeader, "there is no leader");
            self.outputs.extend(leader::refuse_event(event, &refusal));
        }
    }

    fn not_leader(&self, leader: Option<u64>, term: u64) -> Refusal {
        let address = leader.and_then(|node| self.peers.address(node));
        let address = address.unwrap_or_default().to_owned();
        let detail = match leader {
            Some(node) if address.is_empty() => {
                format!("this master is not the leader; master {node} leads term {term}")
            }
            Some(_) => {
                format!("this master is not the leader; the leader of term {term} is {address}")
            }
            None => format!("this master is not the leader and knows of none in term {term}"),
        };
        Refusal {
            leader: Some(Leader { address, term }),
            ..Refusal::new(Code::NotLeader, detail)
        }
    }

    /// Steps the replica with the leader's proposals and handles what has applied.
    fn replicate(&mut self, work: Work, tick: bool) -> Result<bool, Fault> {
        let proposals: Vec<Proposal> = work.commands.iter().map(proposal).collect();
        if let Some(first) = proposals.first() {
            self.telemetry.proposed(first.token);
            self.counters.flushes = self.counters.flushes.saturating_add(1);
        }
        let mut input = Input {
            tick,
            proposals,
            reads: work.reads,
            ..Input::default()
        };
        let wants_change = self.peers.wants_change();
        let token = wants_change.then(|| self.leader.as_mut().map(LeaderTerm::next_token));
        self.peers.fill(&mut input, token.flatten());
        let peers = &mut self.peers;
        let (progress, more) = self
            .replica
            .step(input, &mut |outgoing| peers.send(outgoing))?;
        if let Some(elapsed) = self.replica.take_flush_time() {
            FSYNC_DURATION.observe(&[], elapsed);
            self.health.flushed(elapsed, self.clock.now());
        }
        self.handle_progress(progress);
        Ok(more)
    }

    fn handle_progress(&mut self, progress: Progress<Box<AppliedCommand>>) {
        for refused in &progress.frames_refused {
            tracing::debug!(%refused, "refused a frame from a peer");
        }
        if let Some(revision) = progress.restored {
            let state = self.state.read();
            for observer in &mut self.observers {
                observer.restored(&state, revision);
            }
        }
        // Begin or end the term before answering anything.
        if let Some(status) = progress.status {
            self.update_leadership(status);
        }
        if progress.members.is_some() {
            self.check_own_membership();
        }
        let mut done: Vec<(Option<Token>, Box<AppliedCommand>)> =
            Vec::with_capacity(progress.applied.len());
        let term = self.leader.as_ref().map(LeaderTerm::term);
        for applied in progress.applied {
            // A token of an earlier term was answered when that term ended.
            let token = applied.token.filter(|_| term == Some(applied.term));
            if let Some(token) = token {
                self.telemetry.applied(token);
            }
            if let Some(outcome) = applied.outcome {
                self.counters.commits = self.counters.commits.saturating_add(1);
                let rejected = u64::from(outcome.result.is_err());
                self.counters.rejected = self.counters.rejected.saturating_add(rejected);
                let is_loss = matches!(
                    outcome.command,
                    Command::SetAgentCondition {
                        condition: AgentCondition::Unreachable,
                        ..
                    }
                );
                self.counters.agents_unreachable += u64::from(is_loss && rejected == 0);
                done.push((token, outcome));
            }
        }
        for (_, own) in done.iter().filter(|(token, _)| token.is_some()) {
            self.follow_clock(own);
        }
        let now = self.now();
        self.notify_observers(&done);
        let refusals: Vec<(Token, Refusal)> = progress
            .refused
            .iter()
            .map(|(token, refusal)| (*token, self.refusal(*refusal)))
            .chain(
                progress
                    .unknown
                    .iter()
                    .map(|token| (*token, Refusal::unknown())),
            )
            .chain(progress.reads_dropped.iter().map(|token| {
                let detail = "a majority of the masters did not confirm this leader in time; \
                     retry the call";
                (*token, Refusal::new(Code::NoLeader, detail))
            }))
            .collect();
        let Some(leader) = &mut self.leader else {
            return;
        };
        let state = self.state.read();
        if !done.is_empty() {
            leader.applied(done, &state, now);
        }
        for (token, refusal) in refusals {
            leader.refused(token, &refusal, &state, now);
        }
        for (token, revision) in progress.reads {
            leader.read_at(token, revision, &state, now);
        }
        drop(state);
        self.release_held(now);
    }

    fn notify_observers(&mut self, done: &[(Option<Token>, Box<AppliedCommand>)]) {
        let Some((_, last)) = done.last() else {
            return;
        };
        let state = self.state.read();
        for observer in &mut self.observers {
            observer.set_leading(self.leader.is_some());
            for (_, done) in done {
                observer.applied(&state, done);
            }
            observer.complete(&state, last.revision);
        }
    }

    fn refusal(&self, why: replica::NotLogged) -> Refusal {
        match why {
            replica::NotLogged::NotLeader { leader, term } => self.not_leader(leader, term),
            replica::NotLogged::Busy => {
                let detail = "too many writes are waiting for the masters' disks; retry later";
                Refusal::busy(detail, Span::seconds(1))
            }
            replica::NotLogged::SpaceLow => {
                let detail = "DISK_FULL: the disk of this master's state directory is nearly \
                     full, so the master refuses changes; free space there";
                Refusal::busy(detail, DISK_FULL_RETRY)
            }
            replica::NotLogged::TooLarge { bytes, limit } => {
                let fault =
                    format!("the request takes {bytes} bytes in the log; the limit is {limit}");
                Refusal::field("", fault)
            }
            replica::NotLogged::ChangePending => {
                Refusal::busy("a Raft membership change is in progress", Span::seconds(1))
            }
        }
    }

    /// Begins a term once this master leads and has applied all earlier entries, and ends it on
    /// step-down.
    fn update_leadership(&mut self, status: RaftStatus) {
        self.log_leader(status);
        let is_leader = status.ready;
        let is_same = self
            .leader
            .as_ref()
            .is_some_and(|leader| leader.term() == status.term);
        if is_leader && is_same {
            return;
        }
        if let Some(leader) = self.leader.take() {
            tracing::info!(term = leader.term(), "stepped down as leader");
            let address = status.leader.and_then(|node| self.peers.address(node));
            self.outputs.extend(leader.end(Leader {
                address: address.unwrap_or_default().to_owned(),
                term: status.term,
            }));
        }
        if !is_leader {
            return;
        }
        tracing::info!(term = status.term, "became leader");
        let now = self.start_clock();
        let mut leader = {
            let state = self.state.read();
            let (mint, advertised) = (self.mint.fork(), self.advertised.clone());
            LeaderTerm::begin(status.term, self.timing, mint, advertised, &state, now)
        };
        leader.set_masters(self.peers.addresses());
        leader.stop_offers(self.health.stops_offers());
        self.leader = Some(leader);
        self.keep_time();
        self.peers.check_now();
        self.release_held(now);
    }

    fn round(&mut self, now: Now) -> bool {
        let is_serving = !self.is_raising_level();
        let leader = self.leader.as_mut().filter(|_| is_serving);
        leader.is_some_and(|it| it.round(&self.state.read(), now))
    }

    /// For a simulation in which nothing fails and no input arrives before `until`: passes over
    /// the iterations that would decide nothing. Returns when the next one is due, which may be
    /// in the past; `None` if that is after `until`. Later iterations must not come before then.
    pub fn skip_idle(&mut self, until: Monotonic) -> Option<Monotonic> {
        let now = self.now();
        match &mut self.leader {
            Some(leader) => leader.skip_idle(&self.state.read(), now, until),
            None => Some(now.monotonic),
        }
    }

    /// Reads the applied state.
    pub fn read_state<T>(&self, query: impl FnOnce(&mete_state::State) -> T) -> T {
        query(&self.state.read())
    }

    /// The applied state, shared with readers.
    #[must_use]
    pub fn shared_state(&self) -> SharedState {
        Arc::clone(&self.state)
    }

    /// The current term, if this master leads.
    #[must_use]
    pub fn leader(&self) -> Option<&LeaderTerm> {
        self.leader.as_ref()
    }

    /// The Raft replica.
    #[must_use]
    pub fn replica(&self) -> &Replica<StateMachine> {
        &self.replica
    }

    /// This master's address for clients.
    #[must_use]
    pub fn advertised(&self) -> &str {
        &self.advertised
    }

    /// The highest level of commands that this master may agree to.
    #[must_use]
    pub fn level(&self) -> u32 {
        self.level
    }

    /// Counters since the process started.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Both clocks at the last iteration.
    #[must_use]
    pub fn now(&self) -> Now {
        self.clock.now()
    }

    /// Times and rates.
    #[must_use]
    pub fn timing(&self) -> Timing {
        self.timing
    }
}

fn proposal((token, stamped): &(Token, Stamped)) -> Proposal {
    Proposal {
        token: *token,
        command: format::encode_command(stamped),
    }
}

#[cfg(test)]
mod tests;
