//! Reconciles a queue read from the store with the broker's snapshot of its runs.

use std::collections::BTreeSet;

use mete_sdk::model::Timestamp;
use mete_sdk::{RunId, RunInfo};

use super::{Queue, warnings};
use crate::allocation::split_run;
use crate::job::element::State;

impl Queue {
    /// Reconciles the queue with the broker's runs. Returns the runs to kill: cancelled and stale
    /// ones, and those of unknown jobs.
    pub(crate) fn recover(
        &mut self,
        runs: &[RunInfo],
        started: impl Fn(&RunId) -> Option<Timestamp>,
        now: Timestamp,
    ) -> Vec<RunId> {
        self.ended_jobs.age_from(now);
        self.loaded_at = Some(now);
        self.copies.inherit();
        self.restore_waits(now);
        let mut kills = Vec::new();
        let mut alive: BTreeSet<(u64, usize)> = BTreeSet::new();
        for info in runs.iter().filter(|it| split_run(&it.run).1 == 0) {
            let Some((number, at)) = self.jobs.locate(&info.run) else {
                if !info.phase.is_terminal() {
                    kills.push(info.run.clone());
                }
                continue;
            };
            let Some(job) = self.jobs.get_mut(&number) else {
                continue;
            };
            let Some(element) = job.elements.get_mut(at) else {
                continue;
            };
            if element.state.is_final() || element.attempt() != info.run.attempt {
                if !info.phase.is_terminal() {
                    kills.push(info.run.clone());
                }
                continue;
            }
            alive.insert((number, at));
            let current = element.current.get_or_insert_default();
            current.attempt = info.run.attempt;
            current.node.clone_from(&info.node);
            current.node_address.clone_from(&info.node_address);
            let partition = info.labels.get(crate::launch::PARTITION_LABEL);
            current.partition = partition.cloned().unwrap_or_default();
            current.agent = info
                .agent
                .map(|agent| agent.to_string())
                .unwrap_or_default();
            let start = started(&info.run);
            current.running = start.is_some();
            current.started = start.unwrap_or_else(|| warnings::launched(&info.labels));
            if element.state == State::Cancelling {
                kills.push(info.run.clone());
            } else if element.state == State::Pending {
                let limit = info.labels.get(crate::launch::TIME_LIMIT_LABEL);
                current.limit_ms = limit.and_then(|it| it.parse().ok()).unwrap_or(0);
                self.warnings.recall(job, at, info.run.attempt);
                job.started = job.started.or(start);
                job.set(at, State::Running);
                self.started.insert(number);
                self.pending.remove(number, at);
                self.schedule_warnings(number, at);
            }
        }
        self.settle_absent(&alive, now);
        self.recover_allocations(runs, now);
        self.sessions.expect_executors(&self.jobs, &alive, now);
        kills.extend(self.gangs.recover(&self.jobs, now));
        for job in self.jobs.values() {
            self.conditions.replay_parents(&self.jobs, job.number);
            self.avoidance.recall(job);
        }
        self.touch_all_demand();
        self.outbox.bump_revision();
        kills
    }

    /// Decides why each job of a recovered queue waits, so that the first answer is complete. Has
    /// the claims sent again, because the policy may have changed and nothing would end an earlier
    /// process's exclusions. A job in the backlog needs no such work, unless it is `claimed`.
    pub(crate) fn resume(&mut self, claimed: &BTreeSet<String>, now: Timestamp) {
        self.evaluate_conditions(now);
        self.take_demand();
        for job in self.jobs.values_mut() {
            let is_claimed = claimed.contains(job.name.as_str());
            if is_claimed || !(job.wait.is_backlog || job.is_over()) {
                // Or `take_demand` would skip it.
                job.wait.is_backlog = false;
                self.outbox.spec_changed(job);
            }
        }
    }

    /// Like [`Queue::resume`], for a few jobs of a longer queue. The window cannot be chosen from
    /// those alone, so the earlier process's choice stands.
    pub(crate) fn resume_part(&mut self, claimed: &BTreeSet<String>, now: Timestamp) {
        self.resume(claimed, now);
        for job in self.jobs.values_mut() {
            job.wait.is_backlog = self.window.contains(job.number) && !claimed.contains(&job.name);
        }
    }

    /// Handles elements that count as running but are unknown to the broker. They become pending
    /// again, or cancelled if a kill was requested.
    fn settle_absent(&mut self, alive: &BTreeSet<(u64, usize)>, now: Timestamp) {
        let mut absent = Vec::new();
        for job in self.jobs.values() {
            for (at, element) in job.elements.touched().iter().enumerate() {
                let open = matches!(element.state, State::Running | State::Cancelling);
                if open && !alive.contains(&(job.number, at)) {
                    absent.push((job.number, at, element.state));
                }
            }
        }
        for (number, at, state) in absent {
            if state == State::Cancelling {
                self.end(number, at, State::Cancelled, now);
            } else if let Some(job) = self.jobs.get_mut(&number) {
                job.set(at, State::Pending);
                if let Some(element) = job.elements.get_mut(at) {
                    element.current = None;
                }
                self.pending.make_ready(number, at);
            }
        }
    }
}
