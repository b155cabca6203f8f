//! Fault rules for the proxy between frameworks and the master, and a record of its traffic.
//!
//! A test sets the rules and the proxy applies them. Rules count calls and are never random, so
//! scripts are reproducible.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mete_model::{Code, OfferId, RunId};
use mete_proto::convert::{At, read_phase, read_run, whole};
use mete_proto::framework::v1 as fw;
use mete_proto::types::v1 as pb;
use tokio::sync::watch;

use crate::tasks::Tasks;

/// A method of the framework service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[expect(
    missing_docs,
    reason = "each is the call of its name in the framework service"
)]
pub enum Method {
    UpdateDemand,
    Accept,
    Grant,
    View,
    Decline,
    Suppress,
    Revive,
    UpdateFramework,
    Kill,
    Resize,
    AnswerReclaim,
    Acknowledge,
    Reconcile,
    StoreGet,
    StoreList,
    StoreWrite,
    Teardown,
}

/// How to answer a subscription that resumes from a revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Resumes {
    /// Pass on the master's answer.
    #[default]
    AsTheBroker,
    /// Send a full snapshot, as a new leader must.
    WithEverything,
    /// Send only the changes whenever the requested revision is known.
    WithChanges,
}

/// What happens to one call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CallFaults {
    pub(crate) delay: Duration,
    pub(crate) refuse: Option<Code>,
    pub(crate) lose_request: bool,
    pub(crate) lose_reply: bool,
    pub(crate) twice: bool,
}

#[derive(Debug, Default)]
struct Rules {
    refuse: BTreeMap<Method, (Code, u32)>,
    lose_requests: BTreeMap<Method, u32>,
    lose_replies: BTreeMap<Method, u32>,
    twice: BTreeMap<Method, u32>,
    delays: BTreeMap<Method, Duration>,
    calls: BTreeMap<Method, u64>,
    duplicate_updates: bool,
    delay_updates: Duration,
    resumes: Resumes,
    /// The snapshot that each framework last received.
    snapshots: BTreeMap<String, SentSnapshot>,
    /// The first `MAX_STATUSES` forwarded statuses, with their frameworks.
    statuses: Vec<(String, fw::Event)>,
    tasks: Tasks,
    offers: BTreeSet<OfferId>,
    acknowledged: BTreeMap<(String, RunId), u64>,
    /// The sequence number of each ended run's terminal update.
    ends: BTreeMap<(String, RunId), u64>,
    /// The frameworks whose teardown has reached the master.
    torn_down: BTreeSet<String>,
    /// The subscriptions with incarnation 0, which is how a new process begins.
    registrations: u64,
    conflicting_ends: Vec<RunId>,
}

/// Maximum statuses kept for replay.
const MAX_STATUSES: usize = 10_000;

/// The snapshot sent to a framework at one revision.
#[derive(Clone, Debug, Default)]
struct SentSnapshot {
    revision: u64,
    runs: BTreeMap<RunId, fw::RunStatus>,
}

/// Filters the initial snapshot of one event stream.
#[derive(Debug, Default)]
pub(crate) struct SnapshotFilter {
    /// If set, only the runs that differ from it are forwarded.
    before: Option<SentSnapshot>,
    now: SentSnapshot,
    /// The master itself sends only the changes.
    changes_only: bool,
}

/// The fault rules of one test broker. Clones share the same rules.
#[derive(Clone, Debug)]
pub struct Faults {
    rules: Arc<Mutex<Rules>>,
    /// Incremented to drop all streams.
    drops: watch::Sender<u64>,
    /// Incremented to replay all statuses.
    replays: watch::Sender<u64>,
    /// Nothing passes in either direction.
    silent: watch::Sender<bool>,
}

impl Default for Faults {
    fn default() -> Self {
        Self {
            rules: Arc::default(),
            drops: watch::Sender::new(0),
            replays: watch::Sender::new(0),
            silent: watch::Sender::new(false),
        }
    }
}

impl Faults {
    fn rules(&self) -> MutexGuard<'_, Rules> {
        self.rules.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Drops the next `count` requests of this method. The caller sees a transport error.
    pub fn lose_requests(&self, method: Method, count: u32) {
        self.rules().lose_requests.insert(method, count);
    }

    /// Executes the next `count` calls of this method, but the caller sees a transport error.
    pub fn lose_replies(&self, method: Method, count: u32) {
        self.rules().lose_replies.insert(method, count);
    }

    /// Sends the next `count` calls of this method to the master twice.
    pub fn send_twice(&self, method: Method, count: u32) {
        self.rules().twice.insert(method, count);
    }

    /// Refuses the next `count` calls of this method with `code`, without executing them.
    pub fn refuse(&self, method: Method, code: Code, count: u32) {
        self.rules().refuse.insert(method, (code, count));
    }

    /// Delays all later calls of this method by `delay`.
    pub fn delay(&self, method: Method, delay: Duration) {
        self.rules().delays.insert(method, delay);
    }

    /// Delivers every later status update twice.
    pub fn duplicate_updates(&self) {
        self.rules().duplicate_updates = true;
    }

    /// Delays every later status update by `delay`, and with it the events that follow.
    pub fn delay_updates(&self, delay: Duration) {
        self.rules().delay_updates = delay;
    }

    /// Redelivers past status updates (the first 10,000), late and out of order.
    pub fn replay_updates(&self) {
        self.replays.send_modify(|count| *count += 1);
    }

    /// Sets how later reconnections are answered.
    pub fn answer_resumes(&self, how: Resumes) {
        self.rules().resumes = how;
    }

    /// Drops every open event stream once.
    pub fn drop_streams(&self) {
        self.drops.send_modify(|count| *count += 1);
    }

    /// Simulates a network partition: blocks all traffic without closing connections.
    pub fn silence(&self) {
        self.silent.send_replace(true);
    }

    /// Clears all faults. Lost messages stay lost.
    pub fn heal(&self) {
        let mut rules = self.rules();
        rules.refuse.clear();
        rules.lose_requests.clear();
        rules.lose_replies.clear();
        rules.twice.clear();
        rules.delays.clear();
        rules.duplicate_updates = false;
        rules.delay_updates = Duration::ZERO;
        drop(rules);
        self.silent.send_replace(false);
    }

    /// The number of calls of this method so far.
    #[must_use]
    pub fn calls(&self, method: Method) -> u64 {
        self.rules().calls.get(&method).copied().unwrap_or(0)
    }

    /// Returns the task states that were reported to frameworks.
    #[must_use]
    pub fn tasks(&self) -> Tasks {
        self.rules().tasks.clone()
    }

    /// Runs whose terminal update was reported but not acknowledged. A teardown acknowledges all.
    #[must_use]
    pub fn unacknowledged_ends(&self) -> Vec<RunId> {
        let rules = self.rules();
        let ends = rules.ends.iter();
        ends.filter(|((framework, _), _)| !rules.torn_down.contains(framework))
            .filter(|(key, end)| rules.acknowledged.get(*key) < Some(*end))
            .map(|((_, run), _)| run.clone())
            .collect()
    }

    /// Runs that were reported in two different terminal phases. This must always be empty.
    #[must_use]
    pub fn risen(&self) -> Vec<RunId> {
        self.rules().conflicting_ends.clone()
    }

    pub(crate) fn offers_seen(&self) -> Vec<OfferId> {
        self.rules().offers.iter().copied().collect()
    }

    pub(crate) fn next_call_faults(&self, method: Method) -> CallFaults {
        let mut rules = self.rules();
        *rules.calls.entry(method).or_default() += 1;
        CallFaults {
            delay: rules.delays.get(&method).copied().unwrap_or_default(),
            refuse: take_refusal(&mut rules.refuse, method),
            lose_request: take_one(&mut rules.lose_requests, method),
            lose_reply: take_one(&mut rules.lose_replies, method),
            twice: take_one(&mut rules.twice, method),
        }
    }

    pub(crate) fn duplicates(&self) -> bool {
        self.rules().duplicate_updates
    }

    pub(crate) fn update_delay(&self) -> Duration {
        self.rules().delay_updates
    }

    /// The resume revision to forward to the master.
    pub(crate) fn resume_revision(&self, requested: u64) -> u64 {
        match self.rules().resumes {
            Resumes::AsTheBroker => requested,
            // The proxy computes the changes from a full snapshot.
            Resumes::WithEverything | Resumes::WithChanges => 0,
        }
    }

    /// Handles a stream's `Subscribed` message, and sets in it whether only changes follow.
    pub(crate) fn begin_snapshot(&self, hello: &mut fw::Subscribed, resume: u64) -> SnapshotFilter {
        let rules = self.rules();
        let before = rules.snapshots.get(&hello.framework_id);
        let known = before.filter(|sent| resume > 0 && sent.revision <= resume);
        let mut filter = SnapshotFilter {
            changes_only: hello.changes_only,
            ..SnapshotFilter::default()
        };
        if filter.changes_only {
            filter.now = before.cloned().unwrap_or_default();
        } else if rules.resumes == Resumes::WithChanges && known.is_some() {
            filter.before = known.cloned();
            hello.changes_only = true;
        }
        filter
    }

    pub(crate) fn end_snapshot(&self, framework: &str, mut filter: SnapshotFilter, revision: u64) {
        filter.now.revision = revision;
        let mut rules = self.rules();
        rules.snapshots.insert(framework.to_owned(), filter.now);
    }

    pub(crate) fn save_for_replay(&self, framework: &str, event: &fw::Event) {
        let mut rules = self.rules();
        if rules.statuses.len() < MAX_STATUSES {
            rules.statuses.push((framework.to_owned(), event.clone()));
        }
    }

    pub(crate) fn statuses_to_replay(&self, framework: &str) -> Vec<fw::Event> {
        let rules = self.rules();
        let recorded = rules.statuses.iter().filter(|(of, _)| of == framework);
        recorded.map(|(_, event)| event.clone()).collect()
    }

    pub(crate) fn replays(&self) -> watch::Receiver<u64> {
        self.replays.subscribe()
    }

    pub(crate) fn drops(&self) -> watch::Receiver<u64> {
        self.drops.subscribe()
    }

    pub(crate) async fn while_silent(&self) {
        let mut silent = self.silent.subscribe();
        // The sender lives as long as these rules.
        drop(silent.wait_for(|silent| !*silent).await);
    }

    pub(crate) fn record_event(&self, framework: &str, event: &fw::Event) {
        use fw::event::Event;
        match &event.event {
            Some(Event::Status(status)) => self.record_status(framework, status),
            Some(Event::Snapshot(page)) => {
                for run in &page.runs {
                    self.record_phase(framework, run.run.as_ref(), run.phase, run.last_sequence);
                }
            }
            Some(Event::Offers(offers)) => {
                let ids = offers.offers.iter().filter_map(|offer| offer.id);
                self.rules().offers.extend(ids.map(|id| OfferId {
                    term: id.term,
                    number: id.number,
                }));
            }
            Some(Event::Reclaim(notice)) => {
                let runs = notice.runs.iter().filter_map(run_id);
                let victims = runs.map(|run| (framework.to_owned(), run));
                self.rules().tasks.asked.extend(victims);
            }
            Some(
                Event::Subscribed(_)
                | Event::SnapshotEnd(_)
                | Event::Rescinded(_)
                | Event::AgentChanged(_)
                | Event::RunsReplaceable(_)
                | Event::Heartbeat(_)
                | Event::Moved(_),
            )
            | None => {}
        }
    }

    fn record_status(&self, framework: &str, status: &pb::Status) {
        let run = status.run.as_ref().and_then(|run| run.run.as_ref());
        self.record_phase(framework, run, status.phase, status.sequence);
    }

    fn record_phase(&self, framework: &str, run: Option<&pb::Run>, phase: i32, sequence: u64) {
        let Some(run) = run.and_then(run_id) else {
            return;
        };
        let read = whole(|faults| read_phase(phase, At::root("phase"), faults));
        let Ok(phase) = read else { return };
        let mut rules = self.rules();
        let key = (framework.to_owned(), run.clone());
        let before = rules.tasks.by_run.get(&key).copied();
        match before {
            // A duplicate, or an older status that follows a snapshot.
            Some(before) if before >= phase && !before.is_terminal() => {}
            // A terminal update may be repeated. Only a different terminal phase is a violation.
            Some(before) if before.is_terminal() => {
                if phase.is_terminal() && phase != before {
                    rules.conflicting_ends.push(run);
                }
            }
            Some(_) | None => {
                if phase.is_terminal() {
                    rules.ends.insert(key.clone(), sequence);
                }
                rules.tasks.by_run.insert(key, phase);
            }
        }
    }

    pub(crate) fn record_grant(&self, framework: &str, run: Option<&pb::Run>) {
        self.record_phase(framework, run, pb::TaskPhase::Staging.into(), 0);
    }

    pub(crate) fn record_subscribe(&self, request: &fw::SubscribeRequest) {
        self.rules().registrations += u64::from(request.incarnation == 0);
    }

    pub(crate) fn registrations(&self) -> u64 {
        self.rules().registrations
    }

    pub(crate) fn record_teardown(&self, framework: String) {
        self.rules().torn_down.insert(framework);
    }

    pub(crate) fn any_teardown(&self) -> bool {
        !self.rules().torn_down.is_empty()
    }

    pub(crate) fn record_acknowledged(&self, framework: &str, items: &[fw::RunSequence]) {
        let mut rules = self.rules();
        for item in items {
            if let Some(run) = item.run.as_ref().and_then(run_id) {
                let key = (framework.to_owned(), run);
                let highest = rules.acknowledged.entry(key).or_default();
                *highest = (*highest).max(item.sequence);
            }
        }
    }
}

fn take_one(counts: &mut BTreeMap<Method, u32>, method: Method) -> bool {
    match counts.get_mut(&method) {
        Some(count) if *count > 0 => {
            *count -= 1;
            true
        }
        Some(_) | None => false,
    }
}

impl SnapshotFilter {
    /// Filters a snapshot page. It keeps all claims, since a missing one counts as withdrawn, and
    /// the runs that may have changed.
    pub(crate) fn filter_page(&mut self, page: &mut fw::Snapshot) {
        let Self { before, now, .. } = self;
        page.runs.retain(|run| {
            let Some(id) = run.run.as_ref().and_then(run_id) else {
                return true;
            };
            now.runs.insert(id.clone(), run.clone());
            before
                .as_ref()
                .is_none_or(|sent| sent.runs.get(&id) != Some(run))
        });
    }
}

fn take_refusal(refusals: &mut BTreeMap<Method, (Code, u32)>, method: Method) -> Option<Code> {
    match refusals.get_mut(&method) {
        Some((code, count)) if *count > 0 => {
            *count -= 1;
            Some(*code)
        }
        Some(_) | None => None,
    }
}

fn run_id(run: &pb::Run) -> Option<RunId> {
    whole(|faults| read_run(Some(run.clone()), At::root("run"), faults)).ok()
}
