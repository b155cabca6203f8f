//! Recovery after a restart: reconciles the checkpoint with the runs found on the machine.
//!
//! Nothing is killed on a guess. A live run that is missing from the checkpoint is kept and
//! reported to the leader, and ends only if the leader discards it.

use std::collections::BTreeMap;

use mete_model::{Status, TaskPhase, Timestamp};

use super::action::{Action, Record};
use super::ending::{Ending, RunEnd};
use super::event::StartTask;
use super::task::{Kill, Task};
use super::updates::Updates;
use super::{AgentCore, RunKey};

/// A run's state after the checkpoint is replayed.
#[derive(Clone, Debug)]
pub struct RecordedRun {
    /// The run's description.
    pub start: StartTask,
    /// The phase of the last status, or of the run record.
    pub phase: TaskPhase,
    /// The number its next status gets.
    pub next_sequence: u64,
    /// The statuses that the masters have not acknowledged, in order.
    pub unconfirmed: Vec<Status>,
    /// The record of a pending kill.
    pub kill: Option<Record>,
}

/// A run whose runtime records exist on this machine.
#[derive(Clone, Debug)]
pub struct Found {
    /// The run. Runs that cannot be identified are not listed.
    pub key: RunKey,
    /// The description from the runtime's records, used if the checkpoint has lost the run.
    pub start: Option<StartTask>,
    /// Its state.
    pub state: FoundState,
}

/// The state of a found run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FoundState {
    /// It is alive, or adoption will report how it ended.
    Adoptable,
    /// Nothing of it ever ran and nothing will; it may be prepared again.
    NeverStarted,
}

impl AgentCore {
    /// Reconciles the recorded runs with the found ones. Call it once, before any event.
    ///
    /// `rebooted` means that no process of an earlier run can be alive.
    pub fn restore(
        &mut self,
        recorded: Vec<RecordedRun>,
        found: Vec<Found>,
        rebooted: bool,
        now: Timestamp,
    ) -> Vec<Action> {
        self.restore_with(recorded, found, rebooted, |_| None, now)
    }

    /// Like [`Self::restore`]. `saved` looks up the end of a run that cannot be adopted.
    pub fn restore_with(
        &mut self,
        recorded: Vec<RecordedRun>,
        found: Vec<Found>,
        rebooted: bool,
        saved: impl Fn(&RunKey) -> Option<RunEnd>,
        now: Timestamp,
    ) -> Vec<Action> {
        let mut actions = Vec::new();
        let mut found: BTreeMap<RunKey, Found> = found
            .into_iter()
            .map(|found| (found.key.clone(), found))
            .collect();
        for run in recorded {
            let found_run = found.remove(&run.start.key);
            let is_gone = !run.phase.is_terminal() && (rebooted || found_run.is_none());
            let end = is_gone.then(|| saved(&run.start.key)).flatten();
            let end = end.or_else(|| rebooted.then(|| RunEnd::bare(Ending::Rebooted)));
            self.restore_run(run, found_run.as_ref(), end, now, &mut actions);
        }
        for (key, orphan) in found {
            self.keep_orphan(key, orphan, now, &mut actions);
        }
        // All holders are known at this point, so a start that waited for cores or devices still
        // waits.
        self.retry_waiting(now, &mut actions);
        self.check_cores(now, &mut actions);
        actions
    }

    fn restore_run(
        &mut self,
        run: RecordedRun,
        found: Option<&Found>,
        end: Option<RunEnd>,
        now: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        let key = run.start.key.clone();
        let mut task = Task::new(run.start, now);
        task.phase = run.phase;
        task.updates = Updates::restored(run.next_sequence, run.unconfirmed);
        if let Some(Record::Kill {
            grace,
            reason,
            discard,
            ..
        }) = run.kill
        {
            task.kill = Some(Kill { grace, reason });
            task.discarded = discard;
        }
        let over = task.phase.is_terminal();
        let pending_kill = task.kill;
        let start = task.start.clone();
        task.released = over && found.is_none();
        self.tasks.insert(key.clone(), task);
        if over {
            if found.is_some() {
                actions.push(Action::Release(key));
            }
            return;
        }
        if let Some(end) = end {
            self.ended(&key, &end, now, actions);
            return;
        }
        match (found.map(|found| found.state), pending_kill) {
            (Some(FoundState::Adoptable), _) => {
                actions.push(Action::Adopt(key.clone()));
                self.adopt_pause(&key, now, actions);
                if let Some(kill) = pending_kill {
                    actions.push(Action::Stop {
                        key,
                        grace: kill.grace,
                    });
                }
            }
            // The record was durable before anything was done, and nothing was done.
            (Some(FoundState::NeverStarted) | None, Some(_)) => {
                self.ended(&key, &RunEnd::bare(Ending::NeverStarted), now, actions);
            }
            (Some(FoundState::NeverStarted), None) => self.prepare_again(&key, actions),
            (None, None) if self.was_started(&start) => {
                self.ended(&key, &RunEnd::bare(Ending::Unknown), now, actions);
            }
            (None, None) => self.prepare_later(&key),
        }
    }

    /// Whether an adopted run has turned out to be one that never started, and is still wanted.
    pub(super) fn may_prepare_again(&self, key: &RunKey, end: &RunEnd) -> bool {
        let is_wanted = |task: &Task| {
            let is_known = task.quarantined.is_none();
            is_known && task.phase < TaskPhase::Running && task.kill.is_none() && !task.discarded
        };
        end.ending == Ending::Abandoned && self.tasks.get(key).is_some_and(is_wanted)
    }

    /// Releases the run's directory and cgroup, then prepares it from scratch.
    pub(super) fn prepare_again(&mut self, key: &RunKey, actions: &mut Vec<Action>) {
        actions.push(Action::Release(key.clone()));
        self.prepare_later(key);
    }

    /// Defers the preparation until all recorded and found runs are in the ledger.
    fn prepare_later(&mut self, key: &RunKey) {
        if let Some(task) = self.tasks.get_mut(key) {
            task.waiting = true;
        }
    }

    /// A run that was reported as running may have executed its command, so it must not run again.
    fn was_started(&self, start: &StartTask) -> bool {
        self.tasks
            .get(&start.key)
            .is_some_and(|task| task.phase >= TaskPhase::Running)
    }

    fn keep_orphan(
        &mut self,
        key: RunKey,
        orphan: Found,
        now: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        let Some(start) = orphan.start else { return };
        if orphan.state == FoundState::NeverStarted {
            actions.push(Action::Release(key));
            return;
        }
        let mut task = Task::new(start, now);
        task.quarantined = Some("the run is missing from the agent's checkpoint".to_owned());
        // Its sequence number is lost too. The masters ignore numbers that they have seen, so
        // continue from one that is certainly higher.
        let next_sequence = now.0.max(1);
        task.updates = Updates::restored(next_sequence, Vec::new());
        actions.push(Action::Record(Record::Run {
            start: Box::new(task.start.clone()),
            phase: task.phase,
            next_sequence,
        }));
        actions.push(Action::Adopt(key.clone()));
        self.tasks.insert(key, task);
    }
}
