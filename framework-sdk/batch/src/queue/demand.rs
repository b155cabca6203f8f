//! How many launches each job asks the masters for.

use std::collections::BTreeMap;

use mete_sdk::model::Timestamp;
use mete_sdk::{Code, RunId};

use super::Queue;
use super::window::{Outlook, position};
use crate::allocation::inventory::Node;
use crate::job::{Job, Ownership};

/// Running elements of a job whose layout is planned. Each has claims, and the broker limits those.
const MAX_ALLOCATIONS: u32 = 1_000;

impl Queue {
    /// How many elements of a job can be launched, given backoff and throttle.
    pub(super) fn wanted(&self, job: &Job) -> u32 {
        let ready = self.pending.ready_count(job.number);
        if job.blocked.is_some() || job.is_in_session() || job.ownership == Ownership::Claimed {
            return 0;
        }
        if job.spec.session.is_some() {
            if self.avoidance.is_backing_off(job.number) {
                return 0;
            }
            let ready = u32::try_from(ready).unwrap_or(u32::MAX);
            return self.sessions.executors_wanted(&self.jobs, job).min(ready);
        }
        if job.spec.gang && !self.gangs.may_start(job, ready) {
            return 0;
        }
        let is_probe = !job.spec.gang && self.avoidance.outages.is_probe(job.number);
        let ready = if is_probe { ready.min(1) } else { ready };
        job.wanted().min(u32::try_from(ready).unwrap_or(u32::MAX))
    }

    /// The run that a job with a planned layout launches next, if it may launch one now.
    pub(crate) fn next_run(&self, name: &str) -> Option<RunId> {
        let job = self.jobs.by_id(name)?;
        let may_start = job.is_planned()
            && !job.wait.is_backlog
            && self.wanted(job) > 0
            && job.counts().running < MAX_ALLOCATIONS;
        job.run(self.pending.first_ready(job.number).filter(|_| may_start)?)
    }

    /// The jobs whose demand may have changed, each with the number of launches that it wants.
    pub(crate) fn take_demand(&mut self) -> Vec<(String, u32)> {
        let mut touched = self.outbox.take_demand();
        for number in &touched {
            self.update_window(*number, None);
        }
        touched.extend(self.window.choose(self.capacity.limits.depth));
        let mut demand = Vec::new();
        for number in touched {
            let is_backlog = self.window.is_backlog(number);
            let Some(job) = self.jobs.get_mut(&number) else {
                continue;
            };
            let was_backlog = std::mem::replace(&mut job.wait.is_backlog, is_backlog);
            if was_backlog && is_backlog {
                continue;
            }
            // A job that has started still has its claim, and with it its age.
            if let Some(since) = job.wait.since.filter(|_| job.started.is_none()) {
                job.wait.claimed_since = Some(since);
                if was_backlog {
                    job.wait.credit = self.now.since(since);
                }
            }
            if was_backlog != is_backlog {
                self.outbox.bump_revision();
            }
            let job = self.jobs.get(&number);
            let wanted = |job| if is_backlog { 0 } else { self.wanted(job) };
            demand.extend(job.map(|job| (job.name.clone(), wanted(job))));
        }
        demand
    }

    /// A job with running elements always has its claim; the cluster's size bounds those.
    fn update_window(&mut self, number: u64, outlook: Option<Outlook>) {
        let waits = |job: &Job| job.counts().running == 0 && self.wanted(job) > 0;
        let waits = self.jobs.get(&number).is_some_and(waits);
        let Some(job) = self.jobs.get_mut(&number) else {
            return;
        };
        if waits {
            let since = job.started.map_or(self.now, |_| job.submitted);
            let since = *job.wait.since.get_or_insert(since);
            self.window.set(number, position(job, since), outlook);
            job.wait.is_infeasible =
                outlook.map_or(job.wait.is_infeasible, |it| it == Outlook::Infeasible);
            return;
        }
        job.wait.is_infeasible = false;
        self.window.remove(number);
        // An outage costs a job none of its age.
        let blocked = job.blocked.as_ref();
        if blocked.is_some_and(|it| it.code != Code::StartsFailing) && job.started.is_none() {
            (job.wait.since, job.wait.credit, job.wait.claimed_since) = Default::default();
        }
    }

    /// Records what the masters say about a job's claim. One of several partitions says little.
    pub(crate) fn set_outlook(&mut self, name: &str, outlook: Outlook) {
        let job = self.jobs.by_id(name);
        let job = job.filter(|it| self.window.contains(it.number));
        if let Some(job) =
            job.filter(|it| outlook != Outlook::Infeasible || it.partitions().count() < 2)
        {
            let number = job.number;
            self.update_window(number, Some(outlook));
            if self.window.is_backlog(number) {
                self.outbox.touch(number);
            }
        }
    }

    /// Has the masters judge a job in the backlog again, if they found it infeasible.
    pub(super) fn reconsider(&mut self, number: u64) {
        let job = self.jobs.get(&number);
        if job.is_some_and(|it| it.wait.is_infeasible && it.wait.is_backlog) {
            self.update_window(number, Some(Outlook::Waiting));
            self.outbox.touch(number);
        }
    }

    /// Reconsiders the infeasible backlog if one of `nodes` is not in `known`, or has changed.
    pub(super) fn reconsider_for_nodes(&mut self, known: &[Node], nodes: &[Node]) {
        let known: BTreeMap<&str, &Node> = known.iter().map(|it| (it.name.as_str(), it)).collect();
        let is_known = |node: &Node| {
            known.get(node.name.as_str()).is_some_and(|it| {
                (&it.total, &it.labels, &it.devices) == (&node.total, &node.labels, &node.devices)
            })
        };
        if !nodes.iter().all(is_known) {
            let jobs: Vec<u64> = self.window.infeasible_backlog().collect();
            jobs.into_iter().for_each(|it| self.reconsider(it));
        }
    }

    /// Keeps the age that an earlier process has given a job's claim.
    pub(crate) fn adopt_credit(&mut self, name: &str, credit: mete_sdk::model::Span) {
        if let Some(job) = self
            .jobs
            .number_of(name)
            .and_then(|it| self.jobs.get_mut(&it))
        {
            job.wait.credit = credit;
        }
    }

    /// After a restart, all jobs count as waiting since their submission.
    pub(super) fn restore_waits(&mut self, now: Timestamp) {
        self.now = now;
        for job in self.jobs.values_mut() {
            job.wait.since = Some(job.submitted);
        }
    }

    /// Marks a job's demand for recomputation.
    pub(crate) fn touch_demand(&mut self, name: &str) {
        if let Some(number) = self.jobs.number_of(name) {
            self.outbox.touch(number);
        }
    }

    /// Like [`Self::touch_demand`], and reports it even if the job remains in the backlog.
    pub(crate) fn resend_demand(&mut self, name: &str) {
        if let Some(job) = self
            .jobs
            .number_of(name)
            .and_then(|it| self.jobs.get_mut(&it))
        {
            job.wait.is_backlog = false;
            self.outbox.touch(job.number);
        }
    }

    /// Marks every job's demand for recomputation.
    pub(crate) fn touch_all_demand(&mut self) {
        self.jobs
            .values()
            .for_each(|job| self.outbox.touch(job.number));
    }

    /// Marks the demand of a job and of its session for recomputation.
    pub(super) fn demand_changed(&mut self, number: u64) {
        self.outbox.touch(number);
        if let Some(session) = self.jobs.session_of(number) {
            self.outbox.touch(session);
        }
    }
}
