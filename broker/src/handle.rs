//! The handle through which the gRPC services reach the master's event loop.
//!
//! A call goes through a bounded queue and is answered on a oneshot channel. If the queue stays
//! full, the call fails with `BUSY`; it never blocks the calling thread. Short reads lock the
//! shared state directly, and long reads use a copy ([`Handle::copy`]).

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mete_model::{Code, FrameworkId, Span};
use mete_state::State;
use parking_lot::{Mutex, RwLockReadGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::event::{Event, LinkId, Query, StreamId, SubscribeRequest};
use crate::load::Watchdog;
use crate::machine::SharedState;
use crate::master::Master;
use crate::request::{FrameworkAction, KnownLeader, Leader, Refusal, Reply, Request};
use crate::session::agent::AgentOutbox;
use crate::session::framework::FrameworkOutbox;
use crate::session::outbox::Listener;
use crate::state_cache::StateCache;

/// How long a sender waits on a full queue.
const FULL_QUEUE_WAIT: Duration = Duration::from_millis(500);

/// The retry delay suggested with `BUSY`.
const BUSY_RETRY_DELAY: Span = Span(500);

/// Kibibytes of events that may wait for the loop.
const QUEUE_KIBIBYTES: u32 = 256 << 10;

/// Agent registrations per loop iteration. Thousands arrive at once after a failover, each costs
/// some ten microseconds, and heartbeats must not wait for all of them.
pub(crate) const MAX_REGISTRATIONS_PER_TURN: usize = 256;

/// How long a registering agent waits for an election, and then for space in the queue.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a master serves watches without a leader. An ordinary election is over sooner.
const LEADERLESS_LIMIT: Duration = Duration::from_secs(3);

/// Agent hellos that are read concurrently. The rest stay unread, so they delay no other caller.
const MAX_CONCURRENT_HELLOS: usize = 256;

/// A queued event with its share of the queue's byte budget.
type Queued = (Event, OwnedSemaphorePermit);

/// A cheaply cloned handle to the event loop.
#[derive(Clone, Debug)]
pub struct Handle {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    events: mpsc::Sender<Queued>,
    /// Events from other masters: the highest priority.
    peers: mpsc::Sender<Queued>,
    /// Agent hellos: the lowest priority.
    registrations: mpsc::Sender<Queued>,
    /// Kibibytes that may wait in the queue.
    byte_budget: Arc<Semaphore>,
    max_kibibytes: u32,
    /// Close and drain notices of streams, at most two per stream. Their senders cannot wait. They
    /// do not wake the loop, which collects them at the latest on its next tick.
    notices: Mutex<Vec<Event>>,
    state: SharedState,
    copies: StateCache,
    /// Limits concurrent long reads.
    readers: Semaphore,
    last_stream: AtomicU64,
    stopped: AtomicBool,
    known_leader: watch::Sender<KnownLeader>,
    /// Since when no leader is known; `None` while one is.
    leaderless_since: watch::Sender<Option<Instant>>,
    departed: Mutex<Vec<u64>>,
    /// Limits the agent hellos that are read concurrently.
    hello_permits: Semaphore,
    watchdog: Watchdog,
}

/// The event loop's end of a [`Handle`].
#[derive(Debug)]
pub struct Inbox {
    events: mpsc::Receiver<Queued>,
    peers: mpsc::Receiver<Queued>,
    registrations: mpsc::Receiver<Queued>,
    batch: Vec<Queued>,
    handle: Handle,
}

/// Long reads may use half of the cores.
pub(crate) fn max_readers() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    (cores / 2).max(1)
}

/// Creates a handle whose queue holds `size` events, and its receiving end.
#[must_use]
pub fn channel(size: usize, state: SharedState) -> (Handle, Inbox) {
    channel_with_budget(size, QUEUE_KIBIBYTES, state)
}

fn channel_with_budget(size: usize, max_kibibytes: u32, state: SharedState) -> (Handle, Inbox) {
    let (sender, receiver) = mpsc::channel(size);
    let (peers, from_peers) = mpsc::channel(size);
    let (registrations, registration_receiver) = mpsc::channel(MAX_REGISTRATIONS_PER_TURN);
    let handle = Handle {
        inner: Arc::new(Inner {
            events: sender,
            peers,
            registrations,
            byte_budget: Arc::new(Semaphore::new(max_kibibytes as usize)),
            max_kibibytes,
            notices: Mutex::new(Vec::new()),
            state,
            copies: StateCache::default(),
            readers: Semaphore::new(max_readers()),
            last_stream: AtomicU64::new(0),
            stopped: AtomicBool::new(false),
            known_leader: watch::Sender::default(),
            leaderless_since: watch::Sender::new(Some(Instant::now())),
            departed: Mutex::default(),
            hello_permits: Semaphore::new(MAX_CONCURRENT_HELLOS),
            watchdog: Watchdog::default(),
        }),
    };
    let inlet = Inbox {
        events: receiver,
        peers: from_peers,
        registrations: registration_receiver,
        batch: Vec::new(),
        handle: handle.clone(),
    };
    (handle, inlet)
}

impl Handle {
    /// Sends a request to the event loop and waits for the reply.
    ///
    /// # Errors
    /// A [`Refusal`] means that nothing was done, except `UNKNOWN`, where the outcome is unknown.
    pub async fn call(&self, request: Request) -> Result<Reply, Refusal> {
        // Acknowledgements are never refused with `BUSY`, because they free resources.
        let may_wait = matches!(
            request,
            Request::Framework {
                action: FrameworkAction::Acknowledge { .. },
                ..
            }
        );
        let adds_work = request.adds_work();
        let (reply, answer) = oneshot::channel();
        let event = Event::Call { request, reply };
        if may_wait {
            self.send_with_backpressure(event).await?;
        } else {
            self.send(event).await?;
        }
        let answer = answer.await;
        if adds_work && let Some(delay) = self.watchdog().reply_delay() {
            tokio::time::sleep(delay).await;
        }
        answer.unwrap_or_else(|_| Err(Refusal::unknown()))
    }

    pub(crate) fn watchdog(&self) -> &Watchdog {
        &self.inner.watchdog
    }

    /// Runs a query on the event loop. Keep it short: it blocks the loop.
    ///
    /// # Errors
    /// `BUSY`, or `UNKNOWN` when the loop ended.
    pub async fn read<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Master) -> T + Send + 'static,
    ) -> Result<T, Refusal> {
        let (sender, answer) = oneshot::channel();
        let query = move |master: &dyn Any| {
            let master = master.downcast_ref().expect("the loop passes the master");
            // The caller may have been cancelled.
            drop(sender.send(query(master)));
        };
        self.send(Event::Query(Query(Box::new(query)))).await?;
        answer.await.map_err(|_| Refusal::unknown())
    }

    /// Locks the applied state, which blocks the event loop. Use [`Handle::copy`] for long reads.
    pub fn state(&self) -> RwLockReadGuard<'_, State> {
        self.inner.state.read()
    }

    /// A shared copy of the state at `revision` or later. With 0 it may be up to a second old.
    ///
    /// # Errors
    /// `BUSY` if the request queue stays full.
    pub async fn copy(&self, revision: u64) -> Result<Arc<State>, Refusal> {
        let make = async || self.read(|master| master.read_state(State::clone)).await;
        self.inner.copies.get(revision, make).await
    }

    /// A copy of the state as it is now; see [`Handle::copy`].
    ///
    /// # Errors
    /// `BUSY` if the request queue stays full.
    pub async fn current_copy(&self) -> Result<Arc<State>, Refusal> {
        // Ask the loop: a low-priority thread must not hold the lock even briefly.
        let present = self.read(|master| master.read_state(State::revision));
        self.copy(present.await?).await
    }

    /// Waits for a permit for a long read. Release it before sending the response.
    pub async fn read_permit(&self) -> Option<SemaphorePermit<'_>> {
        // It is never closed.
        self.inner.readers.acquire().await.ok()
    }

    /// The shared state, for callers that keep a reference.
    #[must_use]
    pub fn shared_state(&self) -> SharedState {
        Arc::clone(&self.inner.state)
    }

    /// Whether that master was removed from the cluster. The peers' thread must not wait for a command
    /// that applies, so it then gets the answer of the loop's last turn.
    #[must_use]
    pub fn has_left(&self, master: u64) -> bool {
        let state = self.inner.state.try_read();
        state.map_or_else(
            || self.inner.departed.lock().contains(&master),
            |it| it.has_left(master),
        )
    }

    /// Publishes the masters that were removed.
    pub fn publish_departed(&self, state: &State) {
        let known = (1..).take_while(|id| state.has_left(*id) || state.master(*id).is_some());
        *self.inner.departed.lock() = known.filter(|id| state.has_left(*id)).collect();
    }

    /// Allocates an id for an agent's stream, and the listener for its outbox.
    #[must_use]
    pub fn new_link(&self) -> (LinkId, Arc<dyn Listener>) {
        let link = LinkId(self.next_stream());
        let listener = StreamListener {
            inner: Arc::clone(&self.inner),
            drained: move || Event::AgentDrained { link },
            closed: move || Event::AgentClosed { link },
        };
        (link, Arc::new(listener))
    }

    /// Allocates an id for a framework's stream, and the listener for its outbox.
    #[must_use]
    pub fn new_stream(&self) -> (StreamId, Arc<dyn Listener>) {
        let stream = StreamId(self.next_stream());
        let listener = StreamListener {
            inner: Arc::clone(&self.inner),
            drained: move || Event::StreamDrained { stream },
            closed: move || Event::StreamClosed { stream },
        };
        (stream, Arc::new(listener))
    }

    /// Attaches a framework's stream.
    ///
    /// # Errors
    /// The [`Refusal`]: the stream does not begin.
    pub async fn subscribe(
        &self,
        stream: StreamId,
        request: SubscribeRequest,
        outbox: Arc<FrameworkOutbox>,
    ) -> Result<FrameworkId, Refusal> {
        let (reply, answer) = oneshot::channel();
        self.send(Event::Subscribe {
            stream,
            request: Box::new(request),
            outbox,
            reply,
        })
        .await?;
        answer.await.unwrap_or_else(|_| Err(Refusal::unknown()))
    }

    /// Publishes the current leader. Called by the event loop.
    pub fn publish_leader(&self, known_leader: KnownLeader) {
        let is_leaderless = known_leader == KnownLeader::Nobody;
        self.inner.known_leader.send_replace(known_leader);
        let since = &self.inner.leaderless_since;
        since.send_modify(|it| *it = is_leaderless.then(|| it.unwrap_or_else(Instant::now)));
    }

    /// Checks that this master has had a leader lately, so that its state is current.
    ///
    /// # Errors
    /// `NO_LEADER`.
    pub fn check_current(&self) -> Result<(), Refusal> {
        let since = *self.inner.leaderless_since.borrow();
        if since.is_none_or(|it| it.elapsed() < LEADERLESS_LIMIT) {
            return Ok(());
        }
        let detail = "this master has no leader, so it may miss changes; ask another master";
        Err(Refusal::new(Code::NoLeader, detail))
    }

    /// Resolves to the refusal of [`Self::check_current`] as soon as there is one.
    pub async fn until_stale(&self) -> Refusal {
        let mut changes = self.inner.leaderless_since.subscribe();
        loop {
            let since = *changes.borrow_and_update();
            if let Err(refusal) = self.check_current() {
                return refusal;
            }
            match since {
                Some(since) => tokio::time::sleep_until(since + LEADERLESS_LIMIT).await,
                // This handle keeps the sender alive.
                None => drop(changes.changed().await),
            }
        }
    }

    /// Waits until a leader is known, and succeeds if it is this master. It bypasses the event
    /// loop, because thousands of agents call it at once after a failover.
    ///
    /// # Errors
    /// `NOT_LEADER` with the leader's address, or `NO_LEADER` after a timeout.
    pub async fn wait_to_lead(&self) -> Result<(), Refusal> {
        let mut known_leader = self.inner.known_leader.subscribe();
        let known = known_leader.wait_for(|known_leader| *known_leader != KnownLeader::Nobody);
        let known = tokio::time::timeout(REGISTRATION_TIMEOUT, known).await;
        let known = known.map(|known| known.map(|known_leader| known_leader.clone()));
        match known {
            Ok(Ok(KnownLeader::Here)) => Ok(()),
            Ok(Ok(KnownLeader::There(leader))) => {
                let Leader { address, term } = &leader;
                let detail = format!(
                    "this master is not the leader; the leader of term {term} is {address}"
                );
                Err(Refusal {
                    leader: Some(leader),
                    ..Refusal::new(Code::NotLeader, detail)
                })
            }
            Ok(Ok(KnownLeader::Nobody) | Err(_)) | Err(_) => {
                let detail = format!("no leader was elected within {REGISTRATION_TIMEOUT:?}");
                Err(Refusal::new(Code::NoLeader, detail))
            }
        }
    }

    /// Waits for a permit to read an agent's hello. Hold it until the agent is attached.
    pub async fn registration_permit(&self) -> Option<SemaphorePermit<'_>> {
        // It is never closed.
        self.inner.hello_permits.acquire().await.ok()
    }

    /// Attaches an agent's stream. The answer arrives through the outbox.
    ///
    /// # Errors
    /// `BUSY`, or `NO_LEADER` when the loop ended.
    pub async fn attach_agent(
        &self,
        link: LinkId,
        hello: mete_state::command::AdmitAgent,
        problems: Vec<String>,
        outbox: Arc<AgentOutbox>,
    ) -> Result<(), Refusal> {
        let event = Event::AgentHello {
            link,
            hello: Box::new(hello),
            problems,
            outbox,
        };
        // A refused agent would retry, which costs more than waiting.
        let sent =
            tokio::time::timeout(REGISTRATION_TIMEOUT, self.send_with_backpressure(event)).await;
        sent.unwrap_or_else(|_| {
            let detail = "too many agents are registering with this master; try again";
            Err(Refusal::busy(detail, BUSY_RETRY_DELAY))
        })
    }

    /// Queues an event and waits for space without a timeout, which applies backpressure to the
    /// stream.
    ///
    /// # Errors
    /// `NO_LEADER` when the loop ended.
    pub async fn send_with_backpressure(&self, event: Event) -> Result<(), Refusal> {
        match self.try_send(event) {
            None => {
                // A stream that always has input must not keep its worker thread.
                tokio::task::consume_budget().await;
                Ok(())
            }
            // Boxed, because every agent's stream would otherwise reserve space for this future.
            Some(event) => Box::pin(self.wait_to_send(*event)).await,
        }
    }

    /// Returns the event if it cannot be queued at once.
    fn try_send(&self, event: Event) -> Option<Box<Event>> {
        let budget = Arc::clone(&self.inner.byte_budget);
        let Ok(budget) = budget.try_acquire_many_owned(self.kibibytes(&event)) else {
            return Some(Box::new(event));
        };
        let refused = self.queue(&event).try_send((event, budget)).err()?;
        Some(Box::new(refused.into_inner().0))
    }

    async fn wait_to_send(&self, event: Event) -> Result<(), Refusal> {
        let size = self.kibibytes(&event);
        let budget = Arc::clone(&self.inner.byte_budget);
        let budget = budget.acquire_many_owned(size).await.map_err(|_| ended())?;
        let queued = (event, budget);
        self.queue(&queued.0)
            .send(queued)
            .await
            .map_err(|_| ended())
    }

    fn queue(&self, event: &Event) -> &mpsc::Sender<Queued> {
        if matches!(event, Event::AgentHello { .. }) {
            &self.inner.registrations
        } else if matches!(event, Event::Peer(_)) {
            &self.inner.peers
        } else {
            &self.inner.events
        }
    }

    /// Asks the event loop to shut down.
    pub async fn stop(&self) {
        self.inner.stopped.store(true, Ordering::Release);
        // The loop may have ended already.
        drop(self.send_with_backpressure(Event::Stop).await);
    }

    /// True once the process is about to end.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.inner.stopped.load(Ordering::Acquire) || self.inner.events.is_closed()
    }

    /// Waits until the loop has ended.
    pub async fn ended(self) {
        self.inner.events.closed().await;
    }

    async fn send(&self, event: Event) -> Result<(), Refusal> {
        let Some(event) = self.try_send(event) else {
            return Ok(());
        };
        let sent = tokio::time::timeout(FULL_QUEUE_WAIT, Box::pin(self.wait_to_send(*event))).await;
        sent.unwrap_or_else(|_| {
            let detail = "this master's request queue is full; try again";
            Err(Refusal::busy(detail, BUSY_RETRY_DELAY))
        })
    }

    /// An event's share of the byte budget, capped at the whole budget. Events under 1 KiB count as
    /// zero, so peer messages never wait for large calls; the queue's length bounds them.
    fn kibibytes(&self, event: &Event) -> u32 {
        let max = self.inner.max_kibibytes;
        let kibibytes = event.bytes() / 1024;
        u32::try_from(kibibytes).map_or(max, |size| size.min(max))
    }

    fn next_stream(&self) -> u64 {
        self.inner.last_stream.fetch_add(1, Ordering::Relaxed) + 1
    }
}

fn ended() -> Refusal {
    Refusal::new(
        Code::NoLeader,
        "this master is shutting down; try again, or use another master",
    )
}

impl Inbox {
    /// Waits for an event, then takes up to `max` queued events.
    pub async fn receive(&mut self, into: &mut Vec<Event>, max: usize) -> usize {
        tokio::select! {
            biased;
            // The senders live as long as these receivers.
            Some((event, _)) = self.peers.recv() => into.push(event),
            _ = self.events.recv_many(&mut self.batch, max) => {}
            Some((event, _)) = self.registrations.recv() => into.push(event),
        }
        into.extend(self.batch.drain(..).map(|(event, _)| event));
        self.take(into, max);
        into.len()
    }

    fn take_registrations(&mut self, into: &mut Vec<Event>) {
        for _ in 0..MAX_REGISTRATIONS_PER_TURN {
            let Ok((event, _)) = self.registrations.try_recv() else {
                break;
            };
            into.push(event);
        }
    }

    /// Takes queued events without blocking.
    pub fn take(&mut self, into: &mut Vec<Event>, max: usize) {
        while let Ok((event, _)) = self.peers.try_recv() {
            into.push(event);
        }
        into.reserve(self.events.len().min(max.saturating_sub(into.len())));
        while into.len() < max
            && let Ok((event, _)) = self.events.try_recv()
        {
            into.push(event);
        }
        self.take_registrations(into);
    }

    /// Takes the close and drain notices of streams. Call it after taking the events, so that a
    /// stream's events precede its close.
    ///
    /// If more events wait than one iteration takes, a close can still overtake them. That is safe:
    /// a new stream checks whether its outbox is closed, both on entry and after its command
    /// applies, and an agent resends unconfirmed statuses and inventories on its next stream. A
    /// drain notice only triggers a resend, so it may come at any time or twice.
    pub fn take_notices(&mut self, into: &mut Vec<Event>) {
        into.append(&mut self.handle.inner.notices.lock());
    }

    /// The sending end.
    #[must_use]
    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}

struct StreamListener<D, C> {
    inner: Arc<Inner>,
    drained: D,
    closed: C,
}

impl<D, C> Listener for StreamListener<D, C>
where
    D: Fn() -> Event + Send + Sync,
    C: Fn() -> Event + Send + Sync,
{
    fn drained(&self) {
        self.inner.notices.lock().push((self.drained)());
    }

    fn closed(&self) {
        self.inner.notices.lock().push((self.closed)());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mete_state::Caller;
    use mete_state::command::StorePut;

    fn write(bytes: usize) -> Request {
        Request::Framework {
            caller: Caller {
                framework: FrameworkId(uuid::Uuid::nil()),
                incarnation: 1,
                call: 1,
                answered: 0,
            },
            action: FrameworkAction::WriteStore {
                puts: vec![StorePut {
                    key: vec![1],
                    value: vec![0; bytes],
                    expected: None,
                }],
                deletes: Vec::new(),
            },
        }
    }

    #[tokio::test]
    async fn byte_budget_blocks_only_large_calls() {
        let (handle, mut inlet) = channel_with_budget(1000, 64, SharedState::default());
        let call = |bytes| {
            let handle = handle.clone();
            tokio::spawn(async move { handle.call(write(bytes)).await })
        };
        let first = call(40 << 10);
        let mut events = Vec::new();
        while handle.inner.byte_budget.available_permits() == 64 {
            tokio::task::yield_now().await;
        }
        let refused = handle.call(write(40 << 10)).await;
        assert!(refused.is_err_and(|why| why.code() == Code::Busy));
        let small = call(10);
        while inlet.events.len() < 2 {
            tokio::task::yield_now().await;
        }

        inlet.take(&mut events, 1);
        let larger_than_the_queue = call(1 << 20);
        while events.len() < 3 {
            inlet.receive(&mut events, 10).await;
        }
        assert_eq!(events.len(), 3);
        drop((first, small, larger_than_the_queue));
    }

    #[tokio::test]
    async fn registration_burst_does_not_delay_calls() {
        let (handle, mut inlet) = channel_with_budget(2000, 64, SharedState::default());
        for number in 0..1000_u128 {
            let hello = mete_state::command::AdmitAgent {
                agent: mete_model::AgentId(uuid::Uuid::nil()),
                node_key: mete_model::NodeKey(uuid::Uuid::from_u128(number)),
                node_name: format!("n{number}"),
                inventory: mete_model::Inventory::default(),
                held: Vec::new(),
            };
            let (link, listener) = handle.new_link();
            let outbox = crate::session::outbox::Outbox::new(
                crate::session::agent::AgentQueue::new(crate::session::OUTBOX_BYTES),
            );
            drop(listener);
            let handle = handle.clone();
            tokio::spawn(async move { handle.attach_agent(link, hello, Vec::new(), outbox).await });
        }
        while inlet.registrations.len() < MAX_REGISTRATIONS_PER_TURN {
            tokio::task::yield_now().await;
        }
        handle.send(Event::Stop).await.expect("room");

        let mut events = Vec::new();
        inlet.receive(&mut events, 4096).await;

        assert!(matches!(events.first(), Some(Event::Stop)));
        assert_eq!(events.len(), 1 + MAX_REGISTRATIONS_PER_TURN);
        while events.len() < 1001 {
            let before = events.len();
            inlet.receive(&mut events, 4096).await;
            assert!(events.len() - before <= 1 + MAX_REGISTRATIONS_PER_TURN);
        }
    }
}
