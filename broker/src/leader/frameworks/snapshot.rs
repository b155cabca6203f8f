//! The snapshot that opens a framework's stream: `Subscribed`, pages of runs and claims, then
//! `SnapshotEnd`. A resuming framework gets only the runs that it may not know.
//!
//! A framework can have millions of runs, so the stream's reader builds the pages from a copy of
//! the state, outside the event loop. `Reconcile` shares [`write_run_status`].

use std::ops::Bound;

use mete_common::clock;
use mete_model::{AgentId, ClaimId, FrameworkId, RunId, Timestamp};
use mete_proto::convert::{write_claim, write_phase, write_resources, write_run};
use mete_proto::framework::v1::{
    AgentCondition as WireCondition, Event, RunStatus, Snapshot, SnapshotEnd, Subscribed, event,
};
use mete_proto::types::v1::ClaimStatus;
use mete_state::{AgentCondition, ClaimRecord, Run, State};
use prost::Message as _;

use crate::leader::agents::recovering::RecoveringAgents;
use crate::leader::dispatch::write_condition;
use crate::preemption_text;
use crate::session::framework::{Source, Step};

/// Approximate size of a page.
const PAGE_BYTES: usize = 256 << 10;

/// Runs or claims examined in one step.
pub(crate) const ITEMS_PER_STEP: usize = 256;

/// The message size limit announced to frameworks.
pub const MESSAGE_BYTES: u64 = 4 << 20;

/// The opening events of a stream, complete at the revision of the copied state.
#[derive(Debug)]
pub struct SnapshotSource {
    /// The framework's part of the state.
    part: State,
    framework: FrameworkId,
    returning: RecoveringAgents,
    /// Runs unchanged since this revision are omitted; `None` sends all.
    since: Option<u64>,
    next: Next,
    page: Snapshot,
    /// Bytes of the page.
    bytes: usize,
}

#[derive(Debug)]
enum Next {
    Subscribed(Box<Subscribed>),
    Runs(Bound<RunId>),
    Claims(Bound<ClaimId>),
    End,
    Nothing,
}

impl SnapshotSource {
    /// `part` is `State::part_of` the framework.
    #[must_use]
    pub fn new(
        part: State,
        subscribed: Subscribed,
        framework: FrameworkId,
        returning: RecoveringAgents,
        since: Option<u64>,
    ) -> Self {
        Self {
            part,
            framework,
            returning,
            since,
            next: Next::Subscribed(Box::new(subscribed)),
            page: Snapshot::default(),
            bytes: 0,
        }
    }

    fn event(&self, event: event::Event) -> Step {
        Step::Event(Box::new(Event {
            revision: self.part.revision(),
            waiting: Vec::new(),
            ownership: Vec::new(),
            event: Some(event),
        }))
    }

    fn take_page(&mut self) -> Step {
        let mut page = std::mem::take(&mut self.page);
        self.bytes = 0;
        if let Some(record) = self.part.framework(self.framework) {
            page.demand_version = record.demand_version;
            let roles = record.settings.suppressed.iter();
            page.suppressed_roles = roles.map(|role| role.as_str().to_owned()).collect();
        }
        self.event(event::Event::Snapshot(page))
    }

    fn page_or_working(&mut self) -> Step {
        if self.bytes >= PAGE_BYTES {
            self.take_page()
        } else {
            Step::Working
        }
    }

    fn runs(&mut self, from: Bound<RunId>) -> Step {
        let mut last = None;
        let is_recovering = |agent| self.returning.is_awaited(agent);
        let runs = self
            .part
            .runs_from(self.framework, from)
            .take(ITEMS_PER_STEP);
        for run in runs {
            last = Some(&run.id);
            if !may_be_unseen(&self.part, run, self.since, &self.returning) {
                continue;
            }
            let status = write_run_status(&self.part, run, &is_recovering);
            self.bytes = self.bytes.saturating_add(status.encoded_len());
            self.page.runs.push(status);
            if self.bytes >= PAGE_BYTES {
                break;
            }
        }
        self.next = match last {
            Some(last) => Next::Runs(Bound::Excluded(last.clone())),
            None => Next::Claims(Bound::Unbounded),
        };
        self.page_or_working()
    }

    /// Claims are always sent in full, because there are few.
    fn claims(&mut self, from: Bound<ClaimId>) -> Step {
        let mut last = None;
        let claims = self
            .part
            .claims_from(self.framework, from)
            .take(ITEMS_PER_STEP);
        for record in claims {
            last = Some(&record.claim.id);
            let status = write_claim_status(record);
            self.bytes = self.bytes.saturating_add(status.encoded_len());
            self.page.claims.push(status);
            if self.bytes >= PAGE_BYTES {
                break;
            }
        }
        match last {
            Some(last) => {
                self.next = Next::Claims(Bound::Excluded(last.clone()));
                self.page_or_working()
            }
            None => {
                self.next = Next::End;
                self.take_page()
            }
        }
    }
}

impl Source for SnapshotSource {
    fn step(&mut self) -> Step {
        match std::mem::replace(&mut self.next, Next::Nothing) {
            Next::Subscribed(subscribed) => {
                self.next = Next::Runs(Bound::Unbounded);
                self.event(event::Event::Subscribed(*subscribed))
            }
            Next::Runs(from) => self.runs(from),
            Next::Claims(from) => self.claims(from),
            Next::End => {
                let revision = self.part.revision();
                self.event(event::Event::SnapshotEnd(SnapshotEnd { revision }))
            }
            Next::Nothing => Step::Done,
        }
    }
}

/// Whether the framework may not know the run's current state. It may have received only some
/// events of the revision `since` itself.
fn may_be_unseen(
    state: &State,
    run: &Run,
    since: Option<u64>,
    returning: &RecoveringAgents,
) -> bool {
    let Some(since) = since else {
        return true;
    };
    let ready = |agent: &mete_state::Agent| {
        agent.condition == AgentCondition::Ready
            && agent.revision < since
            && !returning.is_awaited(agent.id)
            && returning.returned(agent.id).is_none_or(|at| at < since)
    };
    run.revision >= since
        || run.unacknowledged().next().is_some()
        || !state.agent(run.agent).is_some_and(ready)
}

/// Converts a claim for the framework API.
#[must_use]
pub fn write_claim_status(record: &ClaimRecord) -> ClaimStatus {
    ClaimStatus {
        claim: Some(write_claim(&record.claim)),
        launched: record.launched,
        submitted_ms: record.submitted.0,
    }
}

/// The start as the agent reported it, unless its clock disagrees with the masters'.
fn start_time(run: &Run) -> Option<Timestamp> {
    let recorded = run.started?;
    let is_plausible =
        |at: &Timestamp| clock::Step::between(*at, (*at).max(run.launched).min(recorded)).is_none();
    Some(run.reported_start.filter(is_plausible).unwrap_or(recorded))
}

/// Converts a run for the framework API.
#[must_use]
pub fn write_run_status(
    state: &State,
    run: &Run,
    is_recovering: &dyn Fn(AgentId) -> bool,
) -> RunStatus {
    #[cfg(test)]
    tests::count_serialized();
    let agent = state.agent(run.agent);
    let replicated = agent.map_or(AgentCondition::Gone, |agent| agent.condition);
    let condition = if replicated == AgentCondition::Ready && is_recovering(run.agent) {
        WireCondition::Recovering
    } else {
        write_condition(replicated)
    };
    let is_ready = condition == WireCondition::Ready;
    let links = run.replacement.places();
    let mut labels = run.spec.labels.clone();
    labels.extend(run.labels.to_map());
    RunStatus {
        run: Some(write_run(&run.id)),
        agent_id: run.agent.to_string(),
        node: agent.map_or_else(String::new, |agent| agent.node_name.clone()),
        phase: write_phase(run.phase).into(),
        last_sequence: run.sequence,
        acknowledged_sequence: run.acknowledged,
        role: run.role.as_str().to_owned(),
        claim: run
            .claim
            .as_ref()
            .map_or_else(String::new, ToString::to_string),
        // During a resize, report the size that the framework requested.
        resources: Some(write_resources(
            run.resizing
                .get()
                .map_or(&run.resources, |(_, size)| &size.resources),
        )),
        labels,
        started_ms: start_time(run).map_or(0, |at| at.0),
        suspension: run.suspensions().map(mete_proto::convert::write_suspension),
        grant_id: run.grant.0,
        agent_condition: condition.into(),
        agent_condition_since_ms: agent.filter(|_| !is_ready).map_or(0, |agent| agent.since.0),
        unacknowledged: run
            .unacknowledged()
            .map(|status| preemption_text::status(state, run, status))
            .collect(),
        node_address: agent.map_or_else(String::new, |agent| agent.inventory.node_address.clone()),
        replaceable_since_ms: links
            .replaceable
            .filter(|_| state.is_replaceable(run))
            .map_or(0, |since| since.0),
        replaces: links.replaces.as_ref().map(write_run),
        replaced_by: links.replaced_by.as_ref().map(write_run),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::cell::Cell;

    thread_local! {
        static SERIALIZED: Cell<usize> = const { Cell::new(0) };
    }

    pub(super) fn count_serialized() {
        SERIALIZED.set(SERIALIZED.get() + 1);
    }

    /// Runs that were written out on this thread since the last call.
    pub(crate) fn take_serialized() -> usize {
        SERIALIZED.replace(0)
    }
}
