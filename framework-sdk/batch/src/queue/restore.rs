//! The queue after a restore from a backup: job numbers jump ahead, the queue may be held, and
//! elements that ended after the backup take their results from the history database and their nodes.

use std::collections::BTreeMap;

use mete_proto::batch::v1::{AllocatedNode, NumbersRecord};
use mete_sdk::model::Timestamp;
use mete_sdk::{Code, RunId, TaskPhase, TaskUpdate};
use prost::Message as _;

use super::Queue;
use crate::allocation::{node_of, split_run};
use crate::job::element::{Attempt, State};
use crate::job::table::JobTable;
use crate::job::{Blocked, Job};

pub(crate) const NUMBERS_KEY: &str = "numbers";

const MIN_JUMP: u64 = 1_000_000;

/// The jump grows with the backup's age, so a second restore of it passes the first one's numbers.
const MS_PER_NUMBER: u64 = 100;

/// Slurm's tools expect job ids of 32 bits.
const MAX_JUMP: u64 = 100_000_000;

#[derive(Debug, Default)]
pub(crate) struct Restore {
    /// The time of the last restore; 0 = none.
    at: Timestamp,
    is_held: bool,
    /// The numbers have jumped since the last write.
    must_store: bool,
}

impl Restore {
    pub(super) fn blocked(&self) -> Option<Blocked> {
        self.is_held.then(|| Blocked {
            code: Code::QueueHeld,
            detail: "the queue is held after a restore, until an operator releases it".to_owned(),
            never_met: false,
            unmet: None,
            open: Vec::new(),
            failed: Vec::new(),
            owner_blocked: false,
        })
    }

    pub(super) fn take_record(&mut self, jobs: &JobTable) -> Option<(Vec<u8>, Vec<u8>)> {
        let record = NumbersRecord {
            last_number: jobs.last_number(),
            restored_ms: self.at.0,
        };
        std::mem::take(&mut self.must_store).then(|| (NUMBERS_KEY.into(), record.encode_to_vec()))
    }

    /// Continues the stored numbering, once all jobs are loaded. Returns whether this is the first
    /// load since a restore.
    fn read_numbers(
        &mut self,
        jobs: &mut JobTable,
        record: &[u8],
        restored: Option<Timestamp>,
    ) -> bool {
        let record = NumbersRecord::decode(record).unwrap_or_default();
        jobs.skip_to(record.last_number);
        self.at = Timestamp(record.restored_ms);
        let Some(at) = restored.filter(|at| *at != self.at) else {
            return false;
        };
        let newest = jobs.values().next_back();
        let age = newest.map_or(0, |job| at.since(job.submitted).0);
        let jump = MIN_JUMP.saturating_add(age / MS_PER_NUMBER).min(MAX_JUMP);
        jobs.skip_to(jobs.next_number().saturating_add(jump));
        (self.at, self.must_store) = (at, true);
        true
    }

    pub(crate) fn is_held(&self) -> bool {
        self.is_held
    }
}

/// Whether a recalled status can stand as its element's result.
fn is_result(job: &Job, end: &TaskUpdate) -> bool {
    let has_failed = end.phase == TaskPhase::Failed && end.exit.is_some() && !job.spec.gang;
    end.phase == TaskPhase::Finished || has_failed
}

/// Whether a recalled status shows that a `--no-requeue` job may have run.
fn forbids_rerun(job: &Job, end: &TaskUpdate) -> bool {
    let was_live = matches!(
        end.phase,
        TaskPhase::Running | TaskPhase::Finishing | TaskPhase::Lost
    );
    (was_live || end.exit.is_some()) && job.spec.ends.as_ref().is_some_and(|it| it.no_requeue)
}

/// The nodes of a recalled allocation. Their amounts are estimates, because its layout is lost.
fn recalled_nodes(
    job: &Job,
    first: &Attempt,
    others: &BTreeMap<usize, Attempt>,
) -> Vec<AllocatedNode> {
    let count = u32::try_from(others.len() + 1).unwrap_or(u32::MAX);
    let tasks = job.requested().tasks.div_ceil(count);
    let shape = job.spec.shape.clone().unwrap_or_default();
    let all = std::iter::once(first).chain(others.values());
    all.map(|it| AllocatedNode {
        node: it.node.clone(),
        agent_id: it.agent.clone(),
        node_address: it.node_address.clone(),
        ..node_of(&job.spec, &shape, Some(tasks))
    })
    .collect()
}

/// The pending element that a run or its companion belongs to.
pub(crate) fn awaits_end(jobs: &JobTable, run: &RunId) -> Option<(u64, usize)> {
    let (number, at) = jobs.locate(&split_run(run).0)?;
    let job = jobs.get(&number)?;
    let element = job.elements.get(at)?;
    let applies = element.state == State::Pending
        && (element.attempt()..=u8::MAX.into()).contains(&run.attempt)
        && job.spec.session.is_none();
    applies.then_some((number, at))
}

impl Queue {
    /// See [`Restore::read_numbers`].
    pub(crate) fn read_numbers(&mut self, record: &[u8], restored: Option<Timestamp>) -> bool {
        self.restore.read_numbers(&mut self.jobs, record, restored)
    }

    pub(crate) fn set_held(&mut self, is_held: bool) {
        self.restore.is_held = is_held;
        for job in self.jobs.values() {
            self.conditions.add(job);
        }
    }

    /// Takes the results that the history database has of a job, where the queue has none.
    pub(crate) fn recall_archived(&mut self, archived: &Job, now: Timestamp) {
        let number = archived.number;
        // A session's elements are executors, and a gang's have no results until it has ended.
        let Some(job) = self.jobs.get_mut(&number).filter(|it| {
            it.submitted == archived.submitted
                && it.spec.session.is_none()
                && (archived.is_over() || !it.spec.gang)
        }) else {
            return;
        };
        job.started = job.started.or(archived.started);
        let has_lost_outputs = job.is_in_session() && job.spec.reuse == 0;
        let (mut ran, mut unstarted) = (Vec::new(), BTreeMap::<State, Vec<usize>>::new());
        for (at, (own, later)) in job
            .elements
            .iter()
            .zip(archived.elements.iter())
            .enumerate()
        {
            if own.state.is_final() || !later.state.is_final() {
                continue;
            }
            if later.attempts > own.attempts {
                ran.push((at, later));
            } else if later.attempts == own.attempts
                && own.state == State::Pending
                && later.state != State::Completed
            {
                unstarted.entry(later.state).or_default().push(at);
            }
        }
        // These ends have been mailed.
        let sends_mail = self.mails.set_enabled(false);
        for (at, later) in ran {
            let job = self.jobs.get_mut(&number);
            if let Some(job) = job {
                let is_live = job
                    .elements
                    .get(at)
                    .is_some_and(|it| it.state != State::Pending);
                self.outbox.kill(job.run(at).filter(|_| is_live));
                if let Some(element) = job.elements.get_mut(at) {
                    // `end` counts the last attempt.
                    (element.attempts, element.requeues, element.exit) =
                        (later.attempts - 1, later.requeues, later.exit);
                    let current = element
                        .current
                        .insert(later.current.clone().unwrap_or_default());
                    current.attempt = later.attempts.into();
                    if has_lost_outputs {
                        "its output was lost in a restore".clone_into(&mut current.message);
                    }
                }
            }
            self.end(number, at, later.state, now);
        }
        for (state, positions) in unstarted {
            self.end_pending(
                (number, positions),
                state,
                None,
                archived.ended.unwrap_or(now),
            );
        }
        self.mails.set_enabled(sends_mail);
    }

    /// Applies the ends of attempts that began after the backup. A gang needs those of all ranks.
    /// A `--no-requeue` element that began and has no result is lost.
    pub(crate) fn recall(&mut self, ends: Vec<(Attempt, TaskUpdate)>, now: Timestamp) {
        let mut by_job: BTreeMap<u64, BTreeMap<usize, (Attempt, TaskUpdate)>> = BTreeMap::new();
        let mut companions: BTreeMap<RunId, BTreeMap<usize, Attempt>> = BTreeMap::new();
        for (placement, mut end) in ends {
            end.at = self.jobs.local_time(&end, now);
            let (first, rank) = split_run(&end.run());
            if rank > 0 {
                companions.entry(first).or_default().insert(rank, placement);
            } else if let Some((number, at)) = awaits_end(&self.jobs, &first)
                && let Some(job) = self.jobs.get(&number)
                && (is_result(job, &end) || forbids_rerun(job, &end))
            {
                let latest = by_job.entry(number).or_default();
                if latest.get(&at).is_none_or(|it| it.1.attempt < end.attempt) {
                    latest.insert(at, (placement, end));
                }
            }
        }
        for (number, mut ends) in by_job {
            let Some(job) = self.jobs.get_mut(&number) else {
                continue;
            };
            let is_partial = job.spec.gang && job.elements.len() != ends.len();
            if is_partial && !ends.values().any(|(_, end)| forbids_rerun(job, end)) {
                continue;
            }
            for (at, (placement, end)) in &mut ends {
                if is_partial || !is_result(job, end) {
                    let lost = &mut *end;
                    (lost.phase, lost.reason) = (TaskPhase::Lost, Some(Code::NotOnNode));
                    "it started after the restored backup, and must not run twice"
                        .clone_into(&mut lost.message);
                }
                if let Some(others) = companions.get(&end.run()) {
                    placement.nodes = recalled_nodes(job, placement, others);
                }
                if let Some(element) = job.elements.get_mut(*at) {
                    // Why the attempts in between ended is unknown, so they use no retries.
                    let skipped = end.attempt.saturating_sub(element.attempt());
                    let skipped = u8::try_from(skipped).unwrap_or(0);
                    element.attempts = element.attempts.saturating_add(skipped);
                    element.requeues = element.requeues.saturating_add(skipped);
                    element.current = Some(Box::new(placement.clone()));
                }
                job.set(*at, State::Running);
                self.pending.remove(number, *at);
            }
            for (_, end) in ends.values() {
                self.apply(end, now);
            }
        }
    }
}
