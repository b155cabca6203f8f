//! Checks task statuses: each run's are delivered in order and at least once, and a terminal status
//! is final and has a cause.
//!
//! On a healthy machine a run ends only because its command exited or someone killed it, never
//! because of a failover.

use std::collections::{BTreeMap, BTreeSet};

use mete_agent::core::RunKey;
use mete_model::{Code, FrameworkId, RunId, Status, TaskPhase};
use mete_state::State;

use crate::event_queue::Time;
use crate::random::Digest;
use crate::world::workload::named;

#[derive(Debug, Default)]
struct RunRecord {
    delivered: BTreeMap<u64, TaskPhase>,
    kill_requested: bool,
    excused: bool,
    launched: bool,
}

/// The statuses that frameworks received.
#[derive(Debug, Default)]
pub(crate) struct Statuses {
    runs: BTreeMap<(FrameworkId, RunId), RunRecord>,
    /// The highest sequence number that each process has seen of each run.
    known: BTreeMap<(usize, FrameworkId, RunId), u64>,
    machines_failed: usize,
    machines_changed: BTreeSet<usize>,
}

impl Statuses {
    fn record(&mut self, framework: FrameworkId, run: &RunId) -> &mut RunRecord {
        self.runs.entry((framework, run.clone())).or_default()
    }

    pub(crate) fn kill_requested(&mut self, framework: FrameworkId, run: &RunId) {
        self.record(framework, run).kill_requested = true;
    }

    pub(crate) fn launched(&mut self, framework: FrameworkId, run: &RunId) {
        self.record(framework, run).launched = true;
    }

    /// The run's machine has failed: any end is explained.
    pub(crate) fn excuse(&mut self, key: &RunKey) {
        self.record(key.framework, &key.run).excused = true;
    }

    pub(crate) fn machine_failed(&mut self, _agent: usize, _at: Time) {
        self.machines_failed += 1;
    }

    pub(crate) fn machine_changed(&mut self, agent: usize) {
        self.machines_changed.insert(agent);
    }

    /// Records from a snapshot that the run's statuses are acknowledged up to `to`.
    pub(crate) fn on_snapshot(
        &mut self,
        client: usize,
        framework: FrameworkId,
        run: &RunId,
        to: u64,
    ) {
        let known = self.known.entry((client, framework, run.clone()));
        let known = known.or_default();
        *known = (*known).max(to);
    }

    /// Checks a status that a framework's process received.
    pub(crate) fn on_status(
        &mut self,
        client: usize,
        framework: FrameworkId,
        status: &Status,
    ) -> Vec<String> {
        let (sequence, phase) = (status.sequence, status.phase);
        let name = named(framework, &status.run);
        let mut violations = Vec::new();
        let known = self.known.entry((client, framework, status.run.clone()));
        let known = known.or_default();
        if sequence > *known + 1 && !status.coalesced {
            violations.push(format!(
                "client {client} received status {sequence} of {name}, but had only seen {known}"
            ));
        }
        *known = (*known).max(sequence);
        let failed = self.machines_failed > 0;
        let changed = !self.machines_changed.is_empty();
        let record = self.record(framework, &status.run);
        if let Some(first) = record.delivered.insert(sequence, phase)
            && first != phase
        {
            violations.push(format!(
                "status {sequence} of {name} was delivered first as {first}, then as {phase}"
            ));
        }
        let before = record.delivered.range(..sequence).next_back();
        // A run that is being killed shows as finishing whatever its agent reports meanwhile, so
        // one phase may occur twice.
        let is_invalid = |earlier: TaskPhase| {
            !earlier.may_become(phase) && (earlier != phase || phase.is_terminal())
        };
        if let Some((at, earlier)) = before.filter(|(_, earlier)| is_invalid(**earlier)) {
            violations.push(format!(
                "{name} made an invalid transition from {earlier} (status {at}) to {phase} \
                 (status {sequence})"
            ));
        }
        let explained = match phase {
            TaskPhase::Killed => record.kill_requested || record.excused || failed,
            TaskPhase::Lost | TaskPhase::Failed => record.excused || failed,
            TaskPhase::Refused => changed || failed,
            TaskPhase::Staging
            | TaskPhase::Starting
            | TaskPhase::Running
            | TaskPhase::Finishing
            | TaskPhase::Finished => true,
        };
        if !explained {
            let reason = status.reason.map_or("without a reason", Code::as_str);
            violations.push(format!(
                "{name} is {phase} ({reason}: {}), but no kill or fault explains that",
                status.message
            ));
        }
        violations
    }

    /// The final check: every framework has received the outcomes in the leader's state.
    pub(crate) fn finish(&self, state: &State) -> Vec<String> {
        let mut violations = Vec::new();
        for ((framework, run), record) in &self.runs {
            // An expired framework receives no further statuses.
            if state.framework(*framework).is_none() {
                continue;
            }
            let name = named(*framework, run);
            let live = state.run(*framework, run);
            let past = state.past_run(*framework, run);
            let ended = state.ended_run(*framework, run);
            let end = match (live, past, ended) {
                (Some(run), _, _) | (None, Some(run), _) => Some(run.phase),
                (None, None, Some(ended)) => Some(ended.phase),
                (None, None, None) => None,
            };
            let Some(phase) = end else {
                if record.launched {
                    violations.push(format!(
                        "{name} was launched, but the state has no record of it"
                    ));
                }
                continue;
            };
            let last = record.delivered.last_key_value().map(|(_, phase)| *phase);
            if phase.is_terminal() && last != Some(phase) {
                violations.push(format!(
                    "{name} is {phase}, but the last delivered phase is {last:?}"
                ));
            }
        }
        violations
    }

    pub(crate) fn digest(&self, digest: &mut Digest) {
        for ((framework, run), record) in &self.runs {
            digest.add_bytes(framework.0.as_bytes());
            digest.add_bytes(run.task.as_str().as_bytes());
            for (sequence, phase) in &record.delivered {
                digest.add(*sequence);
                digest.add_bytes(phase.word().as_bytes());
            }
        }
    }
}
