//! Simulated framework processes that follow the SDK's protocol.
//!
//! Calls are numbered and pipelined, and each is resent with the same number until it is answered.
//! A stream starts with a snapshot, and statuses are acknowledged once handled. A process stops
//! when it learns of a newer incarnation. Each also uses its framework's store, which produces a
//! history for the linearizability checker.

use std::collections::{BTreeMap, BTreeSet};

use mete_broker::event::SubscribeRequest;
use mete_broker::request::{FrameworkAction, Refusal, Reply, Request};
use mete_model::{ClaimId, Code, FrameworkId, RolePath, RunId, Shape, TaskPhase};
use mete_state::command::{FrameworkSettings, StoreDelete, StorePut};
use mete_state::{Caller, StoreVerdict, Verdict};

use crate::event_queue::{MILLISECOND, SECOND, Time};
use crate::network::Endpoint;
use crate::random::Rng;
use crate::variant::Variant;
use crate::world::checker::linearizability::{Kind, Outcome};
use crate::world::streams::Up;
use crate::world::{Answer, SimEvent, World};

/// The keys that frameworks write and read.
pub(crate) const KEYS: [&str; 3] = ["x", "y", "z"];

/// The maximum number of pending calls.
const WINDOW: usize = 8;
/// The range of the retry timeout, in milliseconds.
const RETRY_TIMEOUT_MS: (u64, u64) = (150, 1_500);
/// A stream that is silent for this long is dead.
const HEARTBEAT_TIMEOUT: Time = 4 * SECOND;

/// One process of a framework.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) framework: usize,
    pub(crate) id: Option<FrameworkId>,
    pub(crate) incarnation: u64,
    /// False once it was fenced or has crashed.
    pub(crate) alive: bool,
    pub(super) rng: Rng,
    pub(super) stream: Option<u64>,
    /// The snapshot is complete.
    pub(crate) ready: bool,
    pub(super) last_received: Time,
    pub(super) retry_at: Time,
    pub(super) target: Option<u64>,
    next: u64,
    last_key: u64,
    pending: BTreeMap<u64, PendingCall>,
    /// The highest revision received.
    revision: u64,
    /// All events up to this revision were received; 0 = not even the snapshot.
    complete: u64,
    /// Maps each sent message to its pending call.
    by_call: BTreeMap<u64, u64>,
    pub(super) demand_version: u64,
    pub(super) claims: BTreeMap<ClaimId, (Shape, u32)>,
    pub(super) last_claim: u64,
    pub(super) last_task: u64,
    pub(crate) runs: BTreeMap<RunId, KnownRun>,
    /// Ended runs, which a late verdict must not revive.
    pub(super) ended: BTreeSet<RunId>,
    /// The revision last read or written for each key.
    known: [u64; KEYS.len()],
    paused_until: Time,
    /// It is in the recovery phase, and requests only its final task.
    pub(crate) closing: bool,
    /// Its final tasks have numbers above this.
    pub(crate) closing_from: u64,
}

/// A run as the process knows it.
#[derive(Clone, Debug)]
pub(crate) struct KnownRun {
    pub(crate) sequence: u64,
    pub(crate) phase: TaskPhase,
    pub(crate) kill_requested: bool,
}

/// A call that is not answered.
#[derive(Clone, Debug)]
struct PendingCall {
    number: u64,
    action: FrameworkAction,
    /// The operation in the history of the store.
    operation: Option<usize>,
    began: Time,
    /// The highest revision received when the call was made. The call commits after it.
    since: u64,
    due: Time,
    tries: u32,
}

impl Client {
    /// Records an event's revision; 0 = it has none.
    pub(super) fn record_revision(&mut self, revision: u64) {
        self.revision = self.revision.max(revision);
        // There may be more of the same revision, but none of an earlier one.
        self.complete = self.complete.max(revision.saturating_sub(1));
    }

    /// Records a snapshot that is complete at this revision.
    pub(super) fn record_snapshot(&mut self, revision: u64) {
        self.revision = self.revision.max(revision);
        self.complete = self.complete.max(revision);
    }

    /// Discards the known runs before a full snapshot.
    pub(super) fn reset(&mut self) {
        self.runs.clear();
        (self.revision, self.complete) = (0, 0);
    }

    /// The revision from which to resume. It precedes all unanswered launches, since they may or
    /// may not be in the log.
    fn resume_revision(&self) -> u64 {
        let launches = self.pending.values();
        let launches =
            launches.filter(|pending| matches!(pending.action, FrameworkAction::Accept(_)));
        let since = launches.map(|pending| pending.since);
        since.fold(self.complete, u64::min)
    }

    /// Whether the run is one of this process's final tasks.
    pub(crate) fn is_last(&self, run: &RunId) -> bool {
        let number = run
            .task
            .as_str()
            .strip_prefix(&format!("t{}-", self.incarnation));
        let number = number.and_then(|number| number.parse::<u64>().ok());
        self.closing && number.is_some_and(|number| number > self.closing_from)
    }
}

pub(crate) fn role(framework: usize) -> RolePath {
    let name = if framework == 0 { "first" } else { "second" };
    RolePath::new(name).unwrap_or_else(|_| unreachable!("a permitted role"))
}

impl World {
    /// Starts another process of the framework. Earlier ones may keep running.
    pub(crate) fn start_client(&mut self, framework: usize) -> usize {
        let client = self.clients.len();
        let rng = self.rng.fork(&format!("client {client}"));
        let now = self.now();
        self.clients.push(Client {
            framework,
            id: None,
            incarnation: 0,
            alive: true,
            rng,
            stream: None,
            ready: false,
            last_received: 0,
            retry_at: now,
            target: None,
            next: 1,
            last_key: 0,
            pending: BTreeMap::new(),
            revision: 0,
            complete: 0,
            by_call: BTreeMap::new(),
            demand_version: 0,
            claims: BTreeMap::new(),
            last_claim: 0,
            last_task: 0,
            runs: BTreeMap::new(),
            ended: BTreeSet::new(),
            known: [0; KEYS.len()],
            paused_until: 0,
            closing: false,
            closing_from: 0,
        });
        self.log(|| format!("client {client} of framework {framework} starts"));
        self.queue
            .after(200 * MILLISECOND, SimEvent::ClientTick { client });
        client
    }

    /// Ends a process that crashed or was superseded.
    pub(crate) fn end_client(&mut self, client: usize) {
        let Some(process) = self.clients.get_mut(client) else {
            return;
        };
        process.alive = false;
        let stream = process.stream.take();
        if let Some(stream) = stream {
            self.hang_up(stream);
        }
        self.log(|| format!("client {client} ends"));
    }

    /// Handles an error code that may end the process: it has been superseded, or its framework was
    /// torn down, in which case a fresh process starts.
    pub(crate) fn handle_fatal_code(&mut self, client: usize, code: &str) {
        if code == Code::StaleIncarnation.as_str() {
            self.end_client(client);
        } else if code == Code::TornDown.as_str() {
            self.restart_client(client);
        }
    }

    fn restart_client(&mut self, client: usize) {
        let Some(framework) = self.clients.get(client).map(|it| it.framework) else {
            return;
        };
        self.end_client(client);
        let mut processes = self.clients.iter().filter(|it| it.framework == framework);
        if !processes.any(|it| it.alive) {
            self.start_client(framework);
        }
    }

    /// A stable index for the framework's store.
    fn store_of(&mut self, id: FrameworkId) -> usize {
        let known = self.stores.iter().position(|known| *known == id);
        known.unwrap_or_else(|| {
            self.stores.push(id);
            self.stores.len() - 1
        })
    }

    pub(crate) fn pause_client(&mut self, client: usize, until: Time) {
        if let Some(process) = self.clients.get_mut(client) {
            process.paused_until = process.paused_until.max(until);
        }
    }

    pub(crate) fn client_tick(&mut self, client: usize) {
        let now = self.now();
        let Some(process) = self.clients.get_mut(client).filter(|it| it.alive) else {
            return;
        };
        let wait = process.rng.between(10, 90) * MILLISECOND;
        self.queue.after(wait, SimEvent::ClientTick { client });
        let Some(process) = self.clients.get_mut(client) else {
            return;
        };
        if now < process.paused_until {
            return;
        }
        match process.stream {
            None => self.subscribe(client),
            Some(stream) if now.saturating_sub(process.last_received) > HEARTBEAT_TIMEOUT => {
                self.hang_up(stream);
                self.client_lost_stream(client, stream);
            }
            Some(_) => {}
        }
        self.send_due(client);
        let Some(process) = self.clients.get(client) else {
            return;
        };
        if process.ready && process.pending.len() < WINDOW {
            self.play(client);
        }
    }

    fn subscribe(&mut self, client: usize) {
        let (now, masters) = (self.now(), self.known_masters());
        let Some(process) = self.clients.get_mut(client) else {
            return;
        };
        if now < process.retry_at {
            return;
        }
        let target = process.target.or_else(|| process.rng.pick(&masters));
        let Some(target) = target else { return };
        let request = SubscribeRequest {
            principal: "local".to_owned(),
            name: World::framework_name(process.framework),
            incarnation: process.incarnation,
            resume_revision: process.resume_revision(),
            describe_slots: false,
            settings: FrameworkSettings {
                roles: vec![role(process.framework)],
                failover_timeout: Some(self.plan.failover_timeout),
                ..FrameworkSettings::default()
            },
        };
        process.last_received = now;
        process.ready = false;
        let first = Up::Subscribe(Box::new(request));
        let stream = self.open_stream(Endpoint::Client(client), 0, target, first);
        if let Some(process) = self.clients.get_mut(client) {
            process.stream = Some(stream);
        }
    }

    pub(crate) fn client_lost_stream(&mut self, client: usize, stream: u64) {
        let now = self.now();
        let Some(process) = self.clients.get_mut(client) else {
            return;
        };
        if process.stream != Some(stream) {
            return;
        }
        process.stream = None;
        process.ready = false;
        process.target = None;
        process.retry_at = now + process.rng.between(50, 800) * MILLISECOND;
    }

    /// Begins a call.
    pub(super) fn start_call(
        &mut self,
        client: usize,
        action: FrameworkAction,
        operation: Option<usize>,
    ) {
        let now = self.now();
        let unnumbered = self.variant == Some(Variant::CallsWithoutNumber);
        let Some(process) = self.clients.get_mut(client) else {
            return;
        };
        let is_write = matches!(action, FrameworkAction::WriteStore { .. });
        let is_soft = matches!(
            action,
            FrameworkAction::Acknowledge { .. } | FrameworkAction::Read
        );
        let is_numbered = !(is_soft || unnumbered && is_write);
        let number = if is_numbered { process.next } else { 0 };
        process.next += u64::from(is_numbered);
        process.last_key += 1;
        let pending = PendingCall {
            number,
            action,
            operation,
            began: now,
            since: process.revision,
            due: now,
            tries: 0,
        };
        let key = process.last_key;
        self.trace.log(now, || {
            format!(
                "client {client} queues request {key}, call number {number}: {:?}",
                pending.action
            )
        });
        process.pending.insert(key, pending);
        self.send_due(client);
    }

    /// Sends every call that is due.
    fn send_due(&mut self, client: usize) {
        let (now, masters) = (self.now(), self.known_masters());
        let Some(process) = self.clients.get_mut(client).filter(|it| it.alive) else {
            return;
        };
        let Some(id) = process.id else { return };
        let numbers = process.pending.values().map(|pending| pending.number);
        let oldest = numbers.filter(|number| *number > 0).min();
        let answered = oldest.unwrap_or(process.next) - 1;
        let mut requests = Vec::new();
        for (key, pending) in &mut process.pending {
            if now < pending.due {
                continue;
            }
            pending.tries += 1;
            let (min, max) = RETRY_TIMEOUT_MS;
            pending.due = now + process.rng.between(min, max) * MILLISECOND;
            if pending.tries > 1 && process.rng.chance(500) {
                process.target = None;
            }
            // Sometimes read from a random master, which must refuse unless it leads.
            let is_misdirected =
                matches!(pending.action, FrameworkAction::Read) && process.rng.chance(200);
            let target = process.target.filter(|_| !is_misdirected);
            let target = target.or_else(|| process.rng.pick(&masters));
            let caller = Caller {
                framework: id,
                incarnation: process.incarnation,
                call: pending.number,
                answered: if pending.number == 0 { 0 } else { answered },
            };
            let action = pending.action.clone();
            requests.extend(target.map(|to| (*key, to, Request::Framework { caller, action })));
        }
        for (key, to, request) in requests {
            let call = self.send_call(Endpoint::Client(client), to, request);
            self.log(|| format!("client {client} sends {call} (request {key}) to master {to}"));
            if let Some(process) = self.clients.get_mut(client) {
                process.by_call.insert(call, key);
            }
        }
    }

    pub(crate) fn client_answered(
        &mut self,
        client: usize,
        call: u64,
        answer: Result<Answer, Refusal>,
    ) {
        let now = self.now();
        let Some(process) = self.clients.get_mut(client).filter(|it| it.alive) else {
            return;
        };
        let Some(key) = process.by_call.remove(&call) else {
            return;
        };
        let Some(pending) = process.pending.get(&key).cloned() else {
            return;
        };
        self.trace.log(now, || {
            format!("client {client} gets the response to request {key}: {answer:?}")
        });
        match answer {
            Ok(answer) => {
                process.pending.remove(&key);
                self.succeeded(client, pending, answer);
            }
            Err(refusal) => {
                let code = refusal.code();
                if let Some(leader) = &refusal.leader {
                    process.target = crate::world::masters::node_of(&leader.address);
                }
                if code.is_retryable() {
                    let wait = process.rng.between(10, 400) * MILLISECOND;
                    if let Some(pending) = process.pending.get_mut(&key) {
                        pending.due = pending.due.min(now + wait);
                    }
                    return;
                }
                process.pending.remove(&key);
                if let Some(operation) = pending.operation {
                    self.checkers.linear.refused(operation, now);
                }
                self.log(|| format!("client {client} is refused: {refusal}"));
                self.handle_fatal_code(client, code.as_str());
            }
        }
    }

    fn succeeded(&mut self, client: usize, pending: PendingCall, answer: Answer) {
        let now = self.now();
        let Some(process) = self.clients.get_mut(client) else {
            return;
        };
        let (framework, incarnation) = (process.framework, process.incarnation);
        let mut violations = Vec::new();
        let fencing = &mut self.checkers.fencing;
        violations.extend(fencing.succeeded(framework, incarnation, pending.began, now));
        if let Reply::Applied { revision, verdict } = &answer.reply {
            let caller = (process.id, incarnation, pending.number);
            let history = &mut self.checkers.history;
            // Deleting a missing key can succeed without a log entry.
            let writes = !matches!(
                &pending.action,
                FrameworkAction::WriteStore { puts, .. } if puts.is_empty()
            );
            history.acknowledged(caller, *revision, writes.then_some(verdict));
        }
        match (&answer.reply, pending.operation) {
            (Reply::ReadAt { .. }, Some(operation)) => {
                if let FrameworkAction::Read = pending.action
                    && let Some(key) = self.checkers.linear.key(operation)
                {
                    let value = answer.values.get(key).copied().flatten();
                    process.known[key] = value.map_or(0, |(_, revision)| revision);
                    let outcome = Outcome::Read(value);
                    self.checkers.linear.completed(operation, outcome, now);
                }
            }
            (Reply::Applied { revision, verdict }, Some(operation)) => {
                let is_written = *verdict == Verdict::StoreWritten(StoreVerdict::Written);
                let outcome = if is_written {
                    Outcome::Written(*revision)
                } else {
                    Outcome::Conflict
                };
                if let (Some(key), Outcome::Written(revision)) =
                    (self.checkers.linear.key(operation), &outcome)
                {
                    process.known[key] = *revision;
                }
                self.checkers.linear.completed(operation, outcome, now);
            }
            (Reply::Applied { verdict, .. }, None) => {
                if let (Verdict::Launched(verdicts), FrameworkAction::Accept(accept)) =
                    (verdict, &pending.action)
                {
                    self.launched(client, accept, verdicts);
                }
            }
            (
                Reply::ReadAt { .. } | Reply::Offers { .. } | Reply::LeadershipTransferred { .. },
                _,
            ) => {}
        }
        for detail in violations {
            self.violated("fencing", detail);
        }
    }

    /// One operation on the framework's store.
    pub(super) fn use_store(&mut self, client: usize) {
        let now = self.now();
        let Some(id) = self.clients.get(client).and_then(|process| process.id) else {
            return;
        };
        let store = self.store_of(id);
        let Some(process) = self.clients.get_mut(client) else {
            return;
        };
        let at = process.rng.index(KEYS.len());
        let key = KEYS[at].as_bytes().to_vec();
        let draw = process.rng.below(100);
        let known = process.known[at];
        let linear = &mut self.checkers.linear;
        let (kind, action) = if draw < 40 {
            (Kind::Read, FrameworkAction::Read)
        } else if draw < 48 {
            let expected = None;
            let deletes = vec![StoreDelete { key, expected }];
            let puts = Vec::new();
            (Kind::Delete, FrameworkAction::WriteStore { puts, deletes })
        } else {
            let expected = (draw < 65 && known > 0).then_some(known);
            let value = linear.next_value().to_be_bytes().to_vec();
            let puts = vec![StorePut {
                key,
                value,
                expected,
            }];
            let deletes = Vec::new();
            (
                Kind::Write { expected },
                FrameworkAction::WriteStore { puts, deletes },
            )
        };
        let operation = linear.invoked((store, at), kind, now);
        self.start_call(client, action, Some(operation));
    }
}
