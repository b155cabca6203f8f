//! The queue after a restore from a backup: job numbers jump ahead, the queue may be held, and
//! elements that ended after the backup take their results from their nodes.

use std::borrow::Cow;
use std::collections::BTreeMap;

use mete_proto::batch::v1::NumbersRecord;
use mete_sdk::model::Timestamp;
use mete_sdk::{Code, ExtendedUpdate, TaskPhase};
use prost::Message as _;

use super::Queue;
use super::table::JobTable;
use crate::element::{Attempt, State};
use crate::job::Blocked;

pub(crate) const NUMBERS_KEY: &str = "numbers";

const MIN_JUMP: u64 = 1_000_000;

/// The jump grows with the backup's age, so a second restore of it passes the first one's numbers.
const MS_PER_NUMBER: u64 = 100;

/// Slurm's tools expect job ids of 32 bits.
const MAX_JUMP: u64 = 100_000_000;

#[derive(Debug, Default)]
pub(super) struct Restore {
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
}

impl Queue {
    /// Continues the stored numbering, once all jobs are loaded. Returns whether this is the first
    /// load since a restore.
    pub(crate) fn read_numbers(&mut self, record: &[u8], restored: Option<Timestamp>) -> bool {
        let record = NumbersRecord::decode(record).unwrap_or_default();
        self.jobs.skip_to(record.last_number);
        self.restore.at = Timestamp(record.restored_ms);
        let Some(at) = restored.filter(|at| *at != self.restore.at) else {
            return false;
        };
        let newest = self.jobs.values().next_back();
        let age = newest.map_or(0, |job| at.since(job.submitted).0);
        let jump = MIN_JUMP.saturating_add(age / MS_PER_NUMBER).min(MAX_JUMP);
        self.jobs
            .skip_to(self.jobs.next_number().saturating_add(jump));
        (self.restore.at, self.restore.must_store) = (at, true);
        true
    }

    pub(crate) fn is_held(&self) -> bool {
        self.restore.is_held
    }

    pub(crate) fn set_held(&mut self, is_held: bool) {
        self.restore.is_held = is_held;
        for job in self.jobs.values() {
            self.conditions.add(job);
        }
    }

    /// A job that exits after an eviction warning is unfinished, and a restore forgets the warnings.
    /// So the recalled exit of a job with `--signal` counts as a loss.
    pub(super) fn distrust_recalled<'a>(
        &self,
        update: &'a ExtendedUpdate,
    ) -> Cow<'a, ExtendedUpdate> {
        let mut update = Cow::Borrowed(update);
        if update.coalesced
            && update.at < self.restore.at
            && matches!(update.phase, TaskPhase::Finished | TaskPhase::Failed)
            && let Some((number, _)) = self.jobs.locate(&update.run())
            && self
                .jobs
                .get(&number)
                .is_some_and(|job| job.spec.warning.is_some())
        {
            let lost = &mut update.to_mut().base;
            (lost.phase, lost.reason) = (TaskPhase::Lost, Some(Code::NotOnNode));
            "it ended after the backup, possibly on a warning signal".clone_into(&mut lost.message);
        }
        update
    }

    /// The pending element that this exit belongs to.
    pub(crate) fn awaits_end(&self, end: &ExtendedUpdate) -> Option<(u64, usize)> {
        let (number, at) = self.jobs.locate(&end.run())?;
        let job = self.jobs.get(&number)?;
        let element = job.elements.get(at)?;
        let has_failed = end.phase == TaskPhase::Failed && end.exit.is_some() && !job.spec.gang;
        let applies = (end.phase == TaskPhase::Finished || has_failed)
            && element.state == State::Pending
            && (element.attempt()..=u8::MAX.into()).contains(&end.attempt)
            && job.spec.session.is_none()
            && job.spec.warning.is_none();
        applies.then_some((number, at))
    }

    /// Applies the ends of attempts that began after the backup. A gang needs those of all ranks.
    pub(crate) fn recall(&mut self, ends: Vec<(Attempt, ExtendedUpdate)>, now: Timestamp) {
        let mut by_job: BTreeMap<u64, BTreeMap<usize, (Attempt, ExtendedUpdate)>> = BTreeMap::new();
        for (placement, mut end) in ends {
            end.base.at = self.local_time(&end, now);
            if let Some((number, at)) = self.awaits_end(&end) {
                let latest = by_job.entry(number).or_default();
                if latest.get(&at).is_none_or(|it| it.1.attempt < end.attempt) {
                    latest.insert(at, (placement, end));
                }
            }
        }
        for (number, ends) in by_job {
            let job = self.jobs.get_mut(&number);
            let Some(job) = job.filter(|it| !it.spec.gang || it.elements.len() == ends.len())
            else {
                continue;
            };
            for (at, (placement, end)) in &ends {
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
