//! The state shared by the parts of a session. Each part has its own lock. No lock is held across
//! an await, and no two are held together.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mete_common::Backoff;
use mete_model::RolePath;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tonic::transport::Channel;

use crate::call_stream::CallStream;
use crate::client::{FrameworkServiceClient, SharedDial};
use crate::config::SessionConfig;
use crate::error::{Error, Reason, Result};
use crate::event_queue::EventQueue;
use crate::offer_queue::OfferQueue;
use crate::outbox::{AcknowledgeQueue, DemandQueue};
use crate::view::View;

/// Maximum unanswered calls. The master's limit is 1,024.
const WINDOW: usize = 512;

/// The state of the session's event stream.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Connection {
    /// Looking for the leader.
    Connecting,
    /// The stream is open.
    Connected {
        /// The leader's address.
        address: String,
    },
    /// The session has ended.
    Closed,
}

/// The state of the link that calls use.
#[derive(Clone, Debug)]
pub(crate) enum LinkState {
    Down,
    Up(Arc<Link>),
    Closed(Error),
}

/// An open stream's channel and the identity it was opened with.
#[derive(Debug)]
pub(crate) struct Link {
    /// Incremented for each new stream.
    pub(crate) generation: u64,
    pub(crate) client: FrameworkServiceClient<Channel>,
    /// Unset until the call stream opens, and if the master does not support it.
    pub(crate) calls: OnceLock<CallStream>,
    pub(crate) identity: Identity,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) framework_id: String,
    pub(crate) incarnation: u64,
}

/// Tracks call numbers: the next one, the unanswered ones and the temporarily refused ones.
#[derive(Debug)]
pub(crate) struct CallNumbers {
    next: u64,
    open: BTreeSet<u64>,
    /// Temporarily refused calls, with reasons. Higher numbers wait until the lowest is answered.
    refused: BTreeMap<u64, Reason>,
}

impl CallNumbers {
    fn new() -> Self {
        Self {
            next: 1,
            open: BTreeSet::new(),
            refused: BTreeMap::new(),
        }
    }

    /// The next number; it stays open until [`Core::close_number`].
    pub(crate) fn take(&mut self) -> u64 {
        let number = self.next;
        self.next += 1;
        self.open.insert(number);
        number
    }

    fn close(&mut self, number: u64) {
        self.open.remove(&number);
        self.refused.remove(&number);
    }

    /// The highest call number that may be sent.
    fn gate(&self) -> u64 {
        self.refused.keys().next().copied().unwrap_or(u64::MAX)
    }

    /// All calls up to here have been answered.
    pub(crate) fn answered(&self) -> u64 {
        self.open.first().copied().unwrap_or(self.next) - 1
    }
}

#[derive(Debug)]
pub(crate) struct Core {
    pub(crate) config: SessionConfig,
    pub(crate) roles: Mutex<Vec<RolePath>>,
    /// The identity that the master assigned. It survives reconnections.
    pub(crate) identity: Mutex<Option<Identity>>,
    view: Mutex<View>,
    numbers: Mutex<CallNumbers>,
    /// [`CallNumbers::gate`], as something to wait on.
    gate: watch::Sender<u64>,
    pub(crate) offers: OfferQueue,
    pub(crate) events: EventQueue,
    /// The driver reads nothing, because too many events wait for the framework.
    pub(crate) stalled: AtomicBool,
    pub(crate) demand: Mutex<DemandQueue>,
    pub(crate) acknowledge: Mutex<AcknowledgeQueue>,
    /// Notified when the last pending acknowledgement has been sent.
    pub(crate) acknowledged_all: Notify,
    pub(crate) window: Arc<Semaphore>,
    pub(crate) link: watch::Sender<LinkState>,
    pub(crate) connection: watch::Sender<Connection>,
    /// A redirect that a call received: the link's generation and the leader's address.
    redirect: Mutex<Option<(u64, Option<String>)>>,
    pub(crate) redirect_signal: Notify,
    /// Requests an early `tick` from the runner.
    pub(crate) wake: Notify,
    pub(crate) warnings: crate::warnings::Warnings,
    /// A mistake that ends the runner once the current handler has returned.
    pub(crate) fatal: Mutex<Option<Error>>,
    /// The end of the last default decline filter, unless a task was launched since.
    pub(crate) declined_until: Mutex<Option<tokio::time::Instant>>,
    run_number: AtomicU64,
    teardown_requested: AtomicBool,
}

impl Core {
    /// `signal` is signalled when an event or offer is ready for the framework.
    pub(crate) fn new(
        config: SessionConfig,
        roles: Vec<RolePath>,
        signal: mpsc::Sender<()>,
    ) -> Arc<Self> {
        Arc::new(Self {
            config,
            roles: Mutex::new(roles),
            identity: Mutex::default(),
            view: Mutex::default(),
            numbers: Mutex::new(CallNumbers::new()),
            gate: watch::Sender::new(u64::MAX),
            offers: OfferQueue::new(signal.clone()),
            events: EventQueue::new(signal),
            stalled: AtomicBool::new(false),
            demand: Mutex::default(),
            acknowledge: Mutex::default(),
            acknowledged_all: Notify::new(),
            window: Arc::new(Semaphore::new(WINDOW)),
            link: watch::Sender::new(LinkState::Down),
            connection: watch::Sender::new(Connection::Connecting),
            redirect: Mutex::default(),
            redirect_signal: Notify::new(),
            wake: Notify::new(),
            warnings: Default::default(),
            fatal: Mutex::default(),
            declined_until: Mutex::default(),
            run_number: AtomicU64::new(0),
            teardown_requested: AtomicBool::new(false),
        })
    }

    pub(crate) fn view(&self) -> MutexGuard<'_, View> {
        self.view.lock()
    }

    pub(crate) fn numbers(&self) -> MutexGuard<'_, CallNumbers> {
        self.numbers.lock()
    }

    /// Retires the number of a call that was answered or abandoned.
    pub(crate) fn close_number(&self, number: u64) {
        let mut numbers = self.numbers();
        numbers.close(number);
        self.set_gate(&numbers);
    }

    /// Marks a call as temporarily refused, which holds back later calls. The master might
    /// otherwise apply those first.
    pub(crate) fn refuse_number(&self, number: u64, reason: &Reason) {
        if number == 0 {
            return;
        }
        let mut numbers = self.numbers();
        if numbers.open.contains(&number) {
            numbers.refused.insert(number, reason.clone());
        }
        self.set_gate(&numbers);
    }

    fn set_gate(&self, numbers: &CallNumbers) {
        let now = numbers.gate();
        self.gate
            .send_if_modified(|gate| std::mem::replace(gate, now) != now);
    }

    /// Why the call that others wait for was refused.
    pub(crate) fn blocking_reason(&self) -> Option<Reason> {
        self.numbers().refused.values().next().cloned()
    }

    /// Waits until no earlier call is temporarily refused.
    pub(crate) async fn wait_for_turn(&self, number: u64) {
        if number <= *self.gate.borrow() {
            return;
        }
        let mut gate = self.gate.subscribe();
        // This cannot fail, because `self` owns the sender.
        drop(gate.wait_for(|gate| number <= *gate).await);
    }

    pub(crate) fn next_run_number(&self) -> u64 {
        self.run_number.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(crate) fn request_teardown(&self) {
        self.teardown_requested.store(true, Ordering::SeqCst);
    }

    pub(crate) fn teardown_requested(&self) -> bool {
        self.teardown_requested.load(Ordering::SeqCst)
    }

    /// Closes the session. Pending and later calls fail with the first error passed here.
    pub(crate) fn close(&self, why: Error) {
        self.link.send_if_modified(|state| {
            if matches!(state, LinkState::Closed(_)) {
                return false;
            }
            *state = LinkState::Closed(why.clone());
            true
        });
        self.offers.clear();
        self.connection.send_replace(Connection::Closed);
    }

    pub(crate) fn closed(&self) -> Option<Error> {
        match &*self.link.borrow() {
            LinkState::Closed(why) => Some(why.clone()),
            LinkState::Down | LinkState::Up(_) => None,
        }
    }

    pub(crate) async fn until_closed(&self) -> Error {
        let mut states = self.link.subscribe();
        let state = states
            .wait_for(|state| matches!(state, LinkState::Closed(_)))
            .await;
        match state.as_deref() {
            Ok(LinkState::Closed(why)) => why.clone(),
            Ok(LinkState::Down | LinkState::Up(_)) | Err(_) => Error::Closed,
        }
    }

    /// Waits for a link newer than `generation`; 0 takes any.
    pub(crate) async fn link_after(&self, generation: u64) -> Result<Arc<Link>> {
        let mut states = self.link.subscribe();
        let state = states
            .wait_for(|state| match state {
                LinkState::Down => false,
                LinkState::Up(link) => link.generation > generation,
                LinkState::Closed(_) => true,
            })
            .await;
        match state.as_deref() {
            Ok(LinkState::Up(link)) => Ok(Arc::clone(link)),
            Ok(LinkState::Closed(why)) => Err(why.clone()),
            Ok(LinkState::Down) | Err(_) => Err(Error::Closed),
        }
    }

    /// Waits until the link of this generation is lost or replaced.
    pub(crate) async fn link_lost(&self, generation: u64) {
        let mut states = self.link.subscribe();
        let lost = states.wait_for(|state| match state {
            LinkState::Up(link) => link.generation != generation,
            LinkState::Down | LinkState::Closed(_) => true,
        });
        drop(lost.await);
    }

    /// Reports that a call on this link was redirected.
    pub(crate) fn redirect(&self, generation: u64, leader: Option<String>) {
        *self.redirect.lock() = Some((generation, leader));
        self.redirect_signal.notify_one();
    }

    /// Reports a failed call. A reading driver detects a dead link itself; a stalled one reconnects
    /// on a connection failure.
    pub(crate) fn report_failure(&self, generation: u64, reason: &Reason) {
        if reason.known_code().is_none() && self.stalled.load(Ordering::SeqCst) {
            self.redirect(generation, None);
        }
    }

    pub(crate) fn take_redirect(&self, generation: u64) -> Option<Option<String>> {
        let mut slot = self.redirect.lock();
        match slot.take() {
            Some((of, leader)) if of == generation => Some(leader),
            Some(_) | None => None,
        }
    }

    pub(crate) fn dial(&self) -> &SharedDial {
        &self.config.dial
    }
}

/// The backoff for retrying calls and handlers. With jitter, its mean grows from 24 ms to 2.4 s.
pub(crate) fn backoff() -> Backoff {
    Backoff::new(Duration::from_millis(32), Duration::from_millis(3_200)).with_jitter()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answered_stops_at_open_call() {
        let mut numbers = CallNumbers::new();
        assert_eq!(numbers.answered(), 0);
        let (first, second) = (numbers.take(), numbers.take());
        numbers.close(second);
        assert_eq!(numbers.answered(), 0);
        numbers.close(first);
        assert_eq!(numbers.answered(), 2);
    }

    #[test]
    fn backoff_is_capped() {
        let mut backoff = backoff();
        assert!(backoff.next_delay() <= Duration::from_millis(50));
        for _ in 0..100 {
            assert!(backoff.next_delay() <= Duration::from_secs(5));
        }
    }
}
