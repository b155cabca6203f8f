//! Per-run mailboxes. Requests arrive from any thread and are merged until the run's async task
//! handles them, so a mailbox is bounded.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Notify, SetOnce};

use super::process::sessions::Request;
use super::{Launch, Resize, RunName, Stop};

/// The limit on queued session requests. A shim takes them within milliseconds.
const MAX_SESSIONS: usize = 256;
/// Further signals are dropped.
const MAX_SIGNALS: usize = 16;
const MAX_DELAY: Duration = Duration::from_secs(366 * 86_400);

#[derive(Debug, Default)]
struct Wanted {
    go: Option<BTreeMap<String, String>>,
    stop: Option<(Instant, u32)>,
    stop_is_new: bool,
    resize: Option<Box<Resize>>,
    signals: VecDeque<u32>,
    sessions: VecDeque<Request>,
    /// A process may exist.
    may_have_spawned: bool,
    /// No process may be created any more.
    closed: bool,
    forget: bool,
    /// The mailbox is a placeholder while an earlier run's records are being removed.
    cleaning_up: bool,
    /// To be launched after that.
    next: Option<Box<Launch>>,
}

#[derive(Debug, Default)]
pub(crate) struct Mailbox {
    wanted: Mutex<Wanted>,
    changed: Notify,
    supplied: Notify,
    ended: SetOnce<()>,
}

/// The pending requests for the shim.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    pub(crate) go: Option<BTreeMap<String, String>>,
    pub(crate) stop: Option<Stop>,
    pub(crate) signals: Vec<u32>,
    pub(crate) sessions: Vec<Request>,
}

impl Mailbox {
    /// A placeholder for a run whose records are being removed.
    pub(crate) fn for_cleanup() -> Self {
        let mailbox = Self::default();
        mailbox.wanted.lock().cleaning_up = true;
        mailbox.end();
        mailbox
    }

    pub(crate) fn is_cleaning_up(&self) -> bool {
        self.wanted.lock().cleaning_up
    }

    /// Queues a launch until the clean-up is done, if this is a placeholder.
    pub(crate) fn queue_launch(&self, launch: Launch) {
        let mut wanted = self.wanted.lock();
        if wanted.cleaning_up {
            wanted.next.get_or_insert_with(|| Box::new(launch));
        }
    }

    /// Returns the queued launch, and a fresh mailbox with any stop requested meanwhile.
    pub(crate) fn take_queued_launch(&self) -> Option<(Launch, Self)> {
        let mut wanted = self.wanted.lock();
        let launch = wanted.next.take()?;
        let mailbox = Self::default();
        {
            let mut fresh = mailbox.wanted.lock();
            (fresh.stop, fresh.stop_is_new) = (wanted.stop, wanted.stop_is_new);
        }
        Some((*launch, mailbox))
    }

    pub(crate) fn go(&self, environment: BTreeMap<String, String>) {
        self.wanted.lock().go.get_or_insert(environment);
        self.changed.notify_one();
    }

    /// A later stop may shorten the grace, never lengthen it.
    pub(crate) fn stop(&self, stop: Stop) {
        let force_at = Instant::now() + Duration::from_millis(stop.grace_ms).min(MAX_DELAY);
        {
            let mut wanted = self.wanted.lock();
            if wanted.stop.is_none_or(|(earlier, _)| force_at < earlier) {
                let signal = wanted.stop.map_or(stop.signal, |(_, signal)| signal);
                wanted.stop = Some((force_at, signal));
                wanted.stop_is_new = true;
            }
        }
        self.changed.notify_one();
    }

    pub(crate) fn signal(&self, signal: u32) {
        {
            let mut wanted = self.wanted.lock();
            if wanted.signals.len() < MAX_SIGNALS {
                wanted.signals.push_back(signal);
            }
        }
        self.changed.notify_one();
    }

    /// Queues a session request for the shim. Returns it if the queue is full.
    pub(crate) fn request_session(&self, request: Request) -> Result<(), Request> {
        {
            let mut wanted = self.wanted.lock();
            if wanted.sessions.len() >= MAX_SESSIONS {
                return Err(request);
            }
            wanted.sessions.push_back(request);
        }
        self.changed.notify_one();
        Ok(())
    }

    /// Marks the run as ended. No request is answered after that.
    pub(crate) fn end(&self) {
        let _already_ended = self.ended.set(());
    }

    /// Waits until the run has ended.
    pub(crate) async fn ended(&self) {
        self.ended.wait().await;
    }

    pub(crate) fn forget(&self) {
        self.wanted.lock().forget = true;
    }

    pub(crate) fn is_forgotten(&self) -> bool {
        self.wanted.lock().forget
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.wanted.lock().stop.is_some()
    }

    /// Returns whether a process may be created, which is false after a stop or [`Mailbox::close`].
    /// After `true`, a process counts as existing. Creating it may be slow, so no lock is held for
    /// that.
    pub(crate) fn may_spawn(&self) -> bool {
        let mut wanted = self.wanted.lock();
        wanted.may_have_spawned = !wanted.closed && wanted.stop.is_none();
        wanted.may_have_spawned
    }

    /// Forbids creating a process, and returns whether one may already exist.
    pub(crate) fn close(&self) -> bool {
        let mut wanted = self.wanted.lock();
        wanted.closed = true;
        wanted.may_have_spawned
    }

    /// Waits for a request. An earlier notification is not lost.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Signals that the run's secrets or projected files have arrived.
    pub(crate) fn supply(&self) {
        self.supplied.notify_one();
    }

    /// Requests a resize. The latest request wins.
    pub(crate) fn resize(&self, resize: Resize) {
        self.wanted.lock().resize = Some(Box::new(resize));
        self.supply();
    }

    pub(crate) fn take_resize(&self) -> Option<Box<Resize>> {
        self.wanted.lock().resize.take()
    }

    /// Waits for secrets, files or a resize. An earlier notification is not lost.
    pub(crate) async fn supplied(&self) {
        self.supplied.notified().await;
    }

    /// Takes the requests since the last call. After a reconnect, call [`Mailbox::repeat`] first to
    /// resend everything.
    pub(crate) fn take(&self) -> Requests {
        let mut wanted = self.wanted.lock();
        let new = std::mem::take(&mut wanted.stop_is_new);
        let stop = wanted.stop.filter(|_| new).map(|(force_at, signal)| {
            let grace = force_at.saturating_duration_since(Instant::now());
            Stop {
                grace_ms: u64::try_from(grace.as_millis()).unwrap_or(u64::MAX),
                signal,
            }
        });
        Requests {
            go: wanted.go.clone(),
            stop,
            signals: wanted.signals.drain(..).collect(),
            sessions: wanted.sessions.drain(..).collect(),
        }
    }

    /// Makes the next [`Mailbox::take`] name the stop again.
    pub(crate) fn repeat(&self) {
        self.wanted.lock().stop_is_new = true;
        self.changed.notify_one();
    }
}

/// The mailboxes of all runs that a runtime supervises.
#[derive(Debug, Default)]
pub(crate) struct Mailboxes(Mutex<HashMap<RunName, Arc<Mailbox>>>);

impl Mailboxes {
    pub(crate) fn len(&self) -> usize {
        self.0.lock().len()
    }

    pub(crate) fn has(&self, run: &RunName) -> bool {
        self.0.lock().contains_key(run)
    }

    /// Removes an ended run's mailbox. Call it before reporting the end, because the receiver may
    /// adopt, forget or launch the run at once.
    pub(crate) fn remove(&self, run: &RunName) {
        self.0.lock().remove(run);
    }

    pub(crate) fn get(&self, run: &RunName) -> Option<Arc<Mailbox>> {
        self.0.lock().get(run).cloned()
    }

    /// Inserts a placeholder for a run whose records are being removed.
    pub(crate) fn begin_cleanup(&self, run: &RunName) {
        let mailbox = Arc::new(Mailbox::for_cleanup());
        self.0.lock().entry(run.clone()).or_insert(mailbox);
    }

    /// Creates the mailbox for a launch. Returns `None` if the run is already known, or if the
    /// launch is queued until an earlier run of that name is cleaned up.
    pub(crate) fn enter_launch(&self, launch: Launch) -> Option<(Arc<Mailbox>, Launch)> {
        let mut mailboxes = self.0.lock();
        if let Some(known) = mailboxes.get(&launch.run) {
            known.queue_launch(launch);
            return None;
        }
        let mailbox = Arc::new(Mailbox::default());
        mailboxes.insert(launch.run.clone(), Arc::clone(&mailbox));
        Some((mailbox, launch))
    }

    /// Ends a clean-up, and returns the launch that was waiting for it.
    pub(crate) fn end_cleanup(&self, run: &RunName) -> Option<(Arc<Mailbox>, Launch)> {
        let mut mailboxes = self.0.lock();
        if !mailboxes.get(run)?.is_cleaning_up() {
            return None;
        }
        let (launch, mailbox) = mailboxes.remove(run)?.take_queued_launch()?;
        let mailbox = Arc::new(mailbox);
        mailboxes.insert(run.clone(), Arc::clone(&mailbox));
        Some((mailbox, launch))
    }

    /// Creates a mailbox, unless the run has one.
    pub(crate) fn enter(&self, run: &RunName) -> Option<Arc<Mailbox>> {
        let mut mailboxes = self.0.lock();
        if mailboxes.contains_key(run) {
            return None;
        }
        let mailbox = Arc::new(Mailbox::default());
        mailboxes.insert(run.clone(), Arc::clone(&mailbox));
        Some(mailbox)
    }
}
