//! Drives the queue without I/O, for simulations of single jobs and gangs.
//!
//! It takes the place of the event loop. The caller supplies the time and carries each call to the
//! master before it makes the next, so nothing is in flight. Nothing is stored.

use std::collections::BTreeMap;

use mete_proto::batch::v1::{JobSpec, JobState};
use mete_proto::framework::v1::Offer;
use mete_sdk::model::{Claim, ClaimId, Status, Timestamp};
use mete_sdk::{Code, ExtendedLaunch, ExtendedUpdate, RunId, TaskUpdate};

use crate::demand;
use crate::element::Attempt;
use crate::launch::LaunchTemplate;
use crate::queue::Queue;
use crate::service::check_launch;

/// The batch framework's queue.
#[derive(Debug, Default)]
pub struct SimulatedQueue {
    queue: Queue,
    /// Each job's claim as the master has it, and the launches that count against it.
    claims: BTreeMap<String, (Claim, u32)>,
}

/// What the queue needs from the master, and which jobs have ended.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Changes {
    /// Runs to kill.
    pub kills: Vec<RunId>,
    /// Claims to declare.
    pub upsert: Vec<Claim>,
    /// Claims to withdraw.
    pub remove: Vec<ClaimId>,
    /// The id and final state of each job that has ended.
    pub ended: Vec<(String, JobState)>,
    /// The queue's next timer.
    pub next: Option<Timestamp>,
}

impl SimulatedQueue {
    /// Adds a job and returns its id, which is also that of its claim.
    ///
    /// # Errors
    /// The code with which the framework refuses it.
    pub fn submit(&mut self, spec: JobSpec, now: Timestamp) -> Result<String, Code> {
        let submitted =
            check_launch(&spec).and_then(|()| self.queue.submit(spec, String::new(), now));
        submitted.map(|it| it.name).map_err(|refused| refused.code)
    }

    /// Drops a job that has ended, or whose claim the master refuses.
    pub fn remove(&mut self, job: &str) {
        self.claims.remove(job);
        if let Ok(number) = self.queue.find(job).map(|job| job.number) {
            self.queue.withdraw(number);
        }
    }

    /// Runs the timers, and takes the changes since the last call.
    pub fn poll(&mut self, now: Timestamp) -> Changes {
        let mut changes = Changes {
            next: self.queue.tick(now),
            kills: self.queue.take_kills(),
            ..Changes::default()
        };
        self.queue.take_changed_specs();
        for (name, wanted) in self.queue.take_demand() {
            let Ok(job) = self.queue.find(&name) else {
                continue;
            };
            let (declared, launched) = self.claims.remove(&name).unzip();
            let launched = launched.unwrap_or(0);
            let count = launched.saturating_add(wanted);
            if job.is_over() || count == 0 {
                changes.remove.extend(declared.map(|claim| claim.id));
                changes
                    .ended
                    .extend(job.is_over().then(|| (name, job.state())));
            } else if let Ok(claim) = demand::claim(job, count, self.queue.priority(job), false) {
                if declared.as_ref() != Some(&claim) {
                    changes.upsert.push(claim.clone());
                }
                self.claims.insert(name, (claim, launched));
            }
        }
        changes.ended.iter().for_each(|(job, _)| self.remove(job));
        changes
    }

    /// The launches for the slots of one job, each of which is given as its offer.
    pub fn launch(&mut self, job: &str, slots: &[&Offer], now: Timestamp) -> Vec<ExtendedLaunch> {
        let Ok(template) = self.queue.find(job).map(LaunchTemplate::of) else {
            return Vec::new();
        };
        let attempts = slots.iter().map(|offer| Attempt {
            node: offer.node.clone(),
            agent: offer.agent_id.clone(),
            ..Attempt::default()
        });
        // A single job starts like a gang of one.
        let starts = self.queue.start_gang(job, attempts.collect());
        let launches = starts.iter().zip(slots);
        launches
            .map(|(start, offer)| template.launch(start, &offer.node, now))
            .collect()
    }

    /// Records the master's verdict on a launch.
    pub fn settle(&mut self, job: &str, run: &RunId, is_launched: bool, now: Timestamp) {
        if is_launched {
            self.queue.launched(run, now);
            if let Some((_, launched)) = self.claims.get_mut(job) {
                *launched = launched.saturating_add(1);
            }
        } else {
            self.queue.refused(run, now);
        }
        self.queue.touch_demand(job);
    }

    /// Applies a task's status.
    pub fn update(&mut self, status: Status, now: Timestamp) {
        let base = TaskUpdate {
            task: status.run.task,
            attempt: status.run.attempt,
            sequence: status.sequence,
            phase: status.phase,
            reason: status.reason,
            message: status.message,
            source: status.source,
            at: status.at,
            exit: status.exit,
            usage: status.usage,
            coalesced: status.coalesced,
            agent: None,
            claim: None,
        };
        self.queue.update(&ExtendedUpdate::from(base), now);
    }
}
