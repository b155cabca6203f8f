//! Maps pods to their runs, and holds each run's latest status until Kubernetes has it.
//!
//! A run's task name is its pod's UID. Only a pod's newest attempt counts; statuses of earlier or
//! released runs are acknowledged at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mete_sdk::{RunId, RunInfo, Session, Snapshot, TaskId, TaskUpdate};
use parking_lot::Mutex;

pub(crate) struct Runs {
    session: Session,
    /// The broker has sent its list of runs.
    is_loaded: AtomicBool,
    /// The newest attempt, by pod UID.
    attempts: Mutex<BTreeMap<String, u32>>,
    /// The newest unacknowledged status and when it arrived, by pod UID.
    reports: Mutex<BTreeMap<String, (TaskUpdate, Instant)>>,
    /// Runs that belong to no pod and are being killed.
    released: Mutex<BTreeSet<RunId>>,
    /// Why the framework ends a pod that no ticket names, by pod UID.
    causes: Mutex<BTreeMap<String, String>>,
}

impl Runs {
    pub(super) fn new(session: Session) -> Self {
        Self {
            session,
            is_loaded: AtomicBool::new(false),
            attempts: Mutex::default(),
            reports: Mutex::default(),
            released: Mutex::default(),
            causes: Mutex::default(),
        }
    }

    pub(super) fn is_loaded(&self) -> bool {
        self.is_loaded.load(Ordering::Acquire)
    }

    /// A pod's newest attempt; 0 if it has none.
    pub(super) fn attempt(&self, uid: &str) -> u32 {
        self.attempts.lock().get(uid).copied().unwrap_or(0)
    }

    /// The UIDs of the pods that have or had a run.
    pub(crate) fn uids(&self) -> Vec<String> {
        self.attempts.lock().keys().cloned().collect()
    }

    /// Adopts the runs that the broker knows.
    pub(crate) fn load(&self, snapshot: &Snapshot) {
        let mut attempts = self.attempts.lock();
        for info in &snapshot.runs {
            let newest = attempts.entry(info.run.task.to_string()).or_default();
            *newest = (*newest).max(info.run.attempt);
        }
        drop(attempts);
        self.is_loaded.store(true, Ordering::Release);
    }

    /// A pod's live run with its details, or else the id of its next run.
    pub(crate) fn run_of(&self, uid: &str) -> Result<(RunId, Option<RunInfo>), mete_sdk::Error> {
        let task = TaskId::new(uid)?;
        let attempt = self.attempt(uid);
        if attempt > 0 {
            let run = RunId::new(task.clone(), attempt);
            let info = self.session.run(&run);
            if let Some(info) = info.filter(|info| !info.phase.is_terminal()) {
                return Ok((run, Some(info)));
            }
        }
        Ok((RunId::new(task, attempt.saturating_add(1)), None))
    }

    /// Records an attempt that is about to be launched or was found to exist.
    pub(crate) fn attempted(&self, run: &RunId) {
        self.attempts
            .lock()
            .insert(run.task.to_string(), run.attempt);
    }

    /// Frees the attempt number of a refused launch.
    pub(crate) fn not_attempted(&self, run: &RunId) {
        let before = run.attempt.saturating_sub(1);
        self.attempts.lock().insert(run.task.to_string(), before);
    }

    pub(crate) fn set_cause(&self, uid: &str, text: Option<&str>) {
        let mut causes = self.causes.lock();
        match text {
            Some(text) => causes.insert(uid.to_owned(), text.to_owned()),
            None => causes.remove(uid),
        };
    }

    pub(crate) fn cause(&self, run: &RunId) -> Option<String> {
        self.causes.lock().get(run.task.as_str()).cloned()
    }

    pub(crate) fn mark_released(&self, run: &RunId) {
        self.released.lock().insert(run.clone());
    }

    pub(crate) fn is_released(&self, run: &RunId) -> bool {
        self.released.lock().contains(run)
    }

    /// Holds a status until [`Runs::acknowledge`] is called for it.
    pub(crate) fn report(&self, update: TaskUpdate) {
        let uid = update.task.to_string();
        let attempt = self.attempt(&uid);
        if update.run().attempt < attempt || self.is_released(&update.run()) {
            // An earlier attempt's status does not affect the pod.
            self.session.acknowledge(&update.run(), update.sequence);
            return;
        }
        let newest = self
            .reports
            .lock()
            .insert(uid, (update.clone(), Instant::now()));
        if let Some((before, _)) = newest
            && before.run() != update.run()
        {
            // The replaced status belongs to an earlier attempt.
            self.session.acknowledge(&before.run(), before.sequence);
        }
    }

    /// A pod's status that is not yet written to Kubernetes.
    pub(crate) fn reported(&self, uid: &str) -> Option<TaskUpdate> {
        self.reports.lock().get(uid).map(|it| it.0.clone())
    }

    /// How long that status has been waiting.
    pub(crate) fn reported_for(&self, uid: &str) -> Duration {
        let since = self.reports.lock().get(uid).map(|it| it.1);
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Acknowledges a status that was written or is not needed. A newer status is kept.
    pub(crate) fn acknowledge(&self, update: &TaskUpdate) {
        let uid = update.task.as_str();
        let mut reports = self.reports.lock();
        let is_newest = reports.get(uid).is_some_and(|(newest, _)| {
            newest.run() == update.run() && newest.sequence == update.sequence
        });
        if is_newest {
            reports.remove(uid);
        }
        drop(reports);
        self.session.acknowledge(&update.run(), update.sequence);
    }

    /// Drops the state of a deleted pod.
    pub(crate) fn forget(&self, uid: &str) {
        self.attempts.lock().remove(uid);
        self.causes.lock().remove(uid);
        self.released.lock().retain(|run| run.task.as_str() != uid);
    }
}
