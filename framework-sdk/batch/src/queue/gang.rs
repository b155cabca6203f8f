//! Gang scheduling: jobs whose elements run together or not at all.
//!
//! A gang starts in one accept. If a member is lost or retried, the others are killed and all
//! restart. If a member fails permanently, the others are cancelled.
//!
//! An elastic gang has a minimum size. Further members join when resources allow, and lost ones
//! rejoin while the others keep running. It restarts only after staying below the minimum too long.

use mete_sdk::RunId;
use mete_sdk::model::Timestamp;

use super::select::run_of;
use super::{Queue, Refused, Start};
use crate::dependency::{After, Condition};
use crate::element::{Attempt, State};
use crate::job::Job;
use crate::retry::Next;

/// A gang must fit in one accept.
const MAX_GANG_SIZE: usize = 10_000;

/// How long an elastic gang may stay below its minimum, in milliseconds.
const BELOW_MINIMUM_TIMEOUT: u64 = 60_000;

/// Validates a job's gang settings.
pub(super) fn check(job: &Job) -> Result<(), Refused> {
    let (spec, all) = (&job.spec, job.elements.len());
    let least = usize::try_from(spec.gang_min).unwrap_or(usize::MAX);
    if !spec.gang && least == 0 {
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
    let by_index = |condition: &Condition| {
        let corresponding = After::Corresponding;
        matches!(condition, Condition::Job { after, .. } if *after == corresponding)
    };
    if job.depends.conditions.iter().any(by_index) {
        let detail = "a gang cannot use an aftercorr dependency";
        return Err(Refused::field("spec.conditions.dependency", detail));
    }
    if least > all {
        let detail = format!("the gang's minimum of {least} exceeds its {all} elements");
        return Err(Refused::field("spec.gang_min", detail));
    }
    Ok(())
}

/// The number of running elements.
fn running(job: &Job) -> usize {
    usize::try_from(job.counts().running).unwrap_or(usize::MAX)
}

impl Queue {
    /// Whether `ready` elements suffice to start or join a gang.
    pub(super) fn may_start(&self, job: &Job, ready: usize) -> bool {
        if !job.is_elastic() {
            return ready == job.elements.len();
        }
        !self.stopping.contains(&job.number) && ready.saturating_add(running(job)) >= job.min_size()
    }

    /// Starts as many ranks as there are places, in rank order, or none if the gang would stay
    /// below its minimum.
    pub fn start_gang(&mut self, name: &str, places: Vec<Attempt>) -> Vec<Start> {
        let Ok(job) = self.find(name) else {
            return Vec::new();
        };
        let wanted = usize::try_from(self.wanted(job)).unwrap_or(usize::MAX);
        let started = places.len().min(wanted);
        if started.saturating_add(running(job)) < job.min_size() {
            return Vec::new();
        }
        let number = job.number;
        let places = places.into_iter().take(started);
        places
            .filter_map(|place| self.start(number, place))
            .collect()
    }

    /// Applies the end of one member to the rest of its gang.
    pub(super) fn follow_gang(&mut self, number: u64, next: Next, now: Timestamp) {
        if !self.jobs.get(&number).is_some_and(|job| job.spec.gang) {
            return;
        }
        let launches = |job: &Job| job.spec.launcher;
        let anew = match next {
            // The launcher has finished, so the placeholders are cancelled.
            Next::Final(State::Completed) if self.jobs.get(&number).is_some_and(launches) => false,
            Next::Final(State::Completed) => return self.end_unneeded(number, now),
            Next::Final(_) => false,
            Next::Again { .. } => true,
        };
        if anew && self.goes_on(number, now) {
            return;
        }
        let Some(job) = self.jobs.get(&number) else {
            return;
        };
        let others: Vec<(usize, State)> = job
            .elements
            .iter()
            .enumerate()
            .map(|(at, element)| (at, element.state))
            .collect();
        for (at, state) in others {
            match state {
                State::Running => {
                    if let Some(job) = self.jobs.get_mut(&number) {
                        if !anew {
                            job.set(at, State::Cancelling);
                        }
                        self.kills.extend(run_of(job, at));
                    }
                    self.changed(number, at);
                }
                // It completed, but the whole gang restarts.
                State::Completed if anew => self.wait_again(number, at, now),
                State::Pending if !anew => self.end(number, at, State::Cancelled, now),
                State::Pending
                | State::Cancelling
                | State::Completed
                | State::Failed
                | State::Timeout
                | State::Cancelled
                | State::NodeFail
                | State::OutOfMemory
                | State::Deadline
                | State::Evicted => {}
            }
        }
    }

    /// Whether the gang continues without a lost member. Starts the timer if it is below its
    /// minimum.
    fn goes_on(&mut self, number: u64, now: Timestamp) -> bool {
        let Some(job) = self.jobs.get(&number).filter(|job| job.is_elastic()) else {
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
            let until = Timestamp(now.0.saturating_add(BELOW_MINIMUM_TIMEOUT));
            self.repairs.insert((until, number));
        }
    }

    /// Kills the gangs that stayed below their minimum for too long. Returns the next timer.
    pub(super) fn expire_gangs(&mut self, now: Timestamp) -> Option<Timestamp> {
        while let Some((when, number)) = self.repairs.first().copied() {
            if when > now {
                return Some(when);
            }
            self.repairs.pop_first();
            let job = self.jobs.get(&number);
            let job = job.filter(|job| (1..job.min_size()).contains(&running(job)));
            if let Some(job) = job {
                let elements = job.elements.iter().enumerate();
                let left = elements.filter(|(_, element)| element.state == State::Running);
                self.kills
                    .extend(left.filter_map(|(at, _)| run_of(job, at)));
                self.stopping.insert(number);
                self.dirty_demand.insert(number);
            }
        }
        None
    }

    /// Cancels the pending members of an elastic gang once its last running member has completed.
    fn end_unneeded(&mut self, number: u64, now: Timestamp) {
        let job = self.jobs.get(&number);
        let Some(job) = job.filter(|job| job.is_elastic() && running(job) == 0) else {
            return;
        };
        let elements = job.elements.iter().enumerate();
        let waiting = elements.filter(|(_, element)| element.state == State::Pending);
        let waiting: Vec<usize> = waiting.map(|(at, _)| at).collect();
        for at in waiting {
            self.end(number, at, State::Cancelled, now);
        }
    }

    /// The rank, node and node address of each running member.
    #[must_use]
    pub fn ranks(&self, name: &str) -> Vec<(usize, String, String)> {
        let elements = self.find(name).map(|job| job.elements.iter().enumerate());
        let elements = elements.into_iter().flatten();
        let running = elements.filter(|(_, element)| element.state == State::Running);
        running
            .map(|(rank, element)| {
                let place = element.present.as_deref().cloned().unwrap_or_default();
                (rank, place.node, place.node_address)
            })
            .collect()
    }

    pub(super) fn wait_again(&mut self, number: u64, at: usize, now: Timestamp) {
        if let Some(job) = self.jobs.get_mut(&number) {
            job.set(at, State::Pending);
            job.ended = None;
        }
        self.delayed.insert((now, number, at));
        self.enter_session(number);
        self.changed(number, at);
    }

    /// After a restart, returns the runs of partly running gangs, which must be killed. Elastic
    /// gangs get time to recover.
    pub(super) fn recover_gangs(&mut self, now: Timestamp) -> Vec<RunId> {
        let gangs = self.jobs.values().filter(|job| job.is_elastic());
        let short = gangs.filter(|job| (1..job.min_size()).contains(&running(job)));
        let short: Vec<u64> = short.map(|job| job.number).collect();
        short.iter().for_each(|number| self.repair(*number, now));
        let gangs = self
            .jobs
            .values()
            .filter(|job| job.spec.gang && !job.is_elastic());
        let parts = gangs.filter(|job| job.counts().pending > 0 && job.counts().running > 0);
        let runs = parts.flat_map(|job| {
            let elements = job.elements.iter().enumerate();
            let running = elements.filter(|(_, element)| element.state == State::Running);
            running.filter_map(|(at, _)| run_of(job, at))
        });
        runs.collect()
    }

    /// The runs to kill since the last call.
    pub fn take_kills(&mut self) -> Vec<RunId> {
        std::mem::take(&mut self.kills)
    }
}
