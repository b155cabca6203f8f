//! Layer 3: keeps N tasks of each kind running, without exposing offers.
//!
//! A [`TaskPool`] is a [`Framework`]. Pass it to a [`crate::Runner`] with a tick of about a second,
//! and change it at any time through its [`PoolHandle`]. A task that ends is restarted after a
//! backoff that grows while it fails quickly. A restarted pool, even on another machine, adopts its
//! tasks by their labels and starts none twice. It keeps nothing on disk: set the desired state
//! again after a restart, for example from the [`crate::store`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mete_model::quota::{Band, Cause, TicketId};
use mete_model::{RunId, TaskPhase};
use tokio::time::Instant;

use crate::accept::LaunchVerdict;
use crate::claims::Claim;
use crate::error::{Error, FieldError, Result};
use crate::event::{AgentChanged, Connected, Reclaim, Replaceable, Waiting};
use crate::framework::{Framework, warn_of_refusal, warn_of_waiting};
use crate::offers::Offers;
use crate::session::Session;
use crate::task::{Launch, RunInfo, TaskSpec, TaskUpdate};

mod failed_nodes;
mod group;

use group::{Adoption, Displaced, Group};

/// How long unused offers are refused while a launch may still be refused.
const REFUSE_INTERVAL: Duration = Duration::from_secs(1);

/// The label that holds a pool task's kind.
pub(crate) const KIND: &str = "pool";

/// The label that holds a task's index within its kind, from 0. `METE_INDEX` has the same value.
pub(crate) const INDEX: &str = "pool-index";

/// The desired state of one kind of task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// The number of tasks to keep running.
    pub count: u32,
    /// The resources of each task. The claim's own count is ignored.
    pub claim: Claim,
    /// The spec of each task. A change applies only to tasks started later.
    pub task: TaskSpec,
    /// The initial and the maximum restart backoff.
    pub pause: (Duration, Duration),
}

impl Wanted {
    /// Creates a desired state of `count` tasks, with a restart backoff from 1 s to 1 min.
    #[must_use]
    pub fn new(count: u32, claim: Claim, task: TaskSpec) -> Self {
        Self {
            count,
            claim,
            task,
            pause: (Duration::from_secs(1), Duration::from_secs(60)),
        }
    }

    /// The claim, with the image of the task's first container.
    fn claim_with_image(&self) -> Claim {
        let group = self.task.run.containers.as_ref();
        match group.and_then(|it| it.containers.first()) {
            Some(main) => self.claim.clone().image(&main.image),
            None => self.claim.clone(),
        }
    }
}

/// The current state of one kind of task.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupStatus {
    /// The name of the kind.
    pub name: String,
    /// The desired number of tasks.
    pub wanted: u32,
    /// The number of running tasks.
    pub running: u32,
    /// The number of tasks that are starting, stopping or waiting to be replaced.
    pub moving: u32,
    /// The number of tasks waiting for an offer.
    pub waiting: u32,
    /// The number of tasks in restart backoff.
    pub pausing: u32,
    /// The number of tasks that have ended since this process started, whether or not restarted.
    pub restarts: u64,
    /// A description of the most recent terminal update.
    pub last_end: String,
}

#[derive(Debug, Default)]
struct Shared {
    wanted: BTreeMap<String, Wanted>,
    status: BTreeMap<String, GroupStatus>,
    waiting: BTreeMap<String, Waiting>,
    session: Option<Session>,
}

/// A handle for changing and inspecting a pool from any async task.
#[derive(Clone, Debug, Default)]
pub struct PoolHandle {
    /// The standard mutex keeps this public type `UnwindSafe`, which parking_lot's is not.
    shared: Arc<Mutex<Shared>>,
}

impl PoolHandle {
    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds or updates a kind. Lowering the count stops the tasks with the highest indices.
    ///
    /// # Errors
    /// [`crate::Error::Invalid`] if the name is not a valid claim or task name, or if the claim or
    /// the task's spec is invalid.
    pub fn set(&self, name: &str, wanted: Wanted) -> Result<()> {
        mete_model::TaskId::new(name)?;
        let faults = wanted.task.run.partition.faults().into_iter();
        let fields: Vec<FieldError> = faults
            .map(|bad| FieldError {
                field: bad.part.to_owned(),
                fault: bad.fault,
            })
            .collect();
        if !fields.is_empty() {
            return Err(Error::fields(fields));
        }
        crate::config::check_spec(&wanted.task.run)?;
        wanted.claim.shape()?;
        self.shared().wanted.insert(name.to_owned(), wanted);
        self.wake();
        Ok(())
    }

    /// Removes a kind and stops its tasks. Returns `false` if it does not exist.
    pub fn remove(&self, name: &str) -> bool {
        let known = self.shared().wanted.remove(name).is_some();
        self.wake();
        known
    }

    /// Returns the state of each kind.
    #[must_use]
    pub fn status(&self) -> Vec<GroupStatus> {
        self.shared().status.values().cloned().collect()
    }

    /// Returns why tasks of this kind wait for resources, if any do.
    #[must_use]
    pub fn waiting(&self, name: &str) -> Option<Waiting> {
        self.shared().waiting.get(name).cloned()
    }

    /// Returns whether the pool is connected to a master.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        let connection = self.shared().session.as_ref().map(Session::connection);
        connection.is_some_and(|it| matches!(*it.borrow(), crate::Connection::Connected { .. }))
    }

    fn wake(&self) {
        if let Some(session) = &self.shared().session {
            session.wake();
        }
    }
}

/// A framework that keeps a set number of tasks of each kind running.
#[derive(Debug, Default)]
pub struct TaskPool {
    handle: PoolHandle,
    groups: BTreeMap<String, Group>,
    start_first: bool,
    /// The runs that each drain waits for.
    drains: BTreeMap<TicketId, Vec<RunId>>,
}

impl TaskPool {
    /// Creates an empty pool.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets whether a task on a draining node keeps running until its replacement has run for two
    /// seconds. Both then have the same index. By default, and always for a task with
    /// `stop_if_silent`, the task is stopped first.
    #[must_use]
    pub fn start_first(mut self, start_first: bool) -> Self {
        self.start_first = start_first;
        self
    }

    /// Whether this run and another of its index may run at the same time.
    fn may_overlap(&self, run: &RunInfo) -> bool {
        let shared = self.handle.shared();
        let wanted = run.labels.get(KIND).and_then(|it| shared.wanted.get(it));
        self.start_first && wanted.is_some_and(|it| it.task.run.partition.stop_if_silent.is_none())
    }

    /// Returns a handle to the pool.
    #[must_use]
    pub fn handle(&self) -> PoolHandle {
        self.handle.clone()
    }

    /// Moves each kind towards its desired state: stops surplus tasks and claims resources for
    /// those that are due.
    async fn reconcile(&mut self, session: &Session) -> Result<()> {
        let wanted = self.handle.shared().wanted.clone();
        for name in wanted.keys() {
            self.groups.entry(name.clone()).or_default();
        }
        for group in self.groups.values_mut() {
            group.reconcile_displaced(|run| match session.run(run) {
                None => Displaced::Ended,
                Some(info) if info.replaceable.is_some() => Displaced::Replaceable,
                Some(_) => Displaced::Returned,
            });
        }
        let now = Instant::now();
        let mut kill = Vec::new();
        let mut withdraw = Vec::new();
        let mut replaced = Vec::new();
        let draining: BTreeSet<&RunId> = self.drains.values().flatten().collect();
        for (name, group) in &mut self.groups {
            let wanted = wanted.get(name);
            group.resize(wanted.map_or(0, |wanted| wanted.count));
            replaced.extend(group.hand_over(&draining, |run| session.run(run), now));
            kill.extend(group.surplus());
            match wanted {
                Some(wanted) => {
                    let due = group.due(now);
                    let claim = wanted.claim_with_image();
                    let claim = group.failed_nodes.restrict(claim, due, session).await;
                    if due > 0 || session.claim(name).is_some() {
                        let mut result = session.want_remaining(name, claim.clone(), due).await;
                        // The role's max_band may have been lowered since the pool started.
                        for band in [Band::Production, Band::Batch] {
                            if result.as_ref().is_err_and(Error::is_band_refused) {
                                let lower = claim.clone().band(band);
                                result = session.want_remaining(name, lower, due).await;
                            }
                        }
                        result?;
                    }
                }
                None => withdraw.push(name.clone()),
            }
        }
        session
            .withdraw(withdraw.iter().map(String::as_str))
            .await?;
        if !kill.is_empty() {
            // Ignore the verdicts: a run that survives is killed again on the next pass.
            session.kill(&kill, None, "task pool scaled down").await?;
        }
        if !replaced.is_empty() {
            session
                .kill(&replaced, None, "replaced by another task")
                .await?;
        }
        self.groups
            .retain(|name, group| wanted.contains_key(name) || !group.is_empty());
        self.publish(&wanted, now);
        Ok(())
    }

    /// Vacates the indices of replaceable runs.
    async fn vacate(&mut self, runs: &[RunId], session: &Session) -> Result<()> {
        for run in runs {
            for group in self.groups.values_mut() {
                if group.displace(run) {
                    break;
                }
            }
        }
        self.reconcile(session).await
    }

    fn publish(&self, wanted: &BTreeMap<String, Wanted>, now: Instant) {
        let status = self.groups.iter().map(|(name, group)| {
            let count = wanted.get(name).map_or(0, |wanted| wanted.count);
            (name.clone(), group.status(name, count, now))
        });
        self.handle.shared().status = status.collect();
    }
}

impl Framework for TaskPool {
    async fn connected(&mut self, session: &Session, connected: Connected) -> Result<()> {
        self.handle.shared().session = Some(session.clone());
        self.handle.shared().waiting.clear();
        // The master repeats the notices of drains that are still in effect.
        self.drains.clear();
        // Use the session's current view, because the snapshot may predate the last launches.
        for group in self.groups.values_mut() {
            group.forget_unsent(|run| session.run(run).is_some());
        }
        let mut duplicates = Vec::new();
        let live = connected.snapshot.runs.iter();
        let live = live.filter(|run| !run.phase.is_terminal());
        let replaced: BTreeSet<RunId> = live.filter_map(|run| run.replaces.clone()).collect();
        let mut replaceable = Vec::new();
        for run in connected.snapshot.runs {
            let (Some(kind), Some(index)) = (run.labels.get(KIND), run.labels.get(INDEX)) else {
                continue;
            };
            let Ok(index) = index.parse() else { continue };
            let may_overlap = self.may_overlap(&run);
            let group = self.groups.entry(kind.clone()).or_default();
            if replaced.contains(&run.run) {
                group.was_replaced(index, &run.run);
                continue;
            }
            if run.replaceable.is_some() {
                replaceable.push(run.run.clone());
            }
            if group.adopt(index, &run.run, run.phase) == Adoption::Duplicate {
                if may_overlap {
                    group.add_outgoing(index, run.run);
                } else {
                    duplicates.push(run.run);
                }
            }
        }
        if !duplicates.is_empty() {
            session.kill(&duplicates, None, "doubled").await?;
        }
        self.vacate(&replaceable, session).await
    }

    async fn offers(&mut self, session: &Session, offers: &mut Offers) -> Result<()> {
        let wanted = self.handle.shared().wanted.clone();
        let now = Instant::now();
        // When a drain is cancelled, the node's offers can arrive before the notice does.
        let draining = self.drains.values().flatten();
        let draining: BTreeSet<_> = draining.filter_map(|run| session.run(run)?.agent).collect();
        let mut skipped = Vec::new();
        for (name, wanted) in &wanted {
            let group = self.groups.entry(name.clone()).or_default();
            let spec = Arc::new(wanted.task.run.clone());
            while let Some(index) = group.next_due(now) {
                let Some(slot) = offers.take(name) else { break };
                if draining.contains(&slot.agent) {
                    skipped.push(slot);
                    continue;
                }
                let run = session.new_run(name)?;
                let mut launch = Launch::new(run.clone(), Arc::clone(&spec));
                launch.replaces = group.replaces(index, |old| {
                    session
                        .run(old)
                        .is_some_and(|old| old.replaceable.is_some())
                });
                launch.labels.insert(KIND.to_owned(), name.clone());
                launch.labels.insert(INDEX.to_owned(), index.to_string());
                let variable = "METE_INDEX".to_owned();
                launch.environment.insert(variable, index.to_string());
                offers.launch_as(slot, launch);
                group.started(index, run);
            }
        }
        // A launch that is refused later does not change the demand, so a filter that lasts until
        // demand changes would never be lifted.
        let refuse = if !skipped.is_empty() || self.groups.values().any(Group::may_be_refused) {
            crate::Refuse::For(REFUSE_INTERVAL)
        } else {
            crate::Refuse::UntilDemandChanges
        };
        for slot in skipped {
            offers.put_back(slot);
        }
        offers.decline("the task pool has no task ready to launch", refuse);
        Ok(())
    }

    async fn update(&mut self, session: &Session, update: TaskUpdate) -> Result<()> {
        self.updates(session, vec![update]).await
    }

    async fn updates(&mut self, session: &Session, updates: Vec<TaskUpdate>) -> Result<()> {
        let now = Instant::now();
        let pauses: BTreeMap<String, (Duration, Duration)> = {
            let shared = self.handle.shared();
            let kinds = shared.wanted.iter();
            kinds
                .map(|(name, wanted)| (name.clone(), wanted.pause))
                .collect()
        };
        for update in &updates {
            let run = update.run();
            for (name, group) in &mut self.groups {
                let pause = pauses.get(name).copied().unwrap_or_default();
                if group.apply_update(&run, update, pause, now) {
                    if update.phase == TaskPhase::Failed {
                        session.core.warnings.warn(name, &end_text(&run, update));
                    }
                    break;
                }
            }
        }
        self.reconcile(session).await
    }

    async fn refused(&mut self, session: &Session, launches: Vec<LaunchVerdict>) -> Result<()> {
        for verdict in launches {
            warn_of_refusal(session, &verdict);
            for group in self.groups.values_mut() {
                group.not_granted(&verdict.run);
            }
        }
        self.reconcile(session).await
    }

    async fn waiting(&mut self, session: &Session, waiting: Waiting) -> Result<()> {
        warn_of_waiting(session, &waiting);
        let (name, mut shared) = (waiting.claim.to_string(), self.handle.shared());
        match waiting.reason {
            Some(_) => shared.waiting.insert(name, waiting),
            None => shared.waiting.remove(&name),
        };
        Ok(())
    }

    async fn agent_changed(&mut self, session: &Session, _change: AgentChanged) -> Result<()> {
        self.reconcile(session).await
    }

    async fn replaceable(&mut self, session: &Session, runs: Replaceable) -> Result<()> {
        self.vacate(&runs.runs, session).await
    }

    /// Kills the victims at once, because pool tasks never finish, unless they wait for their
    /// replacements. They restart where they fit.
    async fn reclaim(&mut self, session: &Session, notice: Reclaim) -> Result<()> {
        let (waiting, kill): (Vec<RunId>, Vec<RunId>) = notice.runs.into_iter().partition(|run| {
            notice.cause == Cause::Drain && session.run(run).is_some_and(|it| self.may_overlap(&it))
        });
        self.drains.insert(notice.ticket, waiting);
        self.drains
            .retain(|_, runs| runs.iter().any(|run| session.run(run).is_some()));
        if !kill.is_empty() {
            let reason = format!("makes room for {}", notice.because);
            session.kill(&kill, None, &reason).await?;
        }
        self.reconcile(session).await
    }

    async fn tick(&mut self, session: &Session) -> Result<()> {
        self.reconcile(session).await
    }
}

fn is_running(phase: TaskPhase) -> bool {
    phase == TaskPhase::Running
}

/// Describes a terminal update for display.
fn end_text(run: &RunId, update: &TaskUpdate) -> String {
    match update.reason {
        Some(reason) => format!("{run} {} ({reason}) {}", update.phase, update.message),
        None => format!("{run} {} {}", update.phase, update.message),
    }
}
