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

use crate::event::{Event, LinkId, Query, StreamId, SubscribeRequest};
use crate::machine::SharedState;
use crate::master::Master;
use crate::request::{FrameworkAction, KnownLeader, Leader, Refusal, Reply, Request};
use crate::session::agent::AgentOutbox;
use crate::session::framework::FrameworkOutbox;
use crate::session::outbox::Listener;
use crate::state_cache::StateCache;

/// How long a full queue is waited for.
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

/// Agent hellos that are read concurrently. The rest stay unread, so they delay no other caller.
const MAX_CONCURRENT_HELLOS: usize = 256;

/// A queued event with its share of the queue's byte budget.
type Queued = (Event, OwnedSemaphorePermit);

/// A cheaply cloned handle to the event loop.
#[derive(Clone, Debug)]
pub struct Handle {
    inside: Arc<Inside>,
}

#[derive(Debug)]
struct Inside {
    events: mpsc::Sender<Queued>,
    /// Events from other masters: the highest priority.
    peers: mpsc::Sender<Queued>,
    /// Agent hellos: the lowest priority.
    arrivals: mpsc::Sender<Queued>,
    /// Kibibytes that may wait in the queue.
    room: Arc<Semaphore>,
    most_kibibytes: u32,
    /// Close and drain notices of streams, at most two per stream. Their senders cannot wait. They
    /// do not wake the loop, which collects them at the latest on its next tick.
    notes: Mutex<Vec<Event>>,
    state: SharedState,
    copies: StateCache,
    /// Limits concurrent long reads.
    readers: Semaphore,
    last_stream: AtomicU64,
    stopped: AtomicBool,
    leads: watch::Sender<KnownLeader>,
    /// Limits the agent hellos that are read concurrently.
    arriving: Semaphore,
}

/// The event loop's end of a [`Handle`].
#[derive(Debug)]
pub struct Inbox {
    events: mpsc::Receiver<Queued>,
    peers: mpsc::Receiver<Queued>,
    arrivals: mpsc::Receiver<Queued>,
    taken: Vec<Queued>,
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

fn channel_with_budget(size: usize, most_kibibytes: u32, state: SharedState) -> (Handle, Inbox) {
    let (sender, receiver) = mpsc::channel(size);
    let (peers, from_peers) = mpsc::channel(size);
    let (arrivals, arriving) = mpsc::channel(MAX_REGISTRATIONS_PER_TURN);
    let handle = Handle {
        inside: Arc::new(Inside {
            events: sender,
            peers,
            arrivals,
            room: Arc::new(Semaphore::new(most_kibibytes as usize)),
            most_kibibytes,
            notes: Mutex::new(Vec::new()),
            state,
            copies: StateCache::default(),
            readers: Semaphore::new(max_readers()),
            last_stream: AtomicU64::new(0),
            stopped: AtomicBool::new(false),
            leads: watch::Sender::default(),
            arriving: Semaphore::new(MAX_CONCURRENT_HELLOS),
        }),
    };
    let inlet = Inbox {
        events: receiver,
        peers: from_peers,
        arrivals: arriving,
        taken: Vec::new(),
        handle: handle.clone(),
    };
    (handle, inlet)
}

impl Handle {
    /// Asks the loop and waits for its answer.
    ///
    /// # Errors
    /// A [`Refusal`] means that nothing was done, except `UNKNOWN`, where the outcome is unknown.
    pub async fn call(&self, request: Request) -> Result<Reply, Refusal> {
        // Acknowledgements are never refused with `BUSY`, because they free resources.
        let patient = matches!(
            request,
            Request::Framework {
                action: FrameworkAction::Acknowledge { .. },
                ..
            }
        );
        let (reply, answer) = oneshot::channel();
        let event = Event::Call { request, reply };
        if patient {
            self.send_patiently(event).await?;
        } else {
            self.send(event).await?;
        }
        answer.await.unwrap_or_else(|_| Err(Refusal::unknown()))
    }

    /// Runs a query on the event loop. Keep it short: it blocks the loop.
    ///
    /// # Errors
    /// `BUSY`, or `UNKNOWN` when the loop ended.
    pub async fn read<T: Send + 'static>(
        &self,
        look: impl FnOnce(&Master) -> T + Send + 'static,
    ) -> Result<T, Refusal> {
        let (sender, answer) = oneshot::channel();
        let look = move |master: &dyn Any| {
            let master = master.downcast_ref().expect("the loop passes the master");
            // Whoever asked may have gone away meanwhile.
            drop(sender.send(look(master)));
        };
        self.send(Event::Query(Query(Box::new(look)))).await?;
        answer.await.map_err(|_| Refusal::unknown())
    }

    /// Locks the applied state, which blocks the event loop. Use [`Handle::copy`] for long reads.
    pub fn state(&self) -> RwLockReadGuard<'_, State> {
        self.inside.state.read()
    }

    /// A shared copy of the state at `revision` or later. With 0 it may be up to a second old.
    ///
    /// # Errors
    /// `BUSY` if the request queue stays full.
    pub async fn copy(&self, revision: u64) -> Result<Arc<State>, Refusal> {
        let make = async || self.read(|master| master.read_state(State::clone)).await;
        self.inside.copies.get(revision, make).await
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
        self.inside.readers.acquire().await.ok()
    }

    /// The shared state, for callers that keep a reference.
    #[must_use]
    pub fn shared_state(&self) -> SharedState {
        Arc::clone(&self.inside.state)
    }

    /// Whether that master was removed from the cluster.
    #[must_use]
    pub fn has_left(&self, master: u64) -> bool {
        self.state().has_left(master)
    }

    /// Allocates an id for an agent's stream, and the listener for its outbox.
    #[must_use]
    pub fn new_link(&self) -> (LinkId, Arc<dyn Listener>) {
        let link = LinkId(self.next_stream());
        let listener = StreamListener {
            inside: Arc::clone(&self.inside),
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
            inside: Arc::clone(&self.inside),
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
    pub fn publish_leader(&self, leads: KnownLeader) {
        self.inside.leads.send_replace(leads);
    }

    /// Waits until a leader is known, and succeeds if it is this master. It bypasses the event
    /// loop, because thousands of agents call it at once after a failover.
    ///
    /// # Errors
    /// `NOT_LEADER` with who leads, `NO_LEADER` when nobody does for long.
    pub async fn wait_to_lead(&self) -> Result<(), Refusal> {
        let mut leads = self.inside.leads.subscribe();
        let known = leads.wait_for(|leads| *leads != KnownLeader::Nobody);
        let known = tokio::time::timeout(REGISTRATION_TIMEOUT, known).await;
        let known = known.map(|known| known.map(|leads| leads.clone()));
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
        self.inside.arriving.acquire().await.ok()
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
        let sent = tokio::time::timeout(REGISTRATION_TIMEOUT, self.send_patiently(event)).await;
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
    pub async fn send_patiently(&self, event: Event) -> Result<(), Refusal> {
        let size = self.kibibytes(&event);
        let room = Arc::clone(&self.inside.room);
        let room = room.acquire_many_owned(size).await.map_err(|_| ended())?;
        let queued = (event, room);
        self.queue(&queued.0)
            .send(queued)
            .await
            .map_err(|_| ended())
    }

    fn queue(&self, event: &Event) -> &mpsc::Sender<Queued> {
        if matches!(event, Event::AgentHello { .. }) {
            &self.inside.arrivals
        } else if matches!(event, Event::Peer(_)) {
            &self.inside.peers
        } else {
            &self.inside.events
        }
    }

    /// Tells the loop that the process is about to end.
    pub async fn stop(&self) {
        self.inside.stopped.store(true, Ordering::Release);
        // An ended loop needs no telling.
        drop(self.send_patiently(Event::Stop).await);
    }

    /// True once the process is about to end.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.inside.stopped.load(Ordering::Acquire) || self.inside.events.is_closed()
    }

    /// Waits until the loop has ended.
    pub async fn ended(self) {
        self.inside.events.closed().await;
    }

    async fn send(&self, event: Event) -> Result<(), Refusal> {
        let room = Arc::clone(&self.inside.room);
        let queued = match room.try_acquire_many_owned(self.kibibytes(&event)) {
            Ok(room) => match self.queue(&event).try_send((event, room)) {
                Ok(()) => return Ok(()),
                Err(mpsc::error::TrySendError::Closed(_)) => return Err(ended()),
                Err(mpsc::error::TrySendError::Full((event, _))) => event,
            },
            Err(_) => event,
        };
        let sent = tokio::time::timeout(FULL_QUEUE_WAIT, self.send_patiently(queued)).await;
        sent.unwrap_or_else(|_| {
            let detail = "this master's request queue is full; try again";
            Err(Refusal::busy(detail, BUSY_RETRY_DELAY))
        })
    }

    /// An event's share of the byte budget, capped at the whole budget. Events under 1 KiB count as
    /// zero, so peer messages never wait for large calls; the queue's length bounds them.
    fn kibibytes(&self, event: &Event) -> u32 {
        let most = self.inside.most_kibibytes;
        let whole = event.bytes() / 1024;
        u32::try_from(whole).map_or(most, |size| size.min(most))
    }

    fn next_stream(&self) -> u64 {
        self.inside.last_stream.fetch_add(1, Ordering::Relaxed) + 1
    }
}

fn ended() -> Refusal {
    Refusal::new(
        Code::NoLeader,
        "this master is shutting down; try again, or use another master",
    )
}

impl Inbox {
    /// Waits until something is there, then takes what waits, at most `most` events.
    pub async fn receive(&mut self, into: &mut Vec<Event>, most: usize) -> usize {
        tokio::select! {
            biased;
            // The other ends live as long as these.
            Some((event, _)) = self.peers.recv() => into.push(event),
            _ = self.events.recv_many(&mut self.taken, most) => {}
            Some((event, _)) = self.arrivals.recv() => into.push(event),
        }
        into.extend(self.taken.drain(..).map(|(event, _)| event));
        self.take(into, most);
        into.len()
    }

    fn take_arrivals(&mut self, into: &mut Vec<Event>) {
        for _ in 0..MAX_REGISTRATIONS_PER_TURN {
            let Ok((event, _)) = self.arrivals.try_recv() else {
                break;
            };
            into.push(event);
        }
    }

    /// Takes what waits without waiting.
    pub fn take(&mut self, into: &mut Vec<Event>, most: usize) {
        while let Ok((event, _)) = self.peers.try_recv() {
            into.push(event);
        }
        into.reserve(self.events.len().min(most.saturating_sub(into.len())));
        while into.len() < most
            && let Ok((event, _)) = self.events.try_recv()
        {
            into.push(event);
        }
        self.take_arrivals(into);
    }

    /// Takes the close and drain notices of streams. Call it after taking the events, so that a
    /// stream's events precede its close.
    ///
    /// If more events wait than one iteration takes, a close can still overtake them. That is safe:
    /// a new stream checks whether its outbox is closed, both on entry and after its command
    /// applies, and an agent resends unconfirmed statuses and inventories on its next stream. A
    /// drain notice only triggers a resend, so it may come at any time or twice.
    pub fn take_notes(&mut self, into: &mut Vec<Event>) {
        into.append(&mut self.handle.inside.notes.lock());
    }

    /// The sending end.
    #[must_use]
    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}

struct StreamListener<D, C> {
    inside: Arc<Inside>,
    drained: D,
    closed: C,
}

impl<D, C> Listener for StreamListener<D, C>
where
    D: Fn() -> Event + Send + Sync,
    C: Fn() -> Event + Send + Sync,
{
    fn drained(&self) {
        self.inside.notes.lock().push((self.drained)());
    }

    fn closed(&self) {
        self.inside.notes.lock().push((self.closed)());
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
    async fn large_calls_wait_within_bytes_and_small_ones_pass() {
        let (handle, mut inlet) = channel_with_budget(1000, 64, SharedState::default());
        let call = |bytes| {
            let handle = handle.clone();
            tokio::spawn(async move { handle.call(write(bytes)).await })
        };
        let first = call(40 << 10);
        let mut events = Vec::new();
        while handle.inside.room.available_permits() == 64 {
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
    async fn agents_that_come_back_by_the_thousand_hold_up_nobody_else() {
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
        while inlet.arrivals.len() < MAX_REGISTRATIONS_PER_TURN {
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
