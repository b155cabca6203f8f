//! Acts on start conditions: blocks and unblocks jobs, and ends those whose dependency or deadline
//! cannot be met.

use std::collections::BTreeSet;

use mete_proto::batch::v1::MailEvent;
use mete_sdk::Code;
use mete_sdk::model::Timestamp;

use super::Queue;
use super::conditions::{self, corresponding};
use crate::job::element::State;
use crate::job::table::JobTable;
use crate::job::{Blocked, Job};

/// The users whose jobs are held because an admin has blocked them.
#[derive(Debug, Default)]
pub(super) struct BlockedOwners(BTreeSet<String>);

impl BlockedOwners {
    /// Returns the users who were added or removed.
    fn replace(&mut self, users: BTreeSet<String>) -> BTreeSet<String> {
        let changed = &users ^ &self.0;
        self.0 = users;
        changed
    }

    /// Why a job waits, if its owner is blocked.
    pub(super) fn hold(&self, job: &Job) -> Option<Blocked> {
        let user = self.0.get(&job.spec.user)?;
        let detail = format!("the job is held until an admin unblocks its owner {user}");
        Some(Blocked {
            owner_blocked: true,
            ..Blocked::new(Code::Held, detail)
        })
    }
}

/// Slurm's reason for an element that waits through `aftercorr`.
pub(crate) fn aftercorr_reason(jobs: &JobTable, job: &Job, at: usize) -> Option<&'static str> {
    let index = *job.indices.get(at)?;
    let states = corresponding(&job.depends).filter_map(|number| {
        let parent = jobs.get(&number)?;
        Some(parent.elements.get(parent.position(index)?)?.state)
    });
    let mut reason = None;
    for state in states.filter(|it| *it != State::Completed) {
        if state.is_final() {
            return Some("DependencyNeverSatisfied");
        }
        reason = Some("Dependency");
    }
    reason
}

impl Queue {
    /// Evaluates the jobs whose conditions may have changed. Returns the next timer.
    pub(super) fn evaluate_conditions(&mut self, now: Timestamp) -> Option<Timestamp> {
        self.conditions.expire_timers(now);
        // Ending a job here may release or cancel others.
        loop {
            while let Some((parent, ended)) = self.conditions.pop_ended() {
                for number in self.conditions.dependents(parent) {
                    self.follow_elements(number, (parent, &ended), now);
                }
            }
            let Some(number) = self.conditions.pop_job() else {
                break;
            };
            self.evaluate(number, now);
        }
        self.conditions.next_timer()
    }

    /// Returns whether the set has changed.
    pub(crate) fn set_blocked_owners(&mut self, users: BTreeSet<String>) -> bool {
        let changed = self.blocked_owners.replace(users);
        self.evaluate_jobs_of(&changed);
        !changed.is_empty()
    }

    /// Has the conditions of these users' jobs evaluated again.
    fn evaluate_jobs_of(&mut self, users: &BTreeSet<String>) {
        if !users.is_empty() {
            let jobs = self.jobs.values();
            let jobs = jobs.filter(|it| !it.is_over() && users.contains(&it.spec.user));
            jobs.for_each(|job| self.conditions.add(job));
        }
    }

    /// Has the jobs evaluated that outages block or let through. Returns the next timer.
    pub(super) fn follow_outages(&mut self, now: Timestamp) -> Option<Timestamp> {
        let next = self.avoidance.outages.tick(&self.jobs, now);
        let affected = std::mem::take(&mut self.avoidance.outages.affected);
        self.evaluate_jobs_of(&affected.users);
        for owner in affected.jobs {
            let numbers = self.sessions.jobs_of(owner).chain([owner]);
            let jobs = numbers.filter_map(|it| self.jobs.get(&it));
            jobs.for_each(|job| self.conditions.add(job));
        }
        next
    }

    fn evaluate(&mut self, number: u64, now: Timestamp) {
        let again = self.enforce_deadline(number, now);
        let Some(job) = self.jobs.get(&number) else {
            return;
        };
        if job.is_over() {
            self.conditions.remove(number, &job.depends);
            return;
        }
        let (blocked, later) = conditions::blocked(&self.jobs, job, now);
        let blocked = blocked
            .or_else(|| self.restore.blocked())
            .or_else(|| super::policy::blocked(job));
        self.conditions.set_timer(number, again);
        self.conditions.set_timer(number, later);
        let (keeps_unmet, held) = (job.keeps_unmet(), self.blocked_owners.hold(job));
        if let Some(blocked) = blocked.as_ref().filter(|it| it.never_met) {
            self.mails.notify(
                &mut self.jobs,
                &mut self.dirty,
                (number, 0),
                MailEvent::InvalidDepend,
                now,
            );
            if !keeps_unmet {
                let why = (Code::Dependency, blocked.detail.as_str());
                self.end_waiting(number, State::Cancelled, why, now);
                return;
            }
        }
        let owner = self.jobs.get(&number).map(|it| self.jobs.placed_by(it));
        let blocked = held.or(blocked).or_else(|| {
            let (job, owner) = (self.jobs.get(&number)?, self.jobs.get(&owner?)?);
            self.avoidance.outages.block(job, owner)
        });
        if let Some(owner) = owner.and_then(|it| self.jobs.get_mut(&it)) {
            owner.wait.was_blocked |= blocked.is_some();
        }
        let blocked = blocked.map(Box::new);
        let job = self.jobs.get_mut(&number);
        let Some(job) = job.filter(|it| it.blocked != blocked) else {
            return;
        };
        job.blocked = blocked;
        self.demand_changed(number);
        self.outbox.bump_revision();
    }

    /// Releases or cancels the elements of a job that wait for these through `aftercorr`.
    fn follow_elements(&mut self, number: u64, (parent, ended): (u64, &[usize]), now: Timestamp) {
        let child = self.jobs.get(&number);
        let child = child.filter(|it| corresponding(&it.depends).any(|it| it == parent));
        let Some((child, parent)) = child.zip(self.jobs.get(&parent)) else {
            return;
        };
        let parents: Vec<_> = corresponding(&child.depends)
            .map(|it| self.jobs.get(&it))
            .collect();
        let state_in = |job: &Job, index| Some(job.elements.get(job.position(index)?)?.state);
        let mut unmet = Vec::new();
        for ended in ended {
            let (Some(index), Some(element)) =
                (parent.indices.get(*ended), parent.elements.get(*ended))
            else {
                continue;
            };
            let is_pending = |at: &usize| {
                child
                    .elements
                    .get(*at)
                    .is_some_and(|it| it.state == State::Pending)
            };
            let Some(at) = child.position(*index).filter(is_pending) else {
                continue;
            };
            if element.state != State::Completed {
                unmet.extend((element.state.is_final() && !child.keeps_unmet()).then_some(at));
            } else if parents
                .iter()
                .all(|it| it.and_then(|it| state_in(it, *index)) == Some(State::Completed))
            {
                self.pending.make_ready(number, at);
                self.outbox.touch(number);
            }
        }
        unmet.sort_unstable();
        unmet.dedup();
        let why = (
            Code::Dependency,
            "the corresponding element of a job that it depends on did not succeed",
        );
        self.end_pending((number, unmet), State::Cancelled, Some(why), now);
    }

    /// Ends pending elements that can no longer finish in time, and kills running ones at the
    /// deadline. Returns the next timer.
    fn enforce_deadline(&mut self, number: u64, now: Timestamp) -> Option<Timestamp> {
        let job = self.jobs.get(&number).filter(|job| !job.is_over())?;
        let deadline = job.spec.conditions.as_ref()?.deadline_ms;
        if deadline == 0 {
            return None;
        }
        let latest = Timestamp(deadline.saturating_sub(super::conditions::time_needed_ms(job)));
        if now < latest {
            return Some(latest);
        }
        let why = (
            Code::Deadline,
            "the job could not finish before its deadline",
        );
        self.end_waiting(number, State::Deadline, why, now);
        if now.0 < deadline {
            return Some(Timestamp(deadline));
        }
        for at in self.jobs.get(&number)?.positions(State::Running) {
            if let Some(job) = self.jobs.get_mut(&number) {
                job.set(at, State::Cancelling);
                self.outbox.kill(job.run(at));
            }
            self.changed(number, at);
        }
        None
    }

    /// Fails the pending elements of a job that the masters will not launch.
    pub(crate) fn fail_waiting(&mut self, name: &str, why: (Code, &str), now: Timestamp) {
        if let Some(number) = self.jobs.number_of(name) {
            self.end_waiting(number, State::Failed, why, now);
        }
    }
}
