//! Tracks one kind of pool task: the run at each index and when a vacant index is due. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mete_model::{RunId, TaskPhase};
use tokio::time::Instant;

use super::failed_nodes::FailedNodes;
use super::{GroupStatus, end_text, is_running};
use crate::task::{AgentCondition, RunInfo, TaskUpdate};

/// A run that lasts this long resets the restart backoff.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(30);

/// How long a replacement must run before its predecessor is stopped, in case it fails at startup.
const MIN_UPTIME: Duration = Duration::from_secs(2);

#[derive(Debug)]
enum IndexState {
    Empty {
        /// `None` = immediately.
        due: Option<Instant>,
        failures: u32,
    },
    Taken {
        run: RunId,
        phase: TaskPhase,
        /// When it started running.
        since: Option<Instant>,
        failures: u32,
    },
}

/// The result of adopting a run from a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Adoption {
    /// The run holds its index.
    Adopted,
    /// Another run holds the index.
    Duplicate,
}

/// The state of a run that has lost its index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Displaced {
    /// It has ended.
    Ended,
    /// It may be replaced.
    Replaceable,
    /// It is live and no longer replaceable.
    Returned,
}

#[derive(Debug, Default)]
pub(super) struct Group {
    count: u32,
    indices: BTreeMap<u32, IndexState>,
    by_run: BTreeMap<RunId, u32>,
    /// Replaceable runs that lost their index, oldest first. They may still be live and return.
    displaced: BTreeMap<u32, Vec<RunId>>,
    /// Runs that continue until another run of their index is up.
    outgoing: BTreeMap<RunId, u32>,
    pub(super) failed_nodes: FailedNodes,
    restarts: u64,
    last_end: String,
}

impl Group {
    /// Sets the desired count. Surplus indices are removed once their runs end.
    pub(super) fn resize(&mut self, count: u32) {
        self.count = count;
        for index in 0..count {
            self.indices.entry(index).or_insert(IndexState::Empty {
                due: None,
                failures: 0,
            });
        }
        self.indices
            .retain(|index, state| *index < count || matches!(state, IndexState::Taken { .. }));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.indices.is_empty() && self.displaced.is_empty() && self.outgoing.is_empty()
    }

    /// Adds a second run of an index; [`Self::hand_over`] decides which one stays.
    pub(super) fn add_outgoing(&mut self, index: u32, run: RunId) {
        self.outgoing.insert(run, index);
        // Leave time for the drain notices that follow a snapshot.
        if let Some(IndexState::Taken { since, .. }) = self.indices.get_mut(&index) {
            *since = since.map(|_| Instant::now());
        }
    }

    /// Vacates the indices of draining runs, and returns the runs whose replacements are up. A run
    /// that is no longer draining gets its index back if that is still vacant.
    pub(super) fn hand_over(
        &mut self,
        draining: &BTreeSet<&RunId>,
        live: impl Fn(&RunId) -> Option<RunInfo>,
        now: Instant,
    ) -> Vec<RunId> {
        for run in draining {
            // A run that cannot be stopped is replaced only under its partition policy.
            let is_reachable =
                live(run).is_some_and(|it| it.agent_condition != AgentCondition::Unreachable);
            if let Some(index) = self.by_run.get(*run).copied().filter(|_| is_reachable) {
                self.not_granted(run);
                self.outgoing.insert((*run).clone(), index);
            }
        }
        let mut replaced = Vec::new();
        for (old, index) in std::mem::take(&mut self.outgoing) {
            let phase = live(&old).map(|it| it.phase);
            let Some(phase) = phase.filter(|it| !it.is_terminal() && *it != TaskPhase::Finishing)
            else {
                continue;
            };
            let is_replaced = match self.indices.get(&index).filter(|_| index < self.count) {
                None => true,
                // A snapshot has given the index back.
                Some(IndexState::Taken { run, .. }) if *run == old => continue,
                Some(IndexState::Taken { run, since, .. }) => {
                    since.is_some_and(|since| now.duration_since(since) >= MIN_UPTIME)
                        && live(run).is_some_and(|it| {
                            is_running(it.phase)
                                && it.agent_condition != AgentCondition::Unreachable
                        })
                }
                Some(IndexState::Empty { .. }) if draining.contains(&old) => false,
                Some(IndexState::Empty { .. }) => {
                    self.adopt(index, &old, phase);
                    continue;
                }
            };
            replaced.extend(is_replaced.then(|| old.clone()));
            self.outgoing.insert(old, index);
        }
        replaced
    }

    /// The runs beyond the count that still need a kill request.
    pub(super) fn surplus(&self) -> Vec<RunId> {
        let surplus = self.indices.range(self.count..);
        let displaced = self.displaced.range(self.count..);
        let displaced = displaced.flat_map(|(_, runs)| runs.iter().cloned());
        surplus
            .filter_map(|(_, state)| match state {
                IndexState::Taken { run, phase, .. } if *phase != TaskPhase::Finishing => {
                    Some(run.clone())
                }
                IndexState::Taken { .. } | IndexState::Empty { .. } => None,
            })
            .chain(displaced)
            .collect()
    }

    fn due_indices(&self, now: Instant) -> impl Iterator<Item = u32> + '_ {
        self.indices
            .range(..self.count)
            .filter(move |(_, state)| match state {
                IndexState::Empty { due, .. } => due.is_none_or(|due| due <= now),
                IndexState::Taken { .. } => false,
            })
            .map(|(index, _)| *index)
    }

    /// How many tasks are to be started now.
    pub(super) fn due(&self, now: Instant) -> u32 {
        u32::try_from(self.due_indices(now).count()).unwrap_or(u32::MAX)
    }

    pub(super) fn next_due(&self, now: Instant) -> Option<u32> {
        self.due_indices(now).next()
    }

    /// Whether a launch may still be refused, which would make its index due again.
    pub(super) fn may_be_refused(&self) -> bool {
        self.indices.values().any(
            |state| matches!(state, IndexState::Taken { phase, .. } if *phase == TaskPhase::Staging),
        )
    }

    pub(super) fn started(&mut self, index: u32, run: RunId) {
        let failures = match self.indices.get(&index) {
            Some(IndexState::Empty { failures, .. } | IndexState::Taken { failures, .. }) => {
                *failures
            }
            None => 0,
        };
        self.by_run.insert(run.clone(), index);
        let state = IndexState::Taken {
            run,
            phase: TaskPhase::Staging,
            since: None,
            failures,
        };
        self.indices.insert(index, state);
    }

    /// Vacates a replaceable run's index, without backoff. Returns whether the run is in this
    /// group.
    pub(super) fn displace(&mut self, run: &RunId) -> bool {
        let Some(index) = self.by_run.get(run).copied() else {
            return false;
        };
        let Some(IndexState::Taken { failures, .. }) = self.indices.get(&index) else {
            return false;
        };
        let failures = *failures;
        // A surplus run is not replaced. It is stopped when its agent returns.
        if index < self.count {
            self.by_run.remove(run);
            self.displaced.entry(index).or_default().push(run.clone());
            let due = None;
            self.indices
                .insert(index, IndexState::Empty { due, failures });
        }
        true
    }

    /// Records a run from a snapshot that another run has replaced.
    pub(super) fn was_replaced(&mut self, index: u32, run: &RunId) {
        let displaced = self.displaced.entry(index).or_default();
        if !displaced.contains(run) {
            displaced.push(run.clone());
        }
    }

    /// The run that the next launch at this index replaces.
    pub(super) fn replaces(
        &self,
        index: u32,
        is_replaceable: impl Fn(&RunId) -> bool,
    ) -> Option<RunId> {
        let mut displaced = self.displaced.get(&index)?.iter().rev();
        displaced.find(|run| is_replaceable(run)).cloned()
    }

    /// Forgets displaced runs that have ended. A run whose agent has returned gets its index back
    /// if that is vacant.
    pub(super) fn reconcile_displaced(&mut self, state_of: impl Fn(&RunId) -> Displaced) {
        for (index, mut runs) in std::mem::take(&mut self.displaced) {
            runs.retain(|run| state_of(run) != Displaced::Ended);
            let empty = matches!(
                self.indices.get(&index),
                None | Some(IndexState::Empty { .. })
            );
            let returned = runs
                .iter()
                .position(|run| state_of(run) == Displaced::Returned);
            if let (true, Some(at)) = (empty, returned) {
                let run = runs.remove(at);
                self.started(index, run);
            }
            if !runs.is_empty() {
                self.displaced.insert(index, runs);
            }
        }
    }

    /// Adopts a run from a snapshot at this index.
    pub(super) fn adopt(&mut self, index: u32, found: &RunId, found_phase: TaskPhase) -> Adoption {
        match self.indices.get_mut(&index) {
            Some(IndexState::Taken {
                run, phase, since, ..
            }) if run == found => {
                *phase = found_phase;
                *since = since.or_else(|| is_running(found_phase).then(Instant::now));
                Adoption::Adopted
            }
            Some(IndexState::Taken { .. }) => Adoption::Duplicate,
            Some(IndexState::Empty { .. }) | None => {
                self.started(index, found.clone());
                if let Some(IndexState::Taken { phase, since, .. }) = self.indices.get_mut(&index) {
                    *phase = found_phase;
                    *since = is_running(found_phase).then(Instant::now);
                }
                Adoption::Adopted
            }
        }
    }

    /// Vacates the indices of staging runs that the session does not know. Their launches were
    /// refused or never sent.
    pub(super) fn forget_unsent(&mut self, is_known: impl Fn(&RunId) -> bool) {
        let unsent: Vec<RunId> = self
            .indices
            .values()
            .filter_map(|state| match state {
                IndexState::Taken {
                    run,
                    phase: TaskPhase::Staging,
                    ..
                } if !is_known(run) => Some(run.clone()),
                IndexState::Taken { .. } | IndexState::Empty { .. } => None,
            })
            .collect();
        for run in unsent {
            self.not_granted(&run);
        }
    }

    /// Applies a status update. Returns whether the run is in this group.
    pub(super) fn apply_update(
        &mut self,
        run: &RunId,
        update: &TaskUpdate,
        pause: (Duration, Duration),
        now: Instant,
    ) -> bool {
        let Some(index) = self.by_run.get(run).copied() else {
            return false;
        };
        let Some(IndexState::Taken {
            phase,
            since,
            failures,
            ..
        }) = self.indices.get_mut(&index)
        else {
            return false;
        };
        if !update.phase.is_terminal() {
            *phase = update.phase;
            if is_running(update.phase) && since.is_none() {
                *since = Some(now);
            }
            return true;
        }
        let ran_long = since.is_some_and(|since| now.duration_since(since) >= BACKOFF_RESET_AFTER);
        let failures = if ran_long { 0 } else { *failures };
        self.by_run.remove(run);
        if update.phase == TaskPhase::Failed
            && !ran_long
            && let Some(agent) = update.agent
        {
            self.failed_nodes.add(agent, now);
        }
        self.restarts += 1;
        self.last_end = end_text(run, update);
        let state = IndexState::Empty {
            due: Some(now + pause_after(failures, pause)),
            failures: failures.saturating_add(1),
        };
        self.indices.insert(index, state);
        true
    }

    /// Vacates the index of a refused launch, without backoff.
    pub(super) fn not_granted(&mut self, run: &RunId) {
        let Some(index) = self.by_run.remove(run) else {
            return;
        };
        if let Some(IndexState::Taken { failures, .. }) = self.indices.get(&index) {
            let failures = *failures;
            let due = None;
            self.indices
                .insert(index, IndexState::Empty { due, failures });
        }
    }

    pub(super) fn status(&self, name: &str, wanted: u32, now: Instant) -> GroupStatus {
        let mut status = GroupStatus {
            name: name.to_owned(),
            wanted,
            moving: u32::try_from(self.outgoing.len()).unwrap_or(u32::MAX),
            restarts: self.restarts,
            last_end: self.last_end.clone(),
            ..GroupStatus::default()
        };
        for state in self.indices.values() {
            let counter = match state {
                IndexState::Taken { phase, .. } if is_running(*phase) => &mut status.running,
                IndexState::Taken { .. } => &mut status.moving,
                IndexState::Empty { due: Some(due), .. } if *due > now => &mut status.pausing,
                IndexState::Empty { .. } => &mut status.waiting,
            };
            *counter += 1;
        }
        status
    }
}

/// Doubles with each quick failure.
fn pause_after(failures: u32, (first, max): (Duration, Duration)) -> Duration {
    first.saturating_mul(1 << failures.min(16)).min(max)
}

#[cfg(test)]
mod tests {
    use mete_model::{StatusSource, Timestamp};

    use super::*;

    const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

    fn run(text: &str) -> RunId {
        text.parse().expect("a run")
    }

    fn update(run: &RunId, phase: TaskPhase) -> TaskUpdate {
        TaskUpdate {
            task: run.task.clone(),
            attempt: run.attempt,
            sequence: 1,
            phase,
            reason: None,
            message: String::new(),
            source: StatusSource::Agent,
            at: Timestamp::default(),
            exit: None,
            usage: None,
            coalesced: false,
            agent: None,
            claim: None,
            details: Default::default(),
        }
    }

    #[test]
    fn backoff_grows_and_resets() {
        let mut group = Group::default();
        group.resize(1);
        let mut now = Instant::now();
        let mut pauses = Vec::new();
        for attempt in 1..=4 {
            let id = run(&format!("web#{attempt}"));
            assert_eq!(group.next_due(now), Some(0));
            group.started(0, id.clone());
            group.apply_update(&id, &update(&id, TaskPhase::Running), PAUSE, now);
            if attempt == 4 {
                now += BACKOFF_RESET_AFTER;
            }
            group.apply_update(&id, &update(&id, TaskPhase::Failed), PAUSE, now);
            let mut waited = Duration::ZERO;
            while group.due(now) == 0 {
                now += Duration::from_millis(500);
                waited += Duration::from_millis(500);
            }
            pauses.push(waited.as_secs());
        }
        assert_eq!(pauses, [1, 2, 4, 1]);
    }

    #[test]
    fn scale_down_stops_highest_indices() {
        let mut group = Group::default();
        group.resize(3);
        for index in 0..3 {
            group.started(index, run(&format!("web-{index}#1")));
        }
        group.resize(1);
        assert_eq!(group.surplus(), [run("web-1#1"), run("web-2#1")]);
        let now = Instant::now();
        for id in group.surplus() {
            group.apply_update(&id, &update(&id, TaskPhase::Killed), PAUSE, now);
        }
        group.resize(1);
        assert_eq!(group.indices.len(), 1);
        assert_eq!(group.due(now), 0);
    }

    #[test]
    fn handover_survives_pool_restart() {
        let (old, new) = (run("old#1"), run("new#1"));
        let live = |run: &RunId| {
            Some(RunInfo {
                phase: TaskPhase::Running,
                ..RunInfo::unknown(run.clone())
            })
        };
        for [first, second] in [[&old, &new], [&new, &old]] {
            let mut group = Group::default();
            group.resize(1);
            let start = Instant::now();
            group.adopt(0, first, TaskPhase::Running);
            group.add_outgoing(0, second.clone());
            let draining = BTreeSet::from([&old]);
            assert_eq!(group.hand_over(&BTreeSet::new(), live, start), []);
            assert_eq!(group.hand_over(&draining, live, start), []);
            assert_eq!(group.due(start), 0);
            let later = Instant::now() + MIN_UPTIME;
            assert_eq!(group.hand_over(&draining, live, later), [run("old#1")]);
        }
    }

    #[test]
    fn duplicate_index_is_detected() {
        let mut group = Group::default();
        assert_eq!(
            group.adopt(0, &run("a#1"), TaskPhase::Running),
            Adoption::Adopted
        );
        assert_eq!(
            group.adopt(0, &run("a#1"), TaskPhase::Running),
            Adoption::Adopted
        );
        assert_eq!(
            group.adopt(0, &run("b#1"), TaskPhase::Running),
            Adoption::Duplicate
        );
    }

    #[test]
    fn refused_launch_has_no_backoff() {
        let mut group = Group::default();
        group.resize(1);
        group.started(0, run("a#1"));
        let now = Instant::now();
        assert_eq!(group.due(now), 0);
        assert!(group.may_be_refused());
        group.not_granted(&run("a#1"));
        assert!(!group.may_be_refused());
        assert_eq!(group.due(now), 1);
        assert_eq!(group.restarts, 0);
        // The same holds for a launch that was recorded but never sent.
        group.started(0, run("b#1"));
        group.forget_unsent(|known| *known == run("b#1"));
        assert_eq!(group.due(now), 0);
        group.forget_unsent(|_| false);
        assert_eq!(group.due(now), 1);
    }

    #[test]
    fn returned_run_regains_its_index() {
        let mut group = Group::default();
        group.resize(1);
        let (old, new) = (run("old#1"), run("new#1"));
        let now = Instant::now();
        group.started(0, old.clone());
        assert!(!group.displace(&new), "none of this kind");
        assert!(group.displace(&old));
        assert_eq!(group.due(now), 1, "at once, without a pause");
        assert_eq!(group.replaces(0, |run| *run == old), Some(old.clone()));
        assert_eq!(group.replaces(0, |_| false), None);

        // Its agent returns before a replacement starts.
        group.reconcile_displaced(|_| Displaced::Returned);
        assert_eq!((group.due(now), group.restarts), (0, 0));
        assert!(group.apply_update(&old, &update(&old, TaskPhase::Running), PAUSE, now));

        // Lost again and replaced. The old run is ignored while the new one holds the index.
        assert!(group.displace(&old));
        group.started(0, new.clone());
        group.reconcile_displaced(|_| Displaced::Returned);
        assert!(!group.apply_update(&old, &update(&old, TaskPhase::Finishing), PAUSE, now));
        assert_eq!(group.due(now), 0);

        // The oldest run is kept: the new one is killed, and no other starts.
        group.apply_update(&new, &update(&new, TaskPhase::Killed), PAUSE, now);
        group.reconcile_displaced(|_| Displaced::Returned);
        assert_eq!(group.due(now + PAUSE.1), 0);
        group.apply_update(&old, &update(&old, TaskPhase::Killed), PAUSE, now);
        assert_eq!(group.due(now + PAUSE.1), 1);
    }

    #[test]
    fn scale_down_stops_displaced_runs() {
        let mut group = Group::default();
        group.resize(2);
        let (old, new) = (run("old#1"), run("new#1"));
        group.started(1, old.clone());
        group.displace(&old);
        group.started(1, new.clone());
        group.resize(1);
        assert_eq!(group.surplus(), [new.clone(), old.clone()]);
        assert!(group.displace(&new), "of this kind, and too many");
        assert_eq!(group.surplus(), [new.clone(), old.clone()]);
        group.reconcile_displaced(|_| Displaced::Ended);
        assert_eq!(group.surplus(), [new]);
    }
}
