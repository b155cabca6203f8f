//! Drives the queue without I/O, for simulations of single jobs, arrays and gangs.
//!
//! It takes the place of the event loop. The caller supplies the time and carries each call to the
//! master before it makes the next, so nothing is in flight. Nothing is stored.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mete_common::hostlist::sort_key;
use mete_proto::batch::v1::{JobSpec, JobState};
use mete_proto::framework::v1::Offer;
use mete_sdk::model::constraints::NODE;
use mete_sdk::model::policy::Policy;
use mete_sdk::model::{Claim, ClaimId, Inventory, Status, Timestamp};
use mete_sdk::{Code, Launch, RunId, TaskUpdate};

use crate::admission::{Admission, Waived};
use crate::allocation::inventory::Node;
use crate::job::Job;
use crate::job::element::Attempt;
use crate::launch::LaunchTemplate;
use crate::launch::demand;
use crate::queue::{Limits, Outlook, Queue, check_launch};

/// A job's claims by id, as the master has them, and the launches that count against each.
type Claims = BTreeMap<String, (Claim, u32)>;

/// The batch framework's queue.
#[derive(Debug, Default)]
pub struct SimulatedQueue {
    queue: Queue,
    /// Sorted by name.
    nodes: Vec<Node>,
    /// By job.
    claims: BTreeMap<String, Claims>,
    reclaiming: BTreeSet<String>,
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

/// The job of a claim. A job has one claim for each of its partitions.
#[must_use]
pub fn job_of(claim: &str) -> &str {
    claim.split_once('+').map_or(claim, |(job, _)| job)
}

impl SimulatedQueue {
    /// An empty queue for a cluster with this policy and these named nodes.
    pub fn new<'a>(
        policy: Arc<Policy>,
        nodes: impl Iterator<Item = (&'a str, &'a Inventory)>,
    ) -> Self {
        let node = |(name, inventory): (&str, &Inventory)| {
            let mut labels = inventory.labels.clone();
            labels.insert(NODE.to_owned(), name.to_owned());
            Node {
                name: name.to_owned(),
                labels,
                devices: inventory.devices.clone(),
                total: inventory.total.clone(),
                free: inventory.total.clone(),
                is_ready: true,
                ..Node::default()
            }
        };
        let mut queue = Self {
            nodes: nodes.map(node).collect(),
            ..Self::default()
        };
        queue
            .nodes
            .sort_by(|a, b| sort_key(&a.name).cmp(&sort_key(&b.name)));
        queue.queue.set_policy(policy);
        queue
    }

    /// Adds the job of a user who is in these groups, and returns its id.
    ///
    /// # Errors
    /// The code and the message with which the framework refuses it.
    pub fn submit(
        &mut self,
        mut spec: JobSpec,
        groups: &[String],
        now: Timestamp,
    ) -> Result<String, (Code, String)> {
        let admission = Admission {
            policy: self.queue.policy.current(),
            groups,
            nodes: &self.nodes,
            waived: Waived::default(),
            check_queued: &|rules, spec, elements| {
                self.queue.policy.check_queued(rules, spec, elements)
            },
        };
        let admitted = admission.admit(&mut spec);
        let checked = admitted.and_then(|_| check_launch(&spec));
        let submitted = checked.and_then(|()| self.queue.submit(spec, String::new(), now));
        submitted
            .map(|it| it.name)
            .map_err(|it| (it.code, it.detail))
    }

    /// Drops a job that has ended or that the master refuses. Returns its claims.
    pub fn remove(&mut self, job: &str) -> Vec<ClaimId> {
        if let Ok(number) = self.queue.find(job).map(|job| job.number) {
            self.queue.withdraw(number);
        }
        let claims = self.claims.remove(job).unwrap_or_default();
        claims.into_values().map(|(claim, _)| claim.id).collect()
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
            match self.queue.find(&name) {
                Ok(job) if job.is_over() => {
                    changes.ended.push((name.clone(), job.state()));
                    changes.remove.extend(self.remove(&name));
                }
                Ok(job) => {
                    let claims = self.claims.entry(name).or_default();
                    update_claims(claims, job, wanted, &mut changes);
                }
                Err(_) => {}
            }
        }
        changes
    }

    /// Sets how many waiting jobs have claims.
    pub fn set_depth(&mut self, depth: usize) {
        self.queue.set_limits(Limits {
            depth,
            ..Limits::default()
        });
    }

    /// Sets the jobs for which the master is freeing resources.
    pub fn set_reclaiming(&mut self, jobs: BTreeSet<String>) {
        for job in self.reclaiming.difference(&jobs) {
            self.queue.set_outlook(job, Outlook::Waiting);
        }
        for job in &jobs {
            self.queue.set_outlook(job, Outlook::Reclaiming);
        }
        self.reclaiming = jobs;
    }

    /// What the framework would send for a forecast of start times.
    #[must_use]
    pub fn forecast_request(
        &self,
        now: Timestamp,
    ) -> mete_proto::explain::v1::ForecastStartsRequest {
        self.queue.forecast_request(None, now)
    }

    /// Whether a job waits in several partitions, so that it may get more offers than it needs.
    #[must_use]
    pub fn has_choice(&self, job: &str) -> bool {
        self.claims.get(job).is_some_and(|claims| claims.len() > 1)
    }

    /// The launches for the slots of one claim, each of which is given as its offer.
    pub fn launch(&mut self, claim: &str, slots: &[&Offer], now: Timestamp) -> Vec<Launch> {
        let name = job_of(claim);
        let Ok(job) = self.queue.find(name) else {
            return Vec::new();
        };
        let mut targets = job.open_targets().into_iter();
        let Some(target) = targets.find(|it| it.claim_id(name) == claim) else {
            return Vec::new();
        };
        let template = LaunchTemplate::of(job);
        let attempts = slots.iter().map(|offer| Attempt {
            partition: target.partition.clone(),
            node: offer.node.clone(),
            agent: offer.agent_id.clone(),
            ..Attempt::default()
        });
        // Other jobs start like a gang with a minimum of one.
        let starts = self.queue.start_gang(name, attempts.collect());
        let launches = starts.iter().zip(slots);
        launches
            .map(|(start, offer)| template.launch(start, &offer.node, now))
            .collect()
    }

    /// Records the master's verdict on a launch.
    pub fn settle(&mut self, claim: &str, run: &RunId, is_launched: bool, now: Timestamp) {
        let job = job_of(claim);
        if is_launched {
            self.queue.launched(run, now);
            if let Some((_, launched)) = self.claims.get_mut(job).and_then(|it| it.get_mut(claim)) {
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
            details: Default::default(),
        };
        self.queue.update(&base, now);
    }
}

/// Makes the claim for each of a job's open partitions ask for `wanted` more launches.
fn update_claims(claims: &mut Claims, job: &Job, wanted: u32, changes: &mut Changes) {
    for target in job.targets() {
        let id = target.claim_id(&job.name);
        let (declared, launched) = claims.remove(&id).unzip();
        let launched = launched.unwrap_or(0);
        let count = launched.saturating_add(if target.is_open { wanted } else { 0 });
        if count == 0 {
            changes.remove.extend(declared.map(|claim| claim.id));
        } else if let Ok(claim) = demand::checked(demand::claim_in(job, &target, count)) {
            if declared.as_ref() != Some(&claim) {
                changes.upsert.push(claim.clone());
            }
            claims.insert(id, (claim, launched));
        }
    }
}
