//! What is wanted of one run: verbs arrive here from any thread and are merged until the run's own
//! task carries them out, so the queue of a run cannot grow.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use super::process::sessions::Request;
use super::{Launch, Resize, RunName, Stop};

/// Sessions that wait to be asked for; a shim takes them within milliseconds.
const MOST_SESSIONS: usize = 256;
/// Signals that wait; more are the same flood.
const MOST_SIGNALS: usize = 16;
/// No deadline is further away than a year.
const FAR: Duration = Duration::from_secs(366 * 86_400);

#[derive(Debug, Default)]
struct Wanted {
    go: Option<BTreeMap<String, String>>,
    stop: Option<(Instant, u32)>,
    stop_is_new: bool,
    resize: Option<Box<Resize>>,
    signals: VecDeque<u32>,
    sessions: VecDeque<Request>,
    /// A process may exist.
    born: bool,
    /// None may be made any more.
    closed: bool,
    forget: bool,
    /// Stands for a run whose leftovers are being removed.
    tidying: bool,
    /// To be launched after that.
    next: Option<Box<Launch>>,
}

/// One run's desk.
#[derive(Debug, Default)]
pub(crate) struct Desk {
    wanted: Mutex<Wanted>,
    changed: Notify,
    supplied: Notify,
}

/// What is to be sent to the shim now.
#[derive(Debug, Default)]
pub(crate) struct Orders {
    pub(crate) go: Option<BTreeMap<String, String>>,
    pub(crate) stop: Option<Stop>,
    pub(crate) signals: Vec<u32>,
    pub(crate) sessions: Vec<Request>,
}

impl Desk {
    /// One that stands for a run whose leftovers are being removed.
    pub(crate) fn for_tidying() -> Self {
        let desk = Self::default();
        desk.wanted().tidying = true;
        desk
    }

    pub(crate) fn is_tidying(&self) -> bool {
        self.wanted().tidying
    }

    /// Keeps the launch until the leftovers are removed, if that is what it stands for.
    pub(crate) fn launch_when_tidy(&self, launch: Launch) {
        let mut wanted = self.wanted();
        if wanted.tidying {
            wanted.next.get_or_insert_with(|| Box::new(launch));
        }
    }

    /// The launch that was kept, and its desk with what was wanted of the run meanwhile.
    pub(crate) fn after_tidying(&self) -> Option<(Launch, Self)> {
        let mut wanted = self.wanted();
        let launch = wanted.next.take()?;
        let desk = Self::default();
        {
            let mut fresh = desk.wanted();
            (fresh.stop, fresh.stop_is_new) = (wanted.stop, wanted.stop_is_new);
        }
        Some((*launch, desk))
    }

    fn wanted(&self) -> MutexGuard<'_, Wanted> {
        // Nothing below can panic while it holds the lock, and plain data has no half states.
        self.wanted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn go(&self, environment: BTreeMap<String, String>) {
        self.wanted().go.get_or_insert(environment);
        self.changed.notify_one();
    }

    /// A later stop may shorten the grace, never lengthen it.
    pub(crate) fn stop(&self, stop: Stop) {
        let force_at = Instant::now() + Duration::from_millis(stop.grace_ms).min(FAR);
        {
            let mut wanted = self.wanted();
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
            let mut wanted = self.wanted();
            if wanted.signals.len() < MOST_SIGNALS {
                wanted.signals.push_back(signal);
            }
        }
        self.changed.notify_one();
    }

    /// Asks the shim for a session. Gives the request back when too many wait.
    pub(crate) fn ask(&self, request: Request) -> Result<(), Request> {
        {
            let mut wanted = self.wanted();
            if wanted.sessions.len() >= MOST_SESSIONS {
                return Err(request);
            }
            wanted.sessions.push_back(request);
        }
        self.changed.notify_one();
        Ok(())
    }

    pub(crate) fn forget(&self) {
        self.wanted().forget = true;
    }

    pub(crate) fn is_forgotten(&self) -> bool {
        self.wanted().forget
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.wanted().stop.is_some()
    }

    /// Says whether a process may be made now: not when the run was stopped or given up before.
    /// From then on one may exist, whatever comes of it. Making it may take long, and verbs do not
    /// wait for that.
    pub(crate) fn may_be_born(&self) -> bool {
        let mut wanted = self.wanted();
        wanted.born = !wanted.closed && wanted.stop.is_none();
        wanted.born
    }

    /// From now on no process is made; says whether one may exist already.
    pub(crate) fn close(&self) -> bool {
        let mut wanted = self.wanted();
        wanted.closed = true;
        wanted.born
    }

    /// Waits for a verb. One that came before is not missed.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// What the framework sends to the run itself is there.
    pub(crate) fn supply(&self) {
        self.supplied.notify_one();
    }

    /// The run is to have another size; the last one counts.
    pub(crate) fn resize(&self, resize: Resize) {
        self.wanted().resize = Some(Box::new(resize));
        self.supply();
    }

    pub(crate) fn take_resize(&self) -> Option<Box<Resize>> {
        self.wanted().resize.take()
    }

    /// Waits for supplies or a size. What came before is not missed.
    pub(crate) async fn supplied(&self) {
        self.supplied.notified().await;
    }

    /// What was asked since the last time. After a reconnect the shim is told everything again:
    /// call [`Desk::repeat`] first.
    pub(crate) fn take(&self) -> Orders {
        let mut wanted = self.wanted();
        let new = std::mem::take(&mut wanted.stop_is_new);
        let stop = wanted.stop.filter(|_| new).map(|(force_at, signal)| {
            let grace = force_at.saturating_duration_since(Instant::now());
            Stop {
                grace_ms: u64::try_from(grace.as_millis()).unwrap_or(u64::MAX),
                signal,
            }
        });
        Orders {
            go: wanted.go.clone(),
            stop,
            signals: wanted.signals.drain(..).collect(),
            sessions: wanted.sessions.drain(..).collect(),
        }
    }

    /// Makes the next [`Desk::take`] name the stop again.
    pub(crate) fn repeat(&self) {
        self.wanted().stop_is_new = true;
        self.changed.notify_one();
    }
}

/// The desks of all runs that a runtime watches.
#[derive(Debug, Default)]
pub(crate) struct Desks(Mutex<HashMap<RunName, Arc<Desk>>>);

impl Desks {
    fn all(&self) -> MutexGuard<'_, HashMap<RunName, Arc<Desk>>> {
        // A map of handles has no half states.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn len(&self) -> usize {
        self.all().len()
    }

    pub(crate) fn has(&self, run: &RunName) -> bool {
        self.all().contains_key(run)
    }

    /// The run is over; its verbs do nothing from now on. To be called before the end is told:
    /// whoever hears it may adopt, forget or launch the run at once.
    pub(crate) fn leave(&self, run: &RunName) {
        self.all().remove(run);
    }

    pub(crate) fn get(&self, run: &RunName) -> Option<Arc<Desk>> {
        self.all().get(run).cloned()
    }

    /// A desk that stands for a run whose leftovers are being removed.
    pub(crate) fn enter_to_tidy(&self, run: &RunName) {
        let desk = Arc::new(Desk::for_tidying());
        self.all().entry(run.clone()).or_insert(desk);
    }

    /// A desk for a launch whose run has none yet. While the leftovers of an earlier run of its
    /// name are being removed it waits for that; else a run that is known is not launched again.
    pub(crate) fn enter_when_tidy(&self, launch: Launch) -> Option<(Arc<Desk>, Launch)> {
        let mut desks = self.all();
        if let Some(known) = desks.get(&launch.run) {
            known.launch_when_tidy(launch);
            return None;
        }
        let desk = Arc::new(Desk::default());
        desks.insert(launch.run.clone(), Arc::clone(&desk));
        Some((desk, launch))
    }

    /// The leftovers are removed: what waited for that may be launched, with what was wanted of it
    /// meanwhile.
    pub(crate) fn tidied(&self, run: &RunName) -> Option<(Arc<Desk>, Launch)> {
        let mut desks = self.all();
        if !desks.get(run)?.is_tidying() {
            return None;
        }
        let (launch, desk) = desks.remove(run)?.after_tidying()?;
        let desk = Arc::new(desk);
        desks.insert(run.clone(), Arc::clone(&desk));
        Some((desk, launch))
    }

    /// A desk for a run that has none yet.
    pub(crate) fn enter(&self, run: &RunName) -> Option<Arc<Desk>> {
        let mut desks = self.all();
        if desks.contains_key(run) {
            return None;
        }
        let desk = Arc::new(Desk::default());
        desks.insert(run.clone(), Arc::clone(&desk));
        Some(desk)
    }
}
