//! The agent's event loop: feeds events to the core, checkpoints its records, then carries out its
//! other actions.
//!
//! The same loop drives the Linux [`Host`] and the simulated one. Each iteration takes all pending
//! events, up to a limit, so a burst of launches costs one write. The loop itself sends the
//! heartbeat, so a hung agent stops sending them.

use std::future::Future;
use std::io;
use std::time::Duration;

use mete_common::clock::StepDetector;
use mete_model::{Span, TaskPhase, Timestamp};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Interval, MissedTickBehavior};

use crate::contact::{BootTime, LeaderContact};
use crate::core::{
    Action, AgentCore, Event, PauseStep, ReclaimNotice, Record, ResizeTask, RunKey, StartTask,
};
use crate::link::{FromLink, Hello, ToLink};

/// The maximum events per iteration from each of link and host. A link message is never split.
const MAX_EVENTS: usize = 1024;

/// Statuses per message, well below a master's limits on count and size.
const MAX_STATUSES: usize = 1000;

const TICK: Duration = Duration::from_millis(500);

/// The machine that runs tasks and stores records.
pub trait Host: Send {
    /// Makes the records of one iteration durable, atomically.
    ///
    /// # Errors
    /// The write failed. The agent must stop rather than act on what it would forget.
    fn record(&mut self, records: Vec<Record>) -> impl Future<Output = io::Result<()>> + Send;

    /// Announces a [`Host::prepare`] before the run's record is durable. Nothing of the task may run
    /// yet, and a restart must undo whatever this does.
    fn expect(&mut self, _start: &StartTask) {}

    /// Makes the run ready and, unless it is held, starts it.
    fn prepare(&mut self, start: StartTask);

    /// Starts a run that is held; harmless when repeated.
    fn open(&mut self, key: &RunKey);

    /// Resizes the run to match `start`; [`Event::Resized`] follows.
    fn resize(&mut self, resize: ResizeTask, start: &StartTask);

    /// Carries out a step of a suspension.
    fn pause(&mut self, start: StartTask, step: PauseStep);

    /// Tells these runs of their eviction, and withdraws all other notices.
    fn set_reclaims(&mut self, _notices: Vec<ReclaimNotice>) {}

    /// Ends the run.
    fn stop(&mut self, key: &RunKey, grace: Span);

    /// Watches a run that an earlier process started.
    fn adopt(&mut self, key: &RunKey);

    /// Removes the records of an ended run.
    fn release(&mut self, key: &RunKey);

    /// The terminal status of a released run, if the machine still has it.
    fn final_status(&self, _key: &RunKey) -> Option<mete_model::Status> {
        None
    }

    /// Waits for the next event. Cancel-safe.
    fn next(&mut self) -> impl Future<Output = Event> + Send;

    /// Returns a pending event without waiting, so that the loop can batch events into one write.
    fn ready(&mut self) -> Option<Event>;

    /// The clock.
    fn now(&self) -> Timestamp;

    /// The monotonic clock that includes suspend.
    fn boot_time(&self) -> BootTime;

    /// The last contact with a leader that this machine has recorded.
    fn last_contact(&self) -> Option<BootTime>;

    /// Records contact with a leader at `at`, which extends the `stop_if_silent` leases.
    fn record_contact(&mut self, at: BootTime);
}

/// The published state of a running agent.
#[derive(Clone, Debug, Default)]
pub struct AgentState {
    /// The id a leader gave.
    pub agent: Option<mete_model::AgentId>,
    /// A leader has welcomed the present stream.
    pub linked: bool,
    /// Runs that are not over.
    pub live_runs: usize,
}

/// A query that the loop answers from the core's state.
#[derive(Debug)]
pub enum Query {
    /// The ledger, the inventory and what is free.
    Ledger(oneshot::Sender<LedgerSnapshot>),
    /// The phase of one run; `None` if the run is unknown.
    Phase(RunKey, oneshot::Sender<Option<TaskPhase>>),
}

/// Queries the ledger; `None` if the loop has ended.
#[cfg(feature = "node")]
pub(crate) async fn ledger(query_sender: &mpsc::Sender<Query>) -> Option<LedgerSnapshot> {
    let (reply, answer) = oneshot::channel();
    query_sender.send(Query::Ledger(reply)).await.ok()?;
    answer.await.ok()
}

/// The answer to [`Query::Ledger`].
#[derive(Debug)]
pub struct LedgerSnapshot {
    /// The id a leader gave.
    pub agent: Option<mete_model::AgentId>,
    /// The runs and their grants.
    pub rows: Vec<crate::core::LedgerRow>,
    /// What the machine has.
    pub inventory: mete_model::Inventory,
    /// The free resources.
    pub free: mete_model::Resources,
}

/// The loop's channels.
#[derive(Debug)]
pub struct Channels {
    /// Messages from the leader.
    pub from_link: mpsc::Receiver<FromLink>,
    /// Messages to the leader.
    pub to_link: mpsc::Sender<ToLink>,
    /// Updated on every change.
    pub state: watch::Sender<AgentState>,
    /// Queries from the node API.
    pub queries: mpsc::Receiver<Query>,
}

/// Runs the loop until `shutdown`. Tasks are left alone.
///
/// # Errors
/// Records could not be made durable.
pub async fn drive<H: Host>(
    mut core: AgentCore,
    mut host: H,
    first: Vec<Action>,
    mut channels: Channels,
    beacon: Duration,
    shutdown: impl Future<Output = ()> + Send,
) -> io::Result<()> {
    let mut iterations: u64 = 0;
    let mut steps = StepDetector::default();
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut beacons = every(beacon);
    let started_at = host.boot_time();
    let mut contact = LeaderContact::new(host.last_contact().unwrap_or(started_at));
    let mut shutdown = std::pin::pin!(shutdown);
    execute(&core, &mut host, first, &channels).await?;
    loop {
        let mut events = Vec::new();
        tokio::select! {
            biased;
            () = &mut shutdown => return Ok(()),
            // Timers come before the unbounded sources, so a busy client cannot starve the
            // heartbeat.
            _ = ticks.tick(), if core.waits_on_time() => {
                events.push(Event::Silent(contact.silence(host.boot_time())));
                events.push(Event::Tick);
            }
            _ = beacons.tick() => {
                let progress = ToLink::Beacon(iterations);
                if channels.state.borrow().linked {
                    if channels.to_link.try_send(progress).is_ok() {
                        contact.beacon_sent(iterations, host.boot_time());
                    } else {
                        tracing::debug!("skipping a heartbeat: the send queue is full");
                    }
                }
            }
            Some(from) = channels.from_link.recv() => {
                take(&core, from, &mut host, &mut contact, &mut beacons, &mut events);
            }
            event = host.next() => events.push(event),
            Some(query) = channels.queries.recv() => answer(&core, query),
        }
        while events.len() < MAX_EVENTS {
            let Ok(from) = channels.from_link.try_recv() else {
                break;
            };
            take(
                &core,
                from,
                &mut host,
                &mut contact,
                &mut beacons,
                &mut events,
            );
        }
        events.extend(std::iter::from_fn(|| host.ready()).take(MAX_EVENTS));
        iterations = iterations.saturating_add(1);
        let now = host.now();
        if let Some(step) = steps.observe(now, host.boot_time().0) {
            core.clock_stepped(step);
        }
        let mut actions = Vec::new();
        for event in events {
            actions.extend(core.step(event, now));
        }
        execute(&core, &mut host, actions, &channels).await?;
        publish(&core, &channels.state);
    }
}

fn every(pause: Duration) -> Interval {
    let mut beacons = tokio::time::interval(pause);
    beacons.set_missed_tick_behavior(MissedTickBehavior::Skip);
    beacons
}

fn take<H: Host>(
    core: &AgentCore,
    from: FromLink,
    host: &mut H,
    contact: &mut LeaderContact,
    beacons: &mut Interval,
    events: &mut Vec<Event>,
) {
    match from {
        FromLink::HelloWanted(answer) => {
            let hello = Hello {
                inventory: core.inventory().clone(),
                held: core.held(),
            };
            contact.hello_sent(host.boot_time());
            // The link has abandoned this connection, and requests another hello later.
            let _gone = answer.send(hello);
        }
        FromLink::Heartbeat(progress) => {
            if let Some(at) = contact.acknowledged(progress) {
                host.record_contact(at);
            }
        }
        FromLink::Welcomed(mut list, beacon) => {
            for event in &mut list {
                if let Event::Recall { key, status, .. } = event {
                    *status = host.final_status(key).map(Box::new);
                }
            }
            if let Some(at) = contact.welcomed() {
                host.record_contact(at);
            }
            // The masters set the interval, since they know the heartbeat timeout.
            if !beacon.is_zero() && beacon != beacons.period() {
                *beacons = every(beacon);
            }
            events.extend(list);
        }
        FromLink::Events(list) => events.extend(list),
    }
}

fn answer(core: &AgentCore, query: Query) {
    let reply = match query {
        Query::Ledger(reply) => reply,
        Query::Phase(key, reply) => {
            let _cancelled = reply.send(core.phase(&key));
            return;
        }
    };
    let answer = LedgerSnapshot {
        agent: core.agent(),
        rows: core.ledger(),
        inventory: core.inventory().clone(),
        free: core.free(),
    };
    let _cancelled = reply.send(answer);
}

fn publish(core: &AgentCore, state: &watch::Sender<AgentState>) {
    let next = AgentState {
        agent: core.agent(),
        linked: core.is_linked(),
        live_runs: core.live_runs(),
    };
    state.send_if_modified(|present| {
        let changed = (present.agent, present.linked, present.live_runs)
            != (next.agent, next.linked, next.live_runs);
        *present = next;
        changed
    });
}

/// Records first, in one durable write, then the rest in order.
async fn execute<H: Host>(
    core: &AgentCore,
    host: &mut H,
    actions: Vec<Action>,
    channels: &Channels,
) -> io::Result<()> {
    let mut records = Vec::new();
    let mut rest = Vec::new();
    for action in actions {
        match action {
            Action::Record(record) => records.push(record),
            Action::Prepare(ref start) => {
                host.expect(start);
                rest.push(action);
            }
            Action::Open(_)
            | Action::Resize { .. }
            | Action::Pause(..)
            | Action::Reclaims(_)
            | Action::Stop { .. }
            | Action::Adopt(_)
            | Action::Release(_)
            | Action::Send(_)
            | Action::SendInventory(_) => rest.push(action),
        }
    }
    if !records.is_empty() {
        host.record(records).await?;
    }
    let mut statuses = Vec::new();
    for action in rest {
        match action {
            Action::Prepare(start) => host.prepare(*start),
            Action::Open(key) => host.open(&key),
            Action::Stop { key, grace } => host.stop(&key, grace),
            Action::Resize { resize, start } => host.resize(*resize, &start),
            Action::Pause(start, step) => host.pause(*start, step),
            Action::Reclaims(notices) => host.set_reclaims(notices),
            Action::Adopt(key) => host.adopt(&key),
            Action::Release(key) => host.release(&key),
            Action::Send(list) => statuses.extend(list),
            Action::SendInventory(inventory) => {
                send(core, channels, ToLink::Inventory(inventory)).await;
            }
            Action::Record(_) => {}
        }
    }
    while !statuses.is_empty() {
        let details = statuses.iter().take(MAX_STATUSES).map(|it| &it.1.details);
        let rest = statuses.split_off(mete_model::StatusDetails::batch_len(details));
        let part = std::mem::replace(&mut statuses, rest);
        send(core, channels, ToLink::Statuses(part)).await;
    }
    Ok(())
}

/// Waits for space in the queue. The link drains it even while disconnected.
async fn send(core: &AgentCore, channels: &Channels, message: ToLink) {
    if core.is_linked() && channels.to_link.send(message).await.is_err() {
        tracing::debug!("the link is closed; dropping a message to the leader");
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::sync::Arc;

    use mete_model::{AgentId, FrameworkId, Inventory, RunId, TaskId};
    use tokio::sync::Notify;
    use uuid::Uuid;

    use super::*;

    /// A host on which every run has started by the next iteration.
    #[derive(Default)]
    struct InstantHost {
        started: VecDeque<RunKey>,
        /// How many records each durable write held.
        writes: Arc<parking_lot::Mutex<Vec<usize>>>,
        written: Arc<Notify>,
    }

    impl Host for InstantHost {
        async fn record(&mut self, records: Vec<Record>) -> io::Result<()> {
            self.writes.lock().push(records.len());
            self.written.notify_one();
            Ok(())
        }

        fn prepare(&mut self, start: StartTask) {
            self.started.push_back(start.key);
        }

        fn open(&mut self, _key: &RunKey) {}

        fn resize(&mut self, _resize: ResizeTask, _start: &StartTask) {}
        fn pause(&mut self, _start: StartTask, _step: PauseStep) {}

        fn stop(&mut self, _key: &RunKey, _grace: Span) {}

        fn adopt(&mut self, _key: &RunKey) {}

        fn release(&mut self, _key: &RunKey) {}

        async fn next(&mut self) -> Event {
            match self.ready() {
                Some(event) => event,
                None => std::future::pending().await,
            }
        }

        fn ready(&mut self) -> Option<Event> {
            let at = self.now();
            let key = self.started.pop_front()?;
            Some(Event::Started { key, at })
        }

        fn now(&self) -> Timestamp {
            Timestamp(1)
        }

        fn boot_time(&self) -> BootTime {
            BootTime(1)
        }

        fn last_contact(&self) -> Option<BootTime> {
            None
        }

        fn record_contact(&mut self, _at: BootTime) {}
    }

    fn start(number: u32) -> Event {
        let task = TaskId::new(&format!("t{number}")).expect("a good task id");
        Event::Start(Box::new(StartTask::bare(RunKey {
            framework: FrameworkId(Uuid::from_u128(7)),
            run: RunId::new(task, 1),
        })))
    }

    /// Drives an empty agent, whose link has delivered `first`, until `done` completes.
    async fn drive_until(
        host: InstantHost,
        first: FromLink,
        to_link: mpsc::Sender<ToLink>,
        done: impl Future<Output = ()> + Send,
    ) {
        let (to_driver, from_link) = mpsc::channel(1);
        let (_query_sender, queries) = mpsc::channel(1);
        let channels = Channels {
            from_link,
            to_link,
            state: watch::channel(AgentState::default()).0,
            queries,
        };
        to_driver.send(first).await.expect("room for one");
        let core = AgentCore::new(Inventory::default());
        let hour = Duration::from_secs(3600);
        let driving = drive(core, host, Vec::new(), channels, hour, done);
        let driven = tokio::time::timeout(Duration::from_secs(20), driving).await;
        driven.expect("within the time").expect("nothing fails");
    }

    #[tokio::test]
    async fn concurrent_starts_batch_writes() {
        const RUNS: u32 = 500;
        let host = InstantHost::default();
        let (writes, written) = (Arc::clone(&host.writes), Arc::clone(&host.written));
        let (to_link, _from_driver) = mpsc::channel(1);
        let events = FromLink::Events((0..RUNS).map(start).collect());
        let all_reported = async {
            while writes.lock().iter().sum::<usize>() < 1000 {
                written.notified().await;
            }
        };
        drive_until(host, events, to_link, all_reported).await;

        assert_eq!(*writes.lock(), [500, 500]);
    }

    #[tokio::test]
    async fn master_sets_heartbeat_interval() {
        let (to_link, mut from_driver) = mpsc::channel(1);
        let welcome = Event::Welcome {
            agent: AgentId(Uuid::from_u128(3)),
            discard: Vec::new(),
        };
        let short_interval = FromLink::Welcomed(vec![welcome], Duration::from_millis(5));
        let acknowledged = async {
            let mut beacons = 0;
            while beacons < 3 {
                let message = from_driver.recv().await.expect("it runs");
                beacons += u32::from(matches!(message, ToLink::Beacon(_)));
            }
        };
        drive_until(
            InstantHost::default(),
            short_interval,
            to_link,
            acknowledged,
        )
        .await;
    }
}
