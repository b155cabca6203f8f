//! How the queue's runs stand to preemption: what they would cost, and whether they are owned.

use std::collections::BTreeMap;

use mete_sdk::model::quota::Ownership;
use mete_sdk::{PreemptionCost, RunId};

use super::{Queue, companions};
use crate::job::Job;
use crate::job::element::State;
use crate::job::table::JobTable;
use crate::sessions::Sessions;

impl Queue {
    /// Records whether a run is owned. The first run of a multi-node allocation stands for all.
    pub(crate) fn set_ownership(&mut self, run: &RunId, ownership: Option<Ownership>) {
        if self.jobs.is_running(run)
            && let Some((number, at)) = self.jobs.locate(run)
            && let Some(attempt) = self.jobs.attempt_mut(number, at)
        {
            attempt.ownership = ownership;
            self.outbox.bump_revision();
        }
    }

    /// The runs whose cost may have changed. `known` holds each job's cost as of the last call.
    pub(crate) fn changed_costs(
        &self,
        known: &mut BTreeMap<u64, PreemptionCost>,
    ) -> Vec<(RunId, PreemptionCost)> {
        let before = std::mem::take(known);
        let mut costs = Vec::new();
        // Tasks of a session hold nothing: their executors do.
        for job in (self.started.iter().filter_map(|it| self.jobs.get(it)))
            .filter(|job| job.counts().running > 0 && !job.is_in_session())
        {
            let cost = job.preemption_cost();
            if job.spec.session.is_some()
                || !job.attempts.saved_at_ms.is_empty()
                || before.get(&job.number) != Some(&cost)
            {
                let elements = job.elements.touched().iter().enumerate();
                let running = elements.filter(|(_, it)| it.state == State::Running);
                costs.extend(
                    running.flat_map(|(at, _)| element_costs(&self.jobs, &self.sessions, job, at)),
                );
            }
            known.insert(job.number, cost);
        }
        costs
    }
}

/// The runs of one element, of which a multi-node allocation has several.
fn element_costs(
    jobs: &JobTable,
    sessions: &Sessions,
    job: &Job,
    at: usize,
) -> Vec<(RunId, PreemptionCost)> {
    let Some(first) = job.run(at) else {
        return Vec::new();
    };
    let mut cost = job.cost_at(at);
    if let Some(work) = sessions.current_work(job, at) {
        let owner = work.and_then(|run| jobs.get(&jobs.locate(run)?.0));
        cost.protected |= owner.is_some_and(|it| it.preemption_cost().protected);
        cost.keeps_work = work.is_none();
    }
    let mut runs = companions(jobs, std::slice::from_ref(&first));
    if !runs.is_empty() {
        cost.group = Some(first.to_string());
    }
    runs.push(first);
    runs.into_iter().map(|run| (run, cost.clone())).collect()
}
