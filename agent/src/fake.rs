//! A simulated agent: the real core, driver and link over a host that runs no processes.
//!
//! `mete dev --fake`, the benchmarks and the test broker use it. The inventory is configured, and
//! each task's duration and exit code come from the `fake` field of its spec. Nothing is durable,
//! so a stopped fake agent loses everything, like a wiped node.

mod inventory;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mete_model::task::FakeTask;
use mete_model::{Inventory, NodeKey, Span, TaskSpec, Timestamp, Usage};
use mete_proto::dial::{Dial, Dialing, SharedDial};
use tokio::sync::{OnceCell, mpsc, watch};
use tokio::time::Instant;
use tonic::transport::Channel;

pub use self::inventory::{node, simulated_node};
use crate::contact::BootTime;
use crate::core::{
    AgentCore, Ending, Event, PauseStep, Record, ResizeTask, RunEnd, RunKey, StartTask,
};
use crate::driver::{AgentState, Channels, Host, drive};
use crate::link::{GpuChannel, Identity, LinkSettings, link};

/// The configuration of a simulated agent.
#[derive(Clone, Debug)]
pub struct FakeAgent {
    /// Its identity.
    pub node_key: NodeKey,
    /// Its name.
    pub node_name: String,
    /// The simulated inventory.
    pub inventory: Inventory,
    /// The masters' addresses as `host:port`.
    pub masters: Vec<String>,
    /// How to reach them.
    pub dial: SharedDial,
    /// From start to running.
    pub start_delay: Duration,
    /// The heartbeat interval.
    pub beacon: Duration,
    /// The clock: milliseconds since the epoch. Virtual in tests.
    pub clock: fn() -> Timestamp,
}

impl FakeAgent {
    /// Runs until `shutdown`.
    pub async fn run(
        self,
        state: watch::Sender<AgentState>,
        shutdown: impl Future<Output = ()> + Send,
    ) {
        self.run_playing(FakeTask::default(), state, shutdown).await;
    }

    /// Like [`FakeAgent::run`], but tasks without a `fake` field behave like `default_task`, so
    /// that the tasks of ordinary frameworks end too. `sleep 30` takes 30 s.
    pub async fn run_playing(
        self,
        default_task: FakeTask,
        state: watch::Sender<AgentState>,
        shutdown: impl Future<Output = ()> + Send,
    ) {
        self.run_boxed(default_task, state, Box::pin(shutdown))
            .await;
    }

    /// Not generic, not async and not inlined, so it is compiled once, in this crate.
    #[inline(never)]
    fn run_boxed<'a>(
        self,
        default_task: FakeTask,
        state: watch::Sender<AgentState>,
        shutdown: Pin<Box<dyn Future<Output = ()> + Send + 'a>>,
    ) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        Box::pin(self.run_until(default_task, state, shutdown))
    }

    async fn run_until(
        self,
        default_task: FakeTask,
        state: watch::Sender<AgentState>,
        shutdown: impl Future<Output = ()> + Send,
    ) {
        let (to_link, from_driver) = mpsc::channel(64);
        let (to_driver, from_link) = mpsc::channel(64);
        let (_query_sender, queries) = mpsc::channel(1);
        let identity = Identity {
            node_key: self.node_key,
            node_name: self.node_name,
            // Keep retrying after a rejection, since no caller would see the error.
            registered: true,
        };
        let gpus = GpuChannel::default();
        gpus.loads
            .send_replace(inventory::gpu_loads(&self.inventory));
        let settings = LinkSettings::new(self.masters, self.dial).with_gpus(gpus);
        let linking = link(identity, settings, to_driver, from_driver);
        let core = AgentCore::new(self.inventory);
        let mut host = FakeHost::new(self.start_delay, self.clock);
        host.default_task = default_task;
        let channels = Channels {
            from_link,
            to_link,
            state,
            queries,
        };
        tokio::select! {
            _ended = linking => {}
            result = drive(core, host, Vec::new(), channels, self.beacon, shutdown) => {
                debug_assert!(result.is_ok(), "recording on a fake host cannot fail");
            }
        }
    }
}

/// The wall clock, for fakes outside tests.
#[must_use]
pub fn wall_clock() -> Timestamp {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    Timestamp(since.map_or(0, |since| {
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }))
}

#[derive(Debug)]
enum Step {
    Resized(RunKey, u64),
    Paused(RunKey),
    /// A run is ready, and begins if it is not held.
    Ready(StartTask),
    Start(StartTask),
    End(RunKey, RunEnd),
    /// The run's `stop_if_silent` may have expired.
    Silence(RunKey, Span),
}

#[derive(Debug)]
struct FakeHost {
    start_delay: Duration,
    clock: fn() -> Timestamp,
    /// The behaviour of tasks whose spec has no `fake` field.
    default_task: FakeTask,
    steps: BTreeMap<(Instant, u64), Step>,
    counter: u64,
    /// Runs that are not over, with the moment they began.
    live: BTreeMap<RunKey, Timestamp>,
    /// Ready, and waiting for their gates.
    held: BTreeMap<RunKey, StartTask>,
    /// Runs that were stopped, whose scheduled exit is ignored.
    stopped: BTreeSet<RunKey>,
    /// The exits of suspended runs, with the time that is left until them.
    postponed: BTreeMap<RunKey, (Duration, Step)>,
    started_at: Instant,
    /// The last contact with a leader.
    contact: BootTime,
}

impl FakeHost {
    fn new(start_delay: Duration, clock: fn() -> Timestamp) -> Self {
        Self {
            start_delay,
            clock,
            default_task: FakeTask::default(),
            steps: BTreeMap::new(),
            counter: 0,
            live: BTreeMap::new(),
            held: BTreeMap::new(),
            stopped: BTreeSet::new(),
            postponed: BTreeMap::new(),
            started_at: Instant::now(),
            contact: BootTime(0),
        }
    }

    fn after(&mut self, delay: Duration, step: Step) {
        let at = Instant::now()
            .checked_add(delay)
            .unwrap_or_else(Instant::now);
        self.counter = self.counter.saturating_add(1);
        self.steps.insert((at, self.counter), step);
    }

    /// Simulates one step; `None` if it is obsolete.
    fn play(&mut self, step: Step) -> Option<Event> {
        match step {
            Step::Paused(key) => Some(Event::Paused {
                key,
                result: Ok(()),
            }),
            Step::Resized(key, number) => Some(Event::Resized { key, number }),
            Step::Ready(start) if start.held && self.live.contains_key(&start.key) => {
                let key = start.key.clone();
                self.held.insert(key.clone(), start);
                Some(Event::Prepared(key))
            }
            Step::Ready(start) | Step::Start(start) => {
                if !self.live.contains_key(&start.key) || self.stopped.contains(&start.key) {
                    return None;
                }
                let at = (self.clock)();
                self.live.insert(start.key.clone(), at);
                if let Some((delay, end)) = own_end(&start.spec, self.default_task) {
                    self.after(delay, Step::End(start.key.clone(), end));
                }
                Some(Event::Started { key: start.key, at })
            }
            Step::Silence(key, limit) => {
                if !self.live.contains_key(&key) || self.stopped.contains(&key) {
                    return None;
                }
                let left = limit
                    .0
                    .saturating_sub(self.boot_time().since(self.contact).0);
                if left > 0 {
                    self.after(Duration::from_millis(left), Step::Silence(key, limit));
                    return None;
                }
                let mut end = RunEnd::bare(Ending::Signal(15));
                end.stop_asked = true;
                end.out_of_contact = true;
                self.play(Step::End(key, end))
            }
            Step::End(key, mut end) => {
                if self.stopped.contains(&key) && !end.stop_asked {
                    return None;
                }
                let started_at = self.live.remove(&key)?;
                self.stopped.remove(&key);
                self.held.remove(&key);
                let now = (self.clock)();
                end.at = Some(now);
                let wall_ms = now.since(started_at).0;
                end.usage = Some(Usage {
                    cpu_ms: wall_ms,
                    wall_ms,
                    ..Usage::default()
                });
                Some(Event::Ended { key, end })
            }
        }
    }
}

/// How `sleep 30` ends is known without running it.
fn sleep_behaviour(command: &[String]) -> Option<FakeTask> {
    let [program, seconds] = command else {
        return None;
    };
    let seconds: u64 = seconds.parse().ok().filter(|_| program == "sleep")?;
    Some(FakeTask {
        run: Span(seconds.saturating_mul(1000).max(1)),
        exit_code: 0,
    })
}

/// When and how the task ends unless it is stopped: at its simulated duration or its time limit.
fn own_end(spec: &TaskSpec, default_task: FakeTask) -> Option<(Duration, RunEnd)> {
    let has_own_behaviour = spec.fake != FakeTask::default();
    let has_default = default_task != FakeTask::default();
    let fake = match sleep_behaviour(&spec.command).filter(|_| has_default) {
        _ if has_own_behaviour => spec.fake,
        Some(sleep) => sleep,
        None => default_task,
    };
    let run = fake.run;
    let limit = spec
        .time_limit
        .filter(|limit| run == Span::ZERO || *limit < run);
    if let Some(limit) = limit {
        let mut end = RunEnd::bare(Ending::Signal(15));
        end.time_limit = true;
        return Some((limit.into(), end));
    }
    (run != Span::ZERO).then(|| (run.into(), RunEnd::bare(Ending::Code(fake.exit_code))))
}

impl Host for FakeHost {
    async fn record(&mut self, _records: Vec<Record>) -> io::Result<()> {
        Ok(())
    }

    fn prepare(&mut self, start: StartTask) {
        self.live.insert(start.key.clone(), (self.clock)());
        if let Some(limit) = start.spec.partition.stop_if_silent {
            self.after(Duration::ZERO, Step::Silence(start.key.clone(), limit));
        }
        self.after(self.start_delay, Step::Ready(start));
    }

    fn open(&mut self, key: &RunKey) {
        if let Some(start) = self.held.remove(key) {
            self.after(Duration::ZERO, Step::Start(start));
        }
    }

    fn stop(&mut self, key: &RunKey, _grace: Span) {
        if self.live.contains_key(key) && self.stopped.insert(key.clone()) {
            let mut end = RunEnd::bare(Ending::Signal(15));
            end.stop_asked = true;
            self.after(Duration::ZERO, Step::End(key.clone(), end));
        }
    }

    fn resize(&mut self, resize: ResizeTask, _start: &StartTask) {
        self.after(Duration::ZERO, Step::Resized(resize.key, resize.number));
    }

    fn pause(&mut self, start: StartTask, step: PauseStep) {
        let key = start.key;
        if step == PauseStep::Suspend {
            let ends = self
                .steps
                .extract_if(.., |_, it| matches!(it, Step::End(of, _) if *of == key));
            let left = ends.map(|((at, _), end)| (key.clone(), (at - Instant::now(), end)));
            self.postponed.extend(left);
        } else if let Some((left, end)) = self.postponed.remove(&key) {
            self.after(left, end);
        }
        self.after(Duration::ZERO, Step::Paused(key));
    }

    fn adopt(&mut self, _key: &RunKey) {}

    fn release(&mut self, key: &RunKey) {
        self.postponed.remove(key);
        self.live.remove(key);
        self.held.remove(key);
        self.stopped.remove(key);
    }

    async fn next(&mut self) -> Event {
        loop {
            let Some((at, _)) = self.steps.keys().next().copied() else {
                return std::future::pending().await;
            };
            tokio::time::sleep_until(at).await;
            if let Some((_, step)) = self.steps.pop_first()
                && let Some(event) = self.play(step)
            {
                return event;
            }
        }
    }

    fn ready(&mut self) -> Option<Event> {
        let now = Instant::now();
        while self.steps.keys().next().is_some_and(|(at, _)| *at <= now) {
            let (_, step) = self.steps.pop_first()?;
            if let Some(event) = self.play(step) {
                return Some(event);
            }
        }
        None
    }

    fn now(&self) -> Timestamp {
        (self.clock)()
    }

    fn boot_time(&self) -> BootTime {
        let since = self.started_at.elapsed().as_millis();
        BootTime(u64::try_from(since).unwrap_or(u64::MAX))
    }

    fn last_contact(&self) -> Option<BootTime> {
        None
    }

    fn record_contact(&mut self, at: BootTime) {
        self.contact = at;
    }
}

const STREAMS_PER_CONNECTION: u32 = 250;

/// A connection pool for many fake agents: a few connections per address, with many streams each.
///
/// A connection per agent would benchmark the kernel rather than the broker. A single connection
/// would serialize the agents and hit the stream limit.
#[derive(Debug)]
pub struct PooledDial {
    inner: SharedDial,
    connections: usize,
    pool: Mutex<BTreeMap<String, Pool>>,
}

/// The connections to one address, each opened on first use.
#[derive(Debug)]
struct Pool {
    channels: Vec<Arc<OnceCell<Channel>>>,
    dials: usize,
}

impl PooledDial {
    /// Shares the connections of `inner` among the given number of agents.
    #[must_use]
    pub fn for_agents(inner: SharedDial, agents: u32) -> Self {
        let connections = agents.div_ceil(STREAMS_PER_CONNECTION).max(1);
        Self {
            inner,
            connections: usize::try_from(connections).unwrap_or(usize::MAX),
            pool: Mutex::default(),
        }
    }

    fn next(&self, address: &str) -> Arc<OnceCell<Channel>> {
        let mut pools = self.pool.lock().unwrap_or_else(PoisonError::into_inner);
        let pool = pools.entry(address.to_owned()).or_insert_with(|| Pool {
            channels: Vec::new(),
            dials: 0,
        });
        let at = pool.dials.checked_rem(self.connections).unwrap_or(0);
        pool.dials = pool.dials.wrapping_add(1);
        if let Some(channel) = pool.channels.get(at) {
            return Arc::clone(channel);
        }
        let channel = Arc::default();
        pool.channels.push(Arc::clone(&channel));
        channel
    }
}

impl Dial for PooledDial {
    fn dial(&self, address: &str) -> Dialing {
        let (inner, channel) = (Arc::clone(&self.inner), self.next(address));
        let address = address.to_owned();
        Box::pin(async move {
            let opened = channel.get_or_try_init(|| inner.dial(&address)).await;
            opened.cloned()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tonic::transport::Endpoint;

    /// Counts dials without connecting.
    #[derive(Debug, Default)]
    struct Counting(AtomicUsize);

    impl Dial for Counting {
        fn dial(&self, address: &str) -> Dialing {
            self.0.fetch_add(1, Ordering::Relaxed);
            let endpoint = Endpoint::from_shared(format!("http://{address}"));
            Box::pin(async move { Ok(endpoint?.connect_lazy()) })
        }
    }

    #[tokio::test]
    async fn agents_share_few_connections() {
        let opened = Arc::new(Counting::default());
        let dial = PooledDial::for_agents(opened.clone(), 600);

        // Followers redirect the agents to the leader one by one.
        for address in ["m1:7443", "m2:7443"] {
            for _agent in 0..600 {
                dial.dial(address).await.expect("nothing is opened");
            }
        }

        assert_eq!(opened.0.load(Ordering::Relaxed), 3 + 3);
    }
}
