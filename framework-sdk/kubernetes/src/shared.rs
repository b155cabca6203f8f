//! The state that the framework's loops share: the broker session, the API client, free resources,
//! the pod cache, and the mapping from pods to runs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use kube::runtime::events::{Event, EventType, Recorder, Reporter};
use kube::{Api, Client, Resource as _};
use mete_sdk::model::{ClassPath, GroupSize};
use mete_sdk::node::groups::GroupState;
use mete_sdk::{FreeView, RunId, RunInfo, Session, Snapshot, TaskId, TaskUpdate};
use tokio::sync::{Notify, watch};

use crate::bind::{ATTEMPT, Granting};
use crate::capacity::{Capacity, node_name};
use crate::certificates::Certificate;
use crate::leases::Lease;
use crate::pod::{Gatherer, Missing, NodeFacts};
use crate::pod_cache::{PodCache, node_of};
use crate::run::Config;
use crate::supply::Sent;
use crate::{demand, dra, placement};

/// A picture that is older says nothing of whether agents are alive.
const FRESH: Duration = Duration::from_secs(30);

/// The API server rejects an event with a longer note.
const MAX_NOTE_LEN: usize = 1024;

/// Doors in front of pods that are bound: one at a time through each.
const DOORS: usize = 256;

/// See the module.
pub(crate) struct Shared {
    pub(crate) config: Config,
    pub(crate) client: Client,
    pub(crate) session: Session,
    /// Its `host:port`.
    pub(crate) api_server: String,
    /// ResourceClaims and what goes with them, once they are watched.
    pub(crate) dra: OnceLock<dra::DraStores>,
    recorder: Recorder,
    pub(crate) gatherer: Gatherer,
    places: Mutex<Capacity>,
    book: Mutex<PodCache>,
    /// When the picture of what is free was taken last.
    seen: Mutex<Option<Instant>>,
    /// The newest attempt of each pod that has ever had a run here.
    attempts: Mutex<BTreeMap<String, u32>>,
    /// The newest status of each pod's run that Kubernetes does not know yet, and when it came.
    reports: Mutex<BTreeMap<String, (TaskUpdate, Instant)>>,
    /// Nodes that are ours, those whose agents are away included.
    ours: Mutex<BTreeSet<String>>,
    /// What pods are told of their nodes.
    facts: Mutex<BTreeMap<String, NodeFacts>>,
    /// How groups of containers are, by their agents.
    groups: Mutex<BTreeMap<RunId, GroupState>>,
    /// Of pods, by their UID and the place in their volumes.
    pub(crate) certificates: Mutex<BTreeMap<(String, usize), Certificate>>,
    /// What pods were sent.
    pub(crate) sent: Mutex<BTreeMap<String, Sent>>,
    /// What pods wait for that could not be sent anything yet.
    pub(crate) lacking: Mutex<BTreeMap<String, Missing>>,
    /// Runs that are to end, and the seconds that they were given.
    ends: Mutex<BTreeMap<RunId, i64>>,
    /// Runs that are no pod's any more, and are being ended.
    left: Mutex<BTreeSet<RunId>>,
    /// Since when pods that others have put on a node have been refused there.
    refused: Mutex<BTreeMap<String, Instant>>,
    /// When what has changed of pods is to be written at the latest.
    early: Mutex<BTreeMap<String, Instant>>,
    /// Nodes whose agents are alive: their leases are renewed.
    leases: Mutex<BTreeMap<String, Lease>>,
    /// The sizes that runs were given last by this process.
    pub(crate) sizes: Mutex<BTreeMap<RunId, GroupSize>>,
    /// Pods that are looked at again after a pause.
    paused: Mutex<BTreeSet<String>>,
    /// The claims of pods that wait.
    pub(crate) claims: Mutex<demand::RequestCache>,
    /// Nodes and namespaces, once they are watched.
    pub(crate) watched: OnceLock<placement::Watched>,
    /// Pods whose grant is being committed, with their nodes.
    pub(crate) binding: Mutex<BTreeMap<String, String>>,
    /// Extended resources that others have given to nodes.
    pub(crate) advertised: Mutex<BTreeSet<ClassPath>>,
    /// Grants on their way.
    pub(crate) granting: Mutex<BTreeMap<RunId, Granting>>,
    /// When the last of them left, or the next ones will.
    pub(crate) departure: Mutex<Option<tokio::time::Instant>>,
    doors: [tokio::sync::Mutex<()>; DOORS],
    /// The broker has told which runs there are.
    known: watch::Sender<bool>,
    ready: watch::Sender<bool>,
    pub(crate) look: Notify,
    pub(crate) nodes_changed: Notify,
    pub(crate) pods_changed: Notify,
    pub(crate) demand_changed: Notify,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").finish_non_exhaustive()
    }
}

/// A panic while it was held ends the process' work on one pod, and nothing else.
pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shared {
    /// `reached` is the API server, and its `host:port`.
    pub(crate) fn new(config: Config, reached: (Client, String), session: Session) -> Self {
        let (client, api_server) = reached;
        let reporter = Reporter {
            controller: "mete".to_owned(),
            instance: Some(config.session.name.clone()),
        };
        Self {
            recorder: Recorder::new(client.clone(), reporter),
            gatherer: Gatherer::new(client.clone()),
            config,
            client,
            session,
            api_server,
            dra: OnceLock::new(),
            facts: Mutex::default(),
            groups: Mutex::default(),
            certificates: Mutex::default(),
            sent: Mutex::default(),
            lacking: Mutex::default(),
            ends: Mutex::default(),
            left: Mutex::default(),
            refused: Mutex::default(),
            early: Mutex::default(),
            leases: Mutex::default(),
            places: Mutex::default(),
            book: Mutex::default(),
            seen: Mutex::default(),
            attempts: Mutex::default(),
            reports: Mutex::default(),
            ours: Mutex::default(),
            granting: Mutex::default(),
            departure: Mutex::default(),
            advertised: Mutex::default(),
            sizes: Mutex::default(),
            paused: Mutex::default(),
            claims: Mutex::default(),
            watched: OnceLock::new(),
            binding: Mutex::default(),
            doors: std::array::from_fn(|_| tokio::sync::Mutex::default()),
            known: watch::Sender::new(false),
            ready: watch::Sender::new(false),
            look: Notify::new(),
            nodes_changed: Notify::new(),
            pods_changed: Notify::new(),
            demand_changed: Notify::new(),
        }
    }

    pub(crate) fn places(&self) -> MutexGuard<'_, Capacity> {
        locked(&self.places)
    }

    pub(crate) fn book(&self) -> MutexGuard<'_, PodCache> {
        locked(&self.book)
    }

    /// Pods of a namespace.
    pub(crate) fn pods_in(&self, namespace: &str) -> Api<Pod> {
        Api::namespaced(self.client.clone(), namespace)
    }

    /// A pod of the book.
    pub(crate) fn pod(&self, uid: &str) -> Option<Arc<Pod>> {
        self.book().pods().get(uid).cloned()
    }

    /// The role that is charged for a namespace.
    pub(crate) fn role_of(&self, namespace: &str) -> &str {
        let roles = self.config.session.roles.first();
        let own = self.config.namespaces.get(namespace).or(roles);
        own.map_or("", String::as_str)
    }

    /// Waits for the door of a pod: it is bound, moved and ended by one at a time.
    pub(crate) async fn door(&self, uid: &str) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        let place = usize::try_from(demand::hash(uid)).unwrap_or(0);
        match self.doors.get(place % DOORS) {
            Some(door) => Some(door.lock().await),
            None => None,
        }
    }

    /// Notes what is free now.
    pub(crate) fn seen(&self, view: &FreeView) {
        if self.places().seen(view.agents()) {
            self.demand_changed.notify_one();
        }
        *locked(&self.seen) = Some(Instant::now());
        self.nodes_changed.notify_one();
    }

    /// Says whether the picture of what is free is of this moment.
    pub(crate) fn is_fresh(&self) -> bool {
        locked(&self.seen).is_some_and(|seen| seen.elapsed() < FRESH)
    }

    /// Takes over the runs that the broker knows.
    pub(crate) fn know(&self, snapshot: &Snapshot) {
        let mut attempts = locked(&self.attempts);
        for info in &snapshot.runs {
            let newest = attempts.entry(info.run.task.to_string()).or_default();
            *newest = (*newest).max(info.run.attempt);
        }
        drop(attempts);
        self.known.send_replace(true);
    }

    /// The newest run of a pod on a node of ours, also when it is over.
    pub(crate) fn newest_run(&self, uid: &str) -> Option<RunId> {
        let known = locked(&self.attempts).get(uid).copied();
        let attempt = known.filter(|attempt| *attempt > 0).or_else(|| {
            let pod = self.pod(uid)?;
            node_of(&pod).filter(|node| self.is_ours(node))?;
            let notes = pod.metadata.annotations.as_ref();
            let noted = notes.and_then(|notes| notes.get(ATTEMPT)?.parse().ok());
            Some(noted.unwrap_or(1))
        });
        Some(RunId::new(TaskId::new(uid).ok()?, attempt?))
    }

    /// A pod's newest run, until its end is acknowledged.
    fn unacknowledged_run(&self, uid: &str) -> Option<RunInfo> {
        self.session.unacknowledged_run(&self.newest_run(uid)?)
    }

    /// Says whether a pod's run is over and that has not been acknowledged yet.
    pub(crate) fn is_ending(&self, uid: &str) -> bool {
        let info = self.unacknowledged_run(uid);
        info.is_some_and(|info| info.phase.is_terminal())
    }

    /// The node that a pod is bound to, if it is ours. The pod's run proves that even while the
    /// Node object is missing.
    pub(crate) fn own_node_of<'a>(&self, pod: &'a Pod) -> Option<&'a str> {
        let of_run = || Self::node_of(&self.unacknowledged_run(pod.metadata.uid.as_deref()?)?);
        node_of(pod).filter(|node| self.is_ours(node) || of_run().as_deref() == Some(node))
    }

    /// Notes that a run is to end within these seconds; `false` = it was told so before.
    pub(crate) fn ends_sooner(&self, run: &RunId, grace: i64) -> bool {
        let mut ends = locked(&self.ends);
        let before = ends.get(run).copied();
        if before.is_some_and(|before| before <= grace) {
            return false;
        }
        ends.insert(run.clone(), grace);
        true
    }

    /// A run is no pod's any more.
    pub(crate) fn left(&self, run: &RunId) {
        locked(&self.left).insert(run.clone());
    }

    /// Says whether a run is no pod's any more.
    pub(crate) fn is_left(&self, run: &RunId) -> bool {
        locked(&self.left).contains(run)
    }

    /// For how long a pod has been refused on the node that it was put on.
    pub(crate) fn refused_for(&self, uid: &str) -> Duration {
        let mut refused = locked(&self.refused);
        let since = refused.entry(uid.to_owned()).or_insert_with(Instant::now);
        since.elapsed()
    }

    /// It is refused no more.
    pub(crate) fn not_refused(&self, uid: &str) {
        locked(&self.refused).remove(uid);
    }

    /// Says whether what has changed of a pod may wait for more; the pod is looked at again when it
    /// has waited for so long. Among many that begin at once each takes longer, and waits longer:
    /// up to five times.
    pub(crate) fn is_early(self: &Arc<Self>, uid: &str, longest: Duration) -> bool {
        let mut early = locked(&self.early);
        if let Some(until) = early.get(uid) {
            return Instant::now() < *until;
        }
        let longest = longest * u32::try_from(1 + early.len() / 8).map_or(5, |it| it.min(5));
        early.insert(uid.to_owned(), Instant::now() + longest);
        let (shared, uid) = (Arc::clone(self), uid.to_owned());
        tokio::spawn(async move {
            tokio::time::sleep(longest).await;
            shared.book().again(uid);
            shared.pods_changed.notify_one();
        });
        true
    }

    /// Has a pod looked at again after a pause, unless one is running for it already.
    pub(crate) fn again_in(self: &Arc<Self>, uid: &str, pause: Duration) {
        if !locked(&self.paused).insert(uid.to_owned()) {
            return;
        }
        let (shared, uid) = (Arc::clone(self), uid.to_owned());
        tokio::spawn(async move {
            tokio::time::sleep(pause).await;
            locked(&shared.paused).remove(&uid);
            shared.book().again(uid);
            shared.pods_changed.notify_one();
        });
    }

    /// All that is known of a pod is written.
    pub(crate) fn not_early(&self, uid: &str) {
        locked(&self.early).remove(uid);
    }

    /// Nodes whose leases are to be renewed.
    pub(crate) fn leases(&self) -> MutexGuard<'_, BTreeMap<String, Lease>> {
        locked(&self.leases)
    }

    /// Nobody was told that it is to end.
    pub(crate) fn ends_not(&self, run: &RunId) {
        locked(&self.ends).remove(run);
    }

    /// An agent says how a group of containers is.
    pub(crate) fn heard(&self, state: GroupState) {
        let run = state.run.as_ref().and_then(|run| run.run.as_ref());
        let run = run.and_then(|run| Some(RunId::new(TaskId::new(&run.task).ok()?, run.attempt)));
        let Some(run) = run else { return };
        let uid = run.task.to_string();
        locked(&self.groups).insert(run, state);
        self.book().again(uid);
        self.pods_changed.notify_one();
    }

    /// How the containers of a run are, as far as its agent has said.
    pub(crate) fn group(&self, run: &RunId) -> Option<GroupState> {
        locked(&self.groups).get(run).cloned()
    }

    /// What is known of a node.
    pub(crate) fn facts(&self, node: &str) -> Option<NodeFacts> {
        locked(&self.facts).get(node).cloned()
    }

    /// Takes note of a node.
    pub(crate) fn know_node(&self, facts: NodeFacts) {
        locked(&self.facts).insert(facts.name.clone(), facts);
    }

    /// Tells people of a pod, as an event; who repeats it has it counted up.
    pub(crate) fn publish_event(&self, pod: &Pod, (reason, text): (&str, &str), is_warning: bool) {
        let event = Event {
            type_: match is_warning {
                true => EventType::Warning,
                false => EventType::Normal,
            },
            reason: reason.to_owned(),
            note: text
                .get(..text.floor_char_boundary(MAX_NOTE_LEN))
                .map(str::to_owned),
            action: reason.to_owned(),
            secondary: None,
        };
        let (recorder, pod) = (self.recorder.clone(), pod.object_ref(&()));
        tokio::spawn(async move {
            if let Err(error) = recorder.publish(&event, &pod).await {
                tracing::debug!(%error, reason = event.reason, "cannot publish an event");
            }
        });
    }

    /// The run that a pod has now, if it has one, or else the one that it would have.
    pub(crate) fn run_of(&self, uid: &str) -> Result<(RunId, Option<RunInfo>), mete_sdk::Error> {
        let task = TaskId::new(uid)?;
        let attempt = locked(&self.attempts).get(uid).copied().unwrap_or(0);
        if attempt > 0 {
            let run = RunId::new(task.clone(), attempt);
            let info = self.session.run(&run);
            if let Some(info) = info.filter(|info| !info.phase.is_terminal()) {
                return Ok((run, Some(info)));
            }
        }
        Ok((RunId::new(task, attempt.saturating_add(1)), None))
    }

    /// A run is about to be launched, or was found to exist.
    pub(crate) fn attempted(&self, run: &RunId) {
        locked(&self.attempts).insert(run.task.to_string(), run.attempt);
    }

    /// A launch was refused: its attempt is there for the next one.
    pub(crate) fn not_attempted(&self, run: &RunId) {
        let before = run.attempt.saturating_sub(1);
        locked(&self.attempts).insert(run.task.to_string(), before);
    }

    /// The pod is gone, and so is all that ran for it.
    pub(crate) fn forget(&self, uid: &str) {
        locked(&self.attempts).remove(uid);
        locked(&self.certificates).retain(|(pod, _), _| pod != uid);
        locked(&self.sent).remove(uid);
        locked(&self.lacking).remove(uid);
        self.not_refused(uid);
        self.not_early(uid);
        locked(&self.sizes).retain(|run, _| run.task.as_str() != uid);
        locked(&self.left).retain(|run| run.task.as_str() != uid);
        locked(&self.groups).retain(|run, _| run.task.as_str() != uid);
        locked(&self.ends).retain(|run, _| run.task.as_str() != uid);
    }

    /// The name of the node on which a run is.
    pub(crate) fn node_of(info: &RunInfo) -> Option<String> {
        let agent = info.agent?;
        Some(node_name(&info.node, agent))
    }

    /// Where the agent of a run answers now: one that was started again may have another address
    /// than when it began the run.
    pub(crate) fn agent_of(&self, info: &RunInfo) -> String {
        let node = Self::node_of(info).unwrap_or_default();
        let places = self.places();
        let known = places.nodes().get(&node);
        let known = known.map(|place| place.agent.node_address.clone());
        known.unwrap_or_else(|| info.node_address.clone())
    }

    /// A status came in: Kubernetes has to know it before it is acknowledged.
    pub(crate) fn report(&self, update: TaskUpdate) {
        let uid = update.task.to_string();
        let attempt = locked(&self.attempts).get(&uid).copied().unwrap_or(0);
        if update.run().attempt < attempt || self.is_left(&update.run()) {
            // How an earlier attempt ends says nothing of the pod.
            self.session.acknowledge(&update.run(), update.sequence);
            self.book().again(uid);
            self.pods_changed.notify_one();
            return;
        }
        let newest = locked(&self.reports).insert(uid.clone(), (update.clone(), Instant::now()));
        if let Some((before, _)) = newest
            && before.run() != update.run()
        {
            // Of an earlier attempt nobody wants to know any more.
            self.session.acknowledge(&before.run(), before.sequence);
        }
        self.book().again(uid);
        self.pods_changed.notify_one();
    }

    /// What Kubernetes has to be told of a pod.
    pub(crate) fn reported(&self, uid: &str) -> Option<TaskUpdate> {
        locked(&self.reports).get(uid).map(|it| it.0.clone())
    }

    /// How long that has been waiting.
    pub(crate) fn reported_for(&self, uid: &str) -> Duration {
        let since = locked(&self.reports).get(uid).map(|it| it.1);
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// It was told, or need not be. A newer status stays.
    pub(crate) fn told(&self, update: &TaskUpdate) {
        let uid = update.task.as_str();
        let mut reports = locked(&self.reports);
        let is_newest = reports.get(uid).is_some_and(|(newest, _)| {
            newest.run() == update.run() && newest.sequence == update.sequence
        });
        if is_newest {
            reports.remove(uid);
        }
        drop(reports);
        self.session.acknowledge(&update.run(), update.sequence);
    }

    /// Says whether a node stands for one of our agents.
    pub(crate) fn is_ours(&self, node: &str) -> bool {
        locked(&self.ours).contains(node)
    }

    /// The nodes that stand for our agents.
    pub(crate) fn own_nodes(&self) -> BTreeSet<String> {
        locked(&self.ours).clone()
    }

    /// A node is ours from now on, or is no more.
    pub(crate) fn own(&self, node: &str, is_ours: bool) {
        let mut ours = locked(&self.ours);
        if is_ours {
            ours.insert(node.to_owned());
        } else {
            ours.remove(node);
        }
    }

    /// Begins to answer the scheduler, if pods, runs and nodes are all known.
    pub(crate) fn begin(&self) {
        if *self.known.borrow() && self.book().is_complete() {
            self.ready.send_replace(true);
        }
    }

    /// Says whether the scheduler can be answered: before that a node of ours may seem to be
    /// somebody else's.
    pub(crate) fn has_begun(&self) -> bool {
        *self.ready.borrow()
    }

    pub(crate) async fn until_begun(&self) {
        until(&self.ready).await;
    }
}

/// Rests after a walk over all pods or nodes that took so long: at least `least`, and in a large
/// cluster so long that such walks take a fiftieth of a core.
pub(crate) async fn rest(took: Duration, least: Duration) {
    const MOST: Duration = Duration::from_secs(2);
    tokio::time::sleep(took.saturating_mul(50).min(MOST).max(least)).await;
}

async fn until(holds: &watch::Sender<bool>) {
    // The sender is there for as long as anybody can ask.
    let _never = holds.subscribe().wait_for(|holds| *holds).await.is_err();
}
