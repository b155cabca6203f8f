//! A scenario's node: the real agent core on a simulated machine.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_agent::core::{Action, AgentCore, Ending, Event, PauseStep, RunEnd, RunKey, StartTask};
use mete_agent::link::wire::incoming;
use mete_broker::event::{self, LinkId};
use mete_broker::session::OUTBOX_BYTES;
use mete_broker::session::agent::{AgentOutbox, AgentQueue};
use mete_broker::session::outbox::{Outbox, Popped, Queue};
use mete_model::{AgentId, Inventory, NodeKey, Span, Timestamp};
use mete_state::command::{AdmitAgent, HeldRun};

/// The environment variable that tells a simulated task how long it takes to stop.
pub(super) const STOPS: &str = "STOPS_WITHIN";

/// One node.
#[derive(Debug)]
pub(super) struct Machine {
    name: String,
    key: NodeKey,
    core: AgentCore,
    stream: Option<(LinkId, Arc<AgentOutbox>)>,
    /// Iterations of the agent's loop.
    iterations: u64,
    live: BTreeMap<RunKey, StartTask>,
    /// When each of them began.
    began: BTreeMap<RunKey, Timestamp>,
    /// When the runs that are or were suspended end by themselves.
    postponed: BTreeMap<RunKey, Timestamp>,
    pub(super) ignores_kills: bool,
}

/// The effects of an input to a machine.
#[derive(Debug, Default)]
pub(super) struct Effects {
    /// For the master.
    pub(super) events: Vec<event::Event>,
    /// Runs that will end on this machine, each after a delay.
    pub(super) ends: Vec<(Span, RunKey, RunEnd)>,
}

impl Machine {
    pub(super) fn new(number: u64, name: String, mut inventory: Inventory) -> Self {
        inventory.fake = true;
        "simulated".clone_into(&mut inventory.boot_id);
        Self {
            name,
            key: NodeKey(uuid::Uuid::from_u64_pair(number, 1)),
            core: AgentCore::new(inventory),
            stream: None,
            iterations: 0,
            live: BTreeMap::new(),
            began: BTreeMap::new(),
            postponed: BTreeMap::new(),
            ignores_kills: false,
        }
    }

    /// The id that the master gave it.
    pub(super) fn agent(&self) -> Option<AgentId> {
        self.core.agent()
    }

    /// Opens a stream to the master.
    pub(super) fn connect(&mut self, link: LinkId) -> event::Event {
        let held = self.core.held().into_iter().map(|held| HeldRun {
            framework: held.key.framework,
            run: held.key.run,
            phase: held.phase,
            last_sequence: held.last_sequence,
        });
        let hello = AdmitAgent {
            agent: AgentId(uuid::Uuid::nil()),
            node_key: self.key,
            node_name: self.name.clone(),
            inventory: self.core.inventory().clone(),
            held: held.collect(),
        };
        let outbox = Outbox::new(AgentQueue::new(OUTBOX_BYTES));
        self.stream = Some((link, Arc::clone(&outbox)));
        event::Event::AgentHello {
            problems: Vec::new(),
            link,
            hello: Box::new(hello),
            outbox,
        }
    }

    /// Closes the stream to the master.
    pub(super) fn hang_up(&mut self, now: Timestamp) -> Option<event::Event> {
        let (link, _) = self.stream.take()?;
        self.core.step(Event::LinkLost, now);
        Some(event::Event::AgentClosed { link })
    }

    /// Ticks the agent's loop and sends a heartbeat.
    pub(super) fn heartbeat(&mut self, now: Timestamp) -> Effects {
        let mut effects = self.handle(Event::Tick, now);
        self.iterations += 1;
        let progress = self.iterations;
        let beacon = |(link, _): &(LinkId, Arc<AgentOutbox>)| event::Event::AgentBeacon {
            link: *link,
            progress,
        };
        effects.events.extend(self.stream.as_ref().map(beacon));
        effects
    }

    /// Handles the master's pending messages.
    pub(super) fn poll(&mut self, now: Timestamp) -> Effects {
        let mut effects = Effects::default();
        let Some((_, outbox)) = &self.stream else {
            return effects;
        };
        let outbox = Arc::clone(outbox);
        while let Popped::Item(item) = outbox.put(Queue::pop) {
            let message = item.ok().and_then(|item| item.message);
            for event in message.into_iter().flat_map(incoming) {
                effects.add(self.handle(event, now));
            }
        }
        effects
    }

    /// Ends a run, unless it has already ended.
    pub(super) fn end(&mut self, key: RunKey, mut end: RunEnd, now: Timestamp) -> Effects {
        let is_early = !end.stop_asked && self.postponed.get(&key).is_some_and(|it| now < *it);
        if is_early || self.live.remove(&key).is_none() {
            return Effects::default();
        }
        self.began.remove(&key);
        self.postponed.remove(&key);
        end.at = Some(now);
        self.handle(Event::Ended { key, end }, now)
    }

    /// Starts a prepared run.
    fn begin(&mut self, key: RunKey, now: Timestamp) -> Effects {
        let mut effects = Effects::default();
        effects
            .ends
            .extend(self.live.get(&key).and_then(natural_end));
        self.began.insert(key.clone(), now);
        effects.add(self.handle(Event::Started { key, at: now }, now));
        effects
    }

    /// Suspends or resumes a run, which always succeeds.
    fn pause(&mut self, start: &StartTask, step: PauseStep, now: Timestamp) -> Effects {
        let (key, mut effects) = (start.key.clone(), Effects::default());
        self.postponed.insert(key.clone(), Timestamp(u64::MAX));
        if step == PauseStep::Resume
            && let Some(((runs, _, end), began)) = natural_end(start).zip(self.began.get(&key))
        {
            let due = began.after(runs).after(start.pause.times.total(now));
            self.postponed.insert(key.clone(), due);
            effects.ends.push((due.since(now), key.clone(), end));
        }
        effects.add(self.handle(
            Event::Paused {
                key,
                result: Ok(()),
            },
            now,
        ));
        effects
    }

    fn handle(&mut self, event: Event, now: Timestamp) -> Effects {
        let mut effects = Effects::default();
        for action in self.core.step(event, now) {
            match action {
                // Agents never crash here, so they need no records.
                Action::Record(_) | Action::Adopt(_) => {}
                Action::Prepare(start) => {
                    let (key, held) = (start.key.clone(), start.held);
                    self.live.insert(key.clone(), *start);
                    if held {
                        effects.add(self.handle(Event::Prepared(key), now));
                    } else {
                        effects.add(self.begin(key, now));
                    }
                }
                Action::Stop { .. } if self.ignores_kills => {}
                // No task here is made of containers.
                Action::Resize { .. } | Action::Reclaims(_) => {}
                Action::Pause(start, step) => effects.add(self.pause(&start, step, now)),
                Action::Open(key) => effects.add(self.begin(key, now)),
                Action::Stop { key, grace } => {
                    let is_frozen = self.postponed.get(&key) == Some(&Timestamp(u64::MAX));
                    let stops = self
                        .live
                        .get(&key)
                        .filter(|_| !is_frozen)
                        .map_or(Span::ZERO, stops);
                    let signal = if stops < grace { 15 } else { 9 };
                    let mut end = RunEnd::bare(Ending::Signal(signal));
                    end.stop_asked = true;
                    effects.ends.push((stops.min(grace), key, end));
                }
                Action::Release(key) => drop(self.live.remove(&key)),
                Action::Send(statuses) => {
                    let stream = self.stream.as_ref();
                    effects
                        .events
                        .extend(stream.map(|(link, _)| event::Event::AgentStatuses {
                            link: *link,
                            statuses,
                        }));
                }
                Action::SendInventory(inventory) => {
                    let stream = self.stream.as_ref();
                    effects
                        .events
                        .extend(stream.map(|(link, _)| event::Event::AgentInventory {
                            link: *link,
                            inventory,
                        }));
                }
            }
        }
        effects
    }
}

impl Effects {
    fn add(&mut self, other: Self) {
        self.events.extend(other.events);
        self.ends.extend(other.ends);
    }
}

/// When and how a task ends if it is not stopped.
fn natural_end(start: &StartTask) -> Option<(Span, RunKey, RunEnd)> {
    let runs = Some(start.spec.fake.run).filter(|runs| *runs != Span::ZERO);
    let (after, end) = match (runs, start.spec.time_limit) {
        (Some(runs), limit) if limit.is_none_or(|limit| runs <= limit) => {
            (runs, RunEnd::bare(Ending::Code(0)))
        }
        (_, Some(limit)) => {
            let mut end = RunEnd::bare(Ending::Signal(15));
            end.time_limit = true;
            (limit, end)
        }
        (_, None) => return None,
    };
    Some((after, start.key.clone(), end))
}

fn stops(start: &StartTask) -> Span {
    let within = start.environment.get(STOPS);
    within
        .and_then(|within| within.parse().ok())
        .unwrap_or_default()
}
