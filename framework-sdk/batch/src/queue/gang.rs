//! Gang scheduling: jobs whose elements run together or not at all.
//!
//! A gang starts in one accept. If a member is lost or retried, the others are killed and all
//! restart. If a member fails permanently, the others are cancelled.
//!
//! An elastic gang has a minimum size. Further members join when resources allow, and lost ones
//! rejoin while the others keep running. It restarts only after staying below the minimum too long.

use std::collections::BTreeSet;

use mete_common::clock::Step;
use mete_sdk::RunId;
use mete_sdk::model::{Span, Timestamp};

use crate::job::Job;
use crate::job::outbox::Outbox;
use crate::job::table::JobTable;
use crate::refused::Refused;

/// A gang must fit in one accept.
const MAX_GANG_SIZE: usize = 10_000;

/// How long an elastic gang may stay below its minimum, in milliseconds.
const BELOW_MINIMUM_TIMEOUT: u64 = 60_000;

/// Validates a job's gang settings.
pub(super) fn check(job: &Job) -> Result<(), Refused> {
    let (spec, all) = (&job.spec, job.elements.len());
    let min = usize::try_from(spec.gang_min).unwrap_or(usize::MAX);
    if !spec.gang && min == 0 {
        return Ok(());
    }
    if !spec.gang {
        let detail = "only a gang can have a minimum size";
        return Err(Refused::field("spec.gang_min", detail));
    }
    if spec.throttle > 0 {
        let detail = "a gang cannot be throttled";
        return Err(Refused::field("spec.throttle", detail));
    }
    if all > MAX_GANG_SIZE || job.throttle > 0 {
        let detail = format!("a gang has at most {MAX_GANG_SIZE} elements and no throttle");
        return Err(Refused::field("spec.array", detail));
    }

    if job.depends.is_per_element() {
        let detail = "a gang cannot use an aftercorr dependency";
        return Err(Refused::field("spec.conditions.dependency", detail));
    }
    if min > all {
        let detail = format!("the gang's minimum of {min} exceeds its {all} elements");
        return Err(Refused::field("spec.gang_min", detail));
    }
    Ok(())
}

pub(super) fn running(job: &Job) -> usize {
    usize::try_from(job.counts().running).unwrap_or(usize::MAX)
}

/// The state of elastic gangs that have fallen below their minimum.
#[derive(Debug, Default)]
pub(super) struct Gangs {
    /// When each of them is restarted unless it has recovered.
    repairs: BTreeSet<(Timestamp, u64)>,
    /// Those that are being stopped for a restart.
    stopping: BTreeSet<u64>,
}

impl Gangs {
    pub(super) fn clock_stepped(&mut self, step: Step) {
        let repairs = self.repairs.iter();
        self.repairs = repairs
            .map(|&(when, job)| (step.apply(when), job))
            .collect();
    }

    pub(super) fn forget(&mut self, number: u64) {
        self.stopping.remove(&number);
    }

    /// Whether `ready` elements suffice to start or join a gang.
    pub(super) fn may_start(&self, job: &Job, ready: usize) -> bool {
        if !job.is_elastic() {
            return ready == job.elements.len();
        }
        !self.stopping.contains(&job.number) && ready.saturating_add(running(job)) >= job.min_size()
    }

    /// Whether the gang continues without a lost member. Starts the timer if it is below its
    /// minimum.
    pub(super) fn survives(&mut self, jobs: &JobTable, number: u64, now: Timestamp) -> bool {
        let Some(job) = jobs.get(&number).filter(|job| job.is_elastic()) else {
            return false;
        };
        if running(job) == 0 {
            self.stopping.remove(&number);
            return false;
        }
        if running(job) < job.min_size() {
            self.repair(number, now);
        }
        true
    }

    fn repair(&mut self, number: u64, now: Timestamp) {
        let mut known = self.repairs.iter().map(|(_, job)| *job);
        if !self.stopping.contains(&number) && !known.any(|job| job == number) {
            let until = now.after(Span(BELOW_MINIMUM_TIMEOUT));
            self.repairs.insert((until, number));
        }
    }

    /// Kills the gangs that stayed below their minimum for too long. Returns the next timer.
    pub(super) fn expire(
        &mut self,
        jobs: &JobTable,
        outbox: &mut Outbox,
        now: Timestamp,
    ) -> Option<Timestamp> {
        while let Some((when, number)) = self.repairs.first().copied() {
            if when > now {
                return Some(when);
            }
            self.repairs.pop_first();
            let job = jobs.get(&number);
            let job = job.filter(|job| (1..job.min_size()).contains(&running(job)));
            if let Some(job) = job {
                outbox.kill(job.running());
                self.stopping.insert(number);
                outbox.touch(number);
            }
        }
        None
    }

    /// After a restart, returns the runs of partly running gangs, which must be killed. Elastic
    /// gangs get time to recover.
    pub(super) fn recover(&mut self, jobs: &JobTable, now: Timestamp) -> Vec<RunId> {
        let gangs = jobs.values().filter(|job| job.is_elastic());
        let short = gangs.filter(|job| (1..job.min_size()).contains(&running(job)));
        short.for_each(|job| self.repair(job.number, now));
        let gangs = jobs
            .values()
            .filter(|job| job.spec.gang && !job.is_elastic());
        let parts = gangs.filter(|job| job.counts().pending > 0 && job.counts().running > 0);
        parts.flat_map(Job::running).collect()
    }
}
