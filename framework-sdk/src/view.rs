//! The session's local cache of runs, claims and status delivery progress.
//!
//! It is plain data, with no clock or connection. The session feeds it snapshots, status updates
//! and verdicts, and answers `live_tasks` and `wanted` from it. It deduplicates updates by run and
//! sequence number and detects runs missing from a snapshot. A launch counts from the moment it is
//! sent, because its first status update may arrive before the reply.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};

use mete_model::quota::Ownership;
use mete_model::task::Suspension;
use mete_model::{ClaimId, Code, PreemptionCost, RunId, Shape, StatusSource, TaskPhase, Timestamp};

use crate::cluster_clock::ClusterClock;
use crate::event::{AgentChanged, Replaceable, Snapshot};
use crate::task::{AgentCondition, ClaimInfo, RunInfo, TaskUpdate};
use crate::wire::SnapshotRun;

/// How many ended runs are remembered in order to detect late duplicates.
const MAX_ENDED: usize = 65_536;

/// How to treat a received status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Receipt {
    /// Not seen before: deliver it.
    New,
    /// Already on its way to the handler.
    Duplicate,
    /// Handled before: acknowledge it again, the first acknowledgement may be lost.
    Handled,
}

#[derive(Debug)]
struct Run {
    info: RunInfo,
    started: Option<Timestamp>,
    suspension: Option<Box<Suspension>>,
    /// The preemption cost that the masters are known to have.
    cost: Option<PreemptionCost>,
    ownership: Option<Ownership>,
    /// The highest sequence number received.
    received: u64,
    /// Highest sequence whose handler returned.
    handled: u64,
    /// Sent, and not known to be committed yet.
    launching: bool,
    /// A terminal update was received, but may not be delivered yet.
    ending: bool,
    /// The terminal update was delivered.
    ended: bool,
    /// A snapshot below this revision may lack the run. For a launch in flight, it is the latest
    /// revision received before sending, which precedes the commit.
    since: u64,
}

#[derive(Debug, Default)]
pub(crate) struct View {
    runs: HashMap<RunId, Run>,
    claims: BTreeMap<ClaimId, ClaimInfo>,
    /// Claims that were sent and are not confirmed: their offers may overtake the reply.
    declaring: BTreeMap<ClaimId, ClaimInfo>,
    launching: BTreeMap<ClaimId, u32>,
    live: usize,
    ended: HashMap<RunId, u64>,
    ended_order: VecDeque<RunId>,
    pub(crate) demand_version: u64,
    /// The highest revision received.
    pub(crate) revision: u64,
    /// All events up to this revision were received.
    complete: u64,
    /// The masters have accepted a preemption cost, so they also keep those of launches.
    pub(crate) keeps_costs: bool,
    pub(crate) restored_ms: u64,
    pub(crate) held: bool,
    pub(crate) clock: ClusterClock,
    pub(crate) suppressed: Vec<String>,
}

/// A snapshot before it is merged into the view.
#[derive(Default)]
pub(crate) struct ReceivedSnapshot {
    pub(crate) runs: Vec<SnapshotRun>,
    pub(crate) claims: Vec<ClaimInfo>,
    pub(crate) demand_version: u64,
    pub(crate) suppressed: Vec<String>,
    pub(crate) revision: u64,
    pub(crate) changes_only: bool,
}

impl View {
    /// The number of live tasks, including launches in flight.
    pub(crate) fn live(&self) -> usize {
        self.live
    }

    /// The number of tasks that the claims still need, excluding launches in flight.
    pub(crate) fn wanted(&self) -> u64 {
        self.claims
            .values()
            .map(|claim| {
                let launching = self.launching.get(&claim.claim.id).copied().unwrap_or(0);
                u64::from(claim.remaining().saturating_sub(launching))
            })
            .sum()
    }

    /// Records the revision of a received event; 0 = it has none.
    pub(crate) fn observe_revision(&mut self, revision: u64) {
        self.revision = self.revision.max(revision);
        // There may be more of the same revision, but none of an earlier one.
        self.complete = self.complete.max(revision.saturating_sub(1));
    }

    /// The revision from which a new stream must send changes; 0 = a full snapshot.
    ///
    /// It stays below any launch in flight, because only the answer tells whether that launch was
    /// committed.
    pub(crate) fn resume_revision(&self) -> u64 {
        let launching = self.runs.values().filter(|run| run.launching);
        launching.map(|run| run.since).fold(self.complete, u64::min)
    }

    pub(crate) fn claims(&self) -> Vec<ClaimInfo> {
        self.claims.values().cloned().collect()
    }

    pub(crate) fn claim(&self, id: &ClaimId) -> Option<&ClaimInfo> {
        self.claims.get(id)
    }

    /// The number of tasks launched for a claim, including those in flight.
    pub(crate) fn launched_for(&self, id: &ClaimId) -> u32 {
        let committed = self.claims.get(id).map_or(0, |info| info.launched);
        let launching = self.launching.get(id).copied().unwrap_or(0);
        committed.saturating_add(launching)
    }

    pub(crate) fn run(&self, run: &RunId) -> Option<&RunInfo> {
        self.runs
            .get(run)
            .filter(|run| !run.ended)
            .map(|run| &run.info)
    }

    pub(crate) fn unacknowledged_run(&self, run: &RunId) -> Option<&RunInfo> {
        self.runs.get(run).map(|run| &run.info)
    }

    pub(crate) fn snapshot(&self) -> Snapshot {
        let mut runs: Vec<&RunInfo> = self.live_runs().collect();
        runs.sort_unstable_by(|a, b| a.run.cmp(&b.run));
        Snapshot {
            runs: runs.into_iter().cloned().collect(),
            claims: self.claims(),
            suppressed_roles: self.suppressed.clone(),
            revision: self.revision,
        }
    }

    /// The live runs, in arbitrary order.
    pub(crate) fn live_runs(&self) -> impl Iterator<Item = &RunInfo> {
        self.runs
            .values()
            .filter(|run| !run.ended)
            .map(|run| &run.info)
    }

    /// The shapes that an offer for this claim may have been made for, newest first.
    pub(crate) fn shapes(&self, id: &ClaimId) -> Vec<Shape> {
        let infos = self
            .declaring
            .get(id)
            .into_iter()
            .chain(self.claims.get(id));
        infos.map(|info| info.claim.shape.clone()).collect()
    }

    /// Records claims that are about to be sent.
    pub(crate) fn declaring(&mut self, upsert: &[mete_model::Claim]) {
        let infos = upsert.iter().map(|claim| {
            let info = ClaimInfo {
                claim: claim.clone(),
                launched: 0,
            };
            (claim.id.clone(), info)
        });
        self.declaring = infos.collect();
    }

    /// The claims that were sent last are confirmed or refused.
    pub(crate) fn clear_declaring(&mut self) {
        self.declaring.clear();
    }

    pub(crate) fn declared(&mut self, upsert: &[mete_model::Claim], remove: &[ClaimId]) {
        for claim in upsert {
            match self.claims.get_mut(&claim.id) {
                Some(known) => known.claim = claim.clone(),
                None => {
                    // Count the launches that preceded the reply.
                    let sent = self.declaring.get(&claim.id);
                    let info = ClaimInfo {
                        claim: claim.clone(),
                        launched: sent.map_or(0, |sent| sent.launched),
                    };
                    self.claims.insert(claim.id.clone(), info);
                }
            }
        }
        for id in remove {
            self.claims.remove(id);
        }
    }

    /// Records launches that are about to be sent. Known runs are left unchanged.
    pub(crate) fn launching(&mut self, infos: impl IntoIterator<Item = RunInfo>) {
        for info in infos {
            if self.runs.contains_key(&info.run) || self.ended.contains_key(&info.run) {
                continue;
            }
            if let Some(claim) = &info.claim {
                *self.launching.entry(claim.clone()).or_default() += 1;
            }
            self.live += 1;
            let run = Run {
                since: self.revision,
                ..Run::new(info, true)
            };
            self.runs.insert(run.info.run.clone(), run);
        }
    }

    /// The launch was committed at `revision`.
    pub(crate) fn launched(&mut self, run: &RunId, revision: u64) {
        if let Some(known) = self.runs.get_mut(run) {
            known.since = known.since.max(revision);
        }
        let old = self
            .runs
            .get(run)
            .and_then(|known| known.info.replaces.clone());
        if let Some(old) = old {
            self.not_replaceable(&old);
        }
        self.confirm(run, true);
    }

    pub(crate) fn started(&self, run: &RunId) -> Option<Timestamp> {
        self.runs.get(run)?.started
    }

    pub(crate) fn suspension(&self, run: &RunId) -> Option<Suspension> {
        self.runs.get(run)?.suspension.as_deref().copied()
    }

    pub(crate) fn ownership(&self, run: &RunId) -> Option<&Ownership> {
        self.runs
            .get(run)
            .filter(|it| !it.ended)?
            .ownership
            .as_ref()
    }

    /// Records reported marks, and returns the runs for which they are new.
    pub(crate) fn mark(
        &mut self,
        marks: impl Iterator<Item = (RunId, Option<Ownership>)>,
    ) -> Vec<RunId> {
        let changed = marks.filter_map(|(id, ownership)| {
            let known = self
                .runs
                .get_mut(&id)
                .filter(|it| it.ownership != ownership)?;
            known.ownership = ownership;
            Some(id)
        });
        changed.collect()
    }

    pub(crate) fn cost(&self, run: &RunId) -> Option<&PreemptionCost> {
        self.runs.get(run)?.cost.as_ref()
    }

    /// Records the cost that the masters have; `None` = none, or unknown.
    pub(crate) fn set_cost(&mut self, run: &RunId, cost: Option<&PreemptionCost>) {
        if let Some(known) = self.runs.get_mut(run) {
            known.cost = cost.cloned();
        }
    }

    /// Records the cost of a launch in flight, unless the masters may drop it.
    pub(crate) fn set_launch_cost(&mut self, run: &RunId, cost: Option<&PreemptionCost>) {
        if self.keeps_costs
            && let Some(known) = self.runs.get_mut(run).filter(|it| it.launching)
        {
            known.cost = cost.cloned();
        }
    }

    pub(crate) fn resized(&mut self, run: &RunId, size: &mete_model::Size) {
        if let Some(known) = self.runs.get_mut(run) {
            known.info.resources = size.grant(&known.info.resources);
        }
    }

    /// Removes a launch that was refused or will never be answered.
    pub(crate) fn refused(&mut self, run: &RunId) {
        let still_open = self.runs.get(run).is_some_and(|known| known.launching);
        if still_open && let Some(known) = self.runs.remove(run) {
            self.live -= 1;
            self.decrement_launching(known.info.claim.as_ref());
        }
    }

    fn confirm(&mut self, run: &RunId, count_down: bool) {
        let Some(known) = self.runs.get_mut(run).filter(|known| known.launching) else {
            return;
        };
        known.launching = false;
        let claim = known.info.claim.clone();
        self.decrement_launching(claim.as_ref());
        if count_down
            && let Some(id) = claim
            && let Some(info) = self
                .claims
                .get_mut(&id)
                .or_else(|| self.declaring.get_mut(&id))
        {
            info.launched = info.launched.saturating_add(1);
        }
    }

    fn decrement_launching(&mut self, claim: Option<&ClaimId>) {
        if let Some(id) = claim
            && let Some(count) = self.launching.get_mut(id)
        {
            *count = count.saturating_sub(1);
            if *count == 0 {
                self.launching.remove(id);
            }
        }
    }

    /// Records and classifies a received status, and fills in its claim and agent.
    pub(crate) fn receive(&mut self, update: &mut TaskUpdate) -> Receipt {
        let run = update.run();
        if let Some(last) = self.ended.get(&run) {
            // The run's end was handled, so no further status is delivered.
            return if update.sequence <= *last {
                Receipt::Handled
            } else {
                Receipt::Duplicate
            };
        }
        self.confirm(&run, true);
        let live = &mut self.live;
        let known = self.runs.entry(run.clone()).or_insert_with(|| {
            *live += 1;
            Run::new(RunInfo::unknown(run), false)
        });
        if known.info.agent.is_none() {
            known.info.agent = update.agent;
        }
        update.claim.clone_from(&known.info.claim);
        update.agent = update.agent.or(known.info.agent);
        if update.sequence <= known.handled {
            return Receipt::Handled;
        }
        if update.sequence <= known.received || known.ending {
            return Receipt::Duplicate;
        }
        known.received = update.sequence;
        if update.phase == TaskPhase::Running {
            known.started.get_or_insert(update.at);
            known.suspension.clone_from(&update.details.suspension);
        }
        known.ending = update.phase.is_terminal();
        Receipt::New
    }

    /// Records that a status is being delivered to its handler.
    pub(crate) fn mark_delivered(&mut self, update: &TaskUpdate) {
        if let Some(known) = self.runs.get_mut(&update.run()) {
            known.info.phase = update.phase;
            if update.phase.is_terminal() && !known.ended {
                known.ended = true;
                self.live -= 1;
            }
        }
    }

    pub(crate) fn is_handled(&self, run: &RunId, sequence: u64) -> bool {
        match self.runs.get(run) {
            Some(known) => sequence > 0 && sequence <= known.handled,
            None => true,
        }
    }

    pub(crate) fn handled(&mut self, run: &RunId, sequence: u64) {
        if let Some(known) = self.runs.get_mut(run) {
            known.handled = known.handled.max(sequence);
        }
    }

    /// The master has an acknowledgement up to `sequence`; an ended run may now be forgotten.
    pub(crate) fn acknowledged(&mut self, run: &RunId, sequence: u64) {
        let is_done = self
            .runs
            .get(run)
            .is_some_and(|known| known.ended && known.received <= sequence);
        if !is_done {
            return;
        }
        self.runs.remove(run);
        self.ended.insert(run.clone(), sequence);
        self.ended_order.push_back(run.clone());
        while self.ended_order.len() > MAX_ENDED {
            if let Some(oldest) = self.ended_order.pop_front() {
                self.ended.remove(&oldest);
            }
        }
    }

    pub(crate) fn forget(&mut self, run: &RunId) {
        let last = self.runs.get(run).map_or(0, |known| known.received);
        self.acknowledged(run, last);
    }

    pub(crate) fn replaceable(&mut self, event: &Replaceable) {
        for run in &event.runs {
            if let Some(known) = self.runs.get_mut(run) {
                known.info.replaceable = Some(event.since);
            }
        }
    }

    /// Clears the mark of a run that was replaced or is no longer replaceable.
    pub(crate) fn not_replaceable(&mut self, run: &RunId) {
        if let Some(known) = self.runs.get_mut(run) {
            known.info.replaceable = None;
        }
    }

    pub(crate) fn agent_changed(&mut self, change: &AgentChanged) {
        for run in self.runs.values_mut() {
            if run.info.agent == Some(change.agent) {
                run.info.agent_condition = change.condition;
                if change.condition == AgentCondition::Ready {
                    run.info.replaceable = None;
                }
            }
        }
    }

    /// Merges a snapshot into the cache. Returns the unhandled statuses, including `Lost` ones for
    /// runs that the master does not know.
    pub(crate) fn restore(&mut self, snapshot: ReceivedSnapshot) -> Vec<TaskUpdate> {
        let mut unhandled = Vec::new();
        let mut listed = HashSet::new();
        for run in snapshot.runs {
            listed.insert(run.info.run.clone());
            unhandled.extend(self.restore_run(run, snapshot.revision));
        }
        // Even an incremental snapshot lists every claim.
        self.claims.clear();
        for info in snapshot.claims {
            self.claims.insert(info.claim.id.clone(), info);
        }
        self.demand_version = self.demand_version.max(snapshot.demand_version);
        self.suppressed = snapshot.suppressed;
        self.revision = self.revision.max(snapshot.revision);
        self.complete = self.complete.max(snapshot.revision);
        if !snapshot.changes_only {
            unhandled.extend(self.lost_updates(&listed, snapshot.revision));
        }
        unhandled
    }

    fn restore_run(&mut self, snapshot: SnapshotRun, revision: u64) -> Vec<TaskUpdate> {
        let id = snapshot.info.run.clone();
        if self.ended.contains_key(&id) {
            // Its end was handled; the acknowledgement is in the log behind this snapshot.
            return Vec::new();
        }
        // The snapshot's own count includes it already.
        self.confirm(&id, false);
        let live = &mut self.live;
        let known = self.runs.entry(id).or_insert_with(|| {
            *live += 1;
            let mut run = Run::new(snapshot.info.clone(), false);
            run.received = snapshot.acknowledged;
            run.handled = snapshot.acknowledged;
            if run.info.phase.is_terminal() {
                // Its end is among the statuses that follow.
                run.info.phase = TaskPhase::Running;
            }
            run
        });
        known.started = known.started.or(snapshot.started);
        known.suspension = snapshot.suspension.map(Box::new);
        let phase = known.info.phase;
        known.info = RunInfo {
            phase,
            ..snapshot.info
        };
        known.since = known.since.max(revision);
        let mut unhandled = Vec::new();
        for mut update in snapshot.unacknowledged {
            if self.receive(&mut update) == Receipt::New {
                unhandled.push(update);
            }
        }
        unhandled
    }

    /// Builds `Lost` updates for cached runs that a full snapshot omits.
    fn lost_updates(&mut self, listed: &HashSet<RunId>, revision: u64) -> Vec<TaskUpdate> {
        let gone = self.runs.values_mut().filter(|run| {
            !run.launching
                && !run.ending
                && run.since <= revision
                && !listed.contains(&run.info.run)
        });
        let mut updates: Vec<TaskUpdate> = gone
            .map(|run| {
                run.ending = true;
                lost_update(&run.info)
            })
            .collect();
        updates.sort_by_key(TaskUpdate::run);
        updates
    }

    /// The node API of the agent that holds a run; empty if not known.
    pub(crate) fn node_address(&self, run: &RunId) -> Option<String> {
        self.runs.get(run).map(|run| run.info.node_address.clone())
    }
}

impl Run {
    fn new(info: RunInfo, launching: bool) -> Self {
        Self {
            info,
            started: None,
            suspension: None,
            cost: None,
            ownership: None,
            received: 0,
            handled: 0,
            launching,
            ending: false,
            ended: false,
            since: 0,
        }
    }
}

fn lost_update(info: &RunInfo) -> TaskUpdate {
    TaskUpdate {
        task: info.run.task.clone(),
        attempt: info.run.attempt,
        sequence: 0,
        phase: TaskPhase::Lost,
        reason: Some(Code::NotFound),
        message: "the master no longer knows this run".to_owned(),
        source: StatusSource::Framework,
        at: Timestamp::default(),
        exit: None,
        usage: None,
        coalesced: false,
        agent: info.agent,
        claim: info.claim.clone(),
        details: Default::default(),
    }
}

#[cfg(test)]
mod tests;
