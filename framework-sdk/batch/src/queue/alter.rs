//! User commands that change existing jobs: cancel, requeue, hold, release and set.

mod element_limits;

use std::collections::BTreeSet;
use std::mem::take;

use mete_client::Caller;
use mete_proto::batch::v1 as wire;
use mete_sdk::model::Timestamp;
use mete_sdk::{Code, Reason, RunId};

use super::check::MAX_RETRIES;
use super::confirm::jobs_to_confirm;
use super::decisions::{self, Authority};
use super::{Queue, Requester, RunLimits, conditions, end_rules, gang, holds, unreachable};
use crate::admission::set_names;
use crate::job::Job;
use crate::job::element::State;
use crate::job::holds::Holds;
use crate::job::retry::Next;
use crate::job::table::JobTable;
use crate::records;
use crate::refused::Refused;

/// An element's attempt count must fit in one byte.
pub(super) const MAX_ATTEMPTS: u8 = 250;

/// A change to a job.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "there is one for each request")]
pub(crate) enum Alteration {
    Cancel,
    /// Run it again from the beginning.
    Requeue,
    /// The same, but it waits until it is released.
    RequeueHeld,
    /// Suspend it, or else resume it.
    Suspend(bool),
    /// Record that it has saved its state.
    Saved,
    Change(wire::Changes),
}

impl Alteration {
    /// What a request's changes stand for.
    pub(crate) fn of(mut changes: wire::Changes) -> Result<Self, Refused> {
        let alone = match (changes.suspended.take(), take(&mut changes.requeue_held)) {
            (None, false) => return Ok(Self::Change(changes)),
            (Some(suspends), false) => Some(Self::Suspend(suspends)),
            (None, true) => Some(Self::RequeueHeld),
            (Some(_), true) => None,
        };
        let detail = "suspended and requeue_held cannot be combined with other changes";
        let alone = alone.filter(|_| changes == wire::Changes::default());
        alone.ok_or_else(|| Refused::field("changes", detail))
    }
}

pub(crate) fn is_resize(changes: &wire::Changes) -> bool {
    sets_memory(changes) || changes.request.is_some() || changes.constraints.is_some()
}

fn sets_memory(changes: &wire::Changes) -> bool {
    changes.memory_per_node_bytes.is_some() || changes.memory_per_cpu_bytes.is_some()
}

/// The new request, with the parts of the old one that are no resources.
fn replaced(mut old: wire::SlurmRequest, new: &wire::SlurmRequest) -> wire::SlurmRequest {
    // An operator's copy of the request has none of these. Admission reads `time`.
    let texts = new.recorded.clone().into_iter();
    old.recorded.extend(texts.filter(|it| it.0 != "time"));
    old.recorded.retain(|_, text| !text.is_empty());
    wire::SlurmRequest {
        partition: old.partition,
        account: old.account,
        qos: old.qos,
        comment: old.comment,
        recorded: old.recorded,
        wait_for_nodes: old.wait_for_nodes,
        container: old.container,
        ..new.clone()
    }
}

/// Whether the job must be admitted again.
pub(crate) fn is_move(changes: &wire::Changes) -> bool {
    changes.partition.is_some()
        || changes.qos.is_some()
        || changes.account.is_some()
        || is_resize(changes)
}

/// A copy of the spec with the changes applied.
fn changed(spec: &wire::JobSpec, changes: &wire::Changes) -> wire::JobSpec {
    let mut spec = spec.clone();
    spec.priority = changes.priority.unwrap_or(spec.priority);
    spec.retries = changes.retries.unwrap_or(spec.retries);
    if let Some(limit) = changes.time_limit_ms {
        spec.time_limit_ms = limit;
        spec.partition_time_limits_ms.clear();
        // As after `sbatch --time=UNLIMITED`, a later admission must not apply the default.
        let components = spec.components.iter_mut().flat_map(|it| &mut it.request);
        for request in components.chain(&mut spec.slurm).filter(|_| limit == 0) {
            request
                .recorded
                .insert("time".to_owned(), "UNLIMITED".to_owned());
        }
    }
    if is_move(changes) {
        set_names(
            &mut spec,
            changes.partition.as_deref(),
            changes.qos.as_deref(),
        );
    }
    if let Some(name) = &changes.full_name {
        spec.full_name.clone_from(name);
    }
    if let Some(comment) = &changes.comment {
        let components = spec.components.iter_mut().flat_map(|it| &mut it.request);
        for request in components.chain(&mut spec.slurm) {
            request.comment.clone_from(comment);
        }
    }
    if let Some((request, account)) = spec.slurm.as_mut().zip(changes.account.as_ref()) {
        request.account.clone_from(account);
    }
    if is_resize(changes) {
        mete_jobs::amounts::remove_defaults(&mut spec);
    }
    if let Some(new) = &changes.request {
        spec.slurm = spec.slurm.take().map(|old| replaced(old, new));
    }
    if let Some(constraints) = &changes.constraints {
        spec.constraints = Some((**constraints).clone()).filter(|it| *it != Default::default());
    }
    if changes.mail.is_some() {
        spec.mail.clone_from(&changes.mail);
    }
    if let Some(request) = spec.slurm.as_mut().filter(|_| sets_memory(changes)) {
        // As at submission, 0 stands for all memory in either field.
        let all = changes.memory_per_cpu_bytes.filter(|it| *it == 0);
        request.memory_per_node_bytes = changes.memory_per_node_bytes.or(all);
        request.memory_per_cpu_bytes = changes.memory_per_cpu_bytes();
        request.memory_per_gpu_bytes = 0;
    }
    if let Some(throttle) = changes.throttle {
        spec.throttle = throttle;
        // Drop the `%N` throttle of the array spec.
        let indices = spec.array.split('%').next().unwrap_or_default();
        spec.array = indices.to_owned();
    }
    let mut conditions = spec.conditions.take().unwrap_or_default();
    if let Some(session) = &mut spec.session {
        session.closing = changes.closing.unwrap_or(session.closing);
    }
    if let Some(held) = changes.held {
        conditions.held = held;
        conditions.hold_cause.clear();
    }
    conditions.begin_ms = changes.begin_ms.unwrap_or(conditions.begin_ms);
    conditions.deadline_ms = changes.deadline_ms.unwrap_or(conditions.deadline_ms);
    if let Some(dependency) = &changes.dependency {
        conditions.dependency.clone_from(dependency);
    }
    spec.conditions = (conditions != wire::Conditions::default()).then_some(conditions);
    spec
}

/// The job as the submit hook sees it after a change, unless the caller is an operator of the whole
/// cluster. The change itself reports a job that is unknown or has ended.
pub(crate) fn spec_for_hook(
    jobs: &JobTable,
    caller: &Caller,
    job: &str,
    changes: &wire::Changes,
) -> Option<wire::JobSpec> {
    let job = jobs.named(job.split('/').next()?).ok()?;
    let is_shown = !job.is_over() && !decisions::is_cluster_operator(caller);
    is_shown.then(|| changed(&job.full_spec(), changes))
}

/// An unreachable node on which one of the selected elements runs.
pub(crate) fn unreachable_node<'a>(jobs: &'a JobTable, selector: &str) -> Option<&'a str> {
    let (number, positions) = jobs.select(selector).ok()?;
    unreachable::node_among(jobs.get(&number)?, &positions)
}

/// The runs of a job or of its selected elements that agents have, under this time limit.
pub(crate) fn time_limit_targets(
    jobs: &JobTable,
    selector: &str,
    limit_ms: u64,
) -> Result<RunLimits, Refused> {
    let Some((name, _)) = selector.split_once('/') else {
        let job = jobs.named(selector)?;
        return Ok(job.run_limits(0..job.elements.touched().len(), |_| limit_ms));
    };
    let positions = jobs.select(selector)?.1.into_iter();
    Ok(jobs.named(name)?.run_limits(positions, |_| limit_ms))
}

impl Queue {
    /// Applies a change to a job or some of its elements, and returns the runs to kill. A dry run
    /// only validates.
    ///
    /// # Errors
    /// `NOT_FOUND`, `AMBIGUOUS`, `INVALID`, `ALREADY_TERMINAL` or `POLICY`.
    pub(crate) fn alter_as(
        &mut self,
        requester: &Requester,
        selector: &str,
        what: &Alteration,
        dry_run: bool,
        now: Timestamp,
    ) -> Result<Vec<RunId>, Refused> {
        match what {
            Alteration::Cancel => {
                let (number, _) = self.jobs.select(selector)?;
                let kills = self.cancel(selector, dry_run, now)?;
                if let Some(job) = self.jobs.get_mut(&number).filter(|_| !dry_run)
                    && Authority::of(&requester.caller, job) == Authority::Operator
                {
                    decisions::mark_cancelled(&requester.caller, job);
                    self.dirty.mark_job(number);
                }
                Ok(kills)
            }
            Alteration::Requeue => self.run_again(requester, selector, dry_run, now),
            Alteration::RequeueHeld => {
                let hold = wire::Changes {
                    held: Some(true),
                    ..wire::Changes::default()
                };
                // What has ended can be held only once it waits again.
                let hold = Alteration::Change(hold);
                if let Err(refused) = self.alter_as(requester, selector, &hold, true, now)
                    && refused.code != Code::AlreadyTerminal
                {
                    return Err(refused);
                }
                let kills = self.run_again(requester, selector, dry_run, now)?;
                if !dry_run {
                    self.outbox.kill(kills);
                    self.alter_as(requester, selector, &hold, false, now)?;
                }
                Ok(Vec::new())
            }
            Alteration::Saved => {
                self.record_checkpoint(selector, dry_run, now)?;
                Ok(Vec::new())
            }
            Alteration::Suspend(suspends) => {
                self.suspend(requester, (selector, *suspends), dry_run, now)?;
                Ok(Vec::new())
            }
            Alteration::Change(changes)
                if holds::is_hold(changes) && self.jobs.spell_out(selector).contains('/') =>
            {
                self.hold_elements(requester, selector, changes, dry_run)?;
                Ok(Vec::new())
            }
            Alteration::Change(changes) if element_limits::applies(selector, changes) => {
                self.limit_elements(&requester.caller, selector, changes, dry_run)?;
                Ok(Vec::new())
            }
            Alteration::Change(changes) => {
                let confirmed = jobs_to_confirm(&self.jobs, selector, changes)?;
                // The claim of a `--reuse` job belongs to its executors.
                let job = self.jobs.named(selector).ok();
                let job = job.filter(|it| it.spec.reuse > 0 && changes.priority.is_some());
                let executors = job.map(|it| it.spec.in_session.clone());
                let executor_changes = wire::Changes {
                    priority: changes.priority,
                    ..wire::Changes::default()
                };
                if let Some(executors) = &executors {
                    self.change(requester, selector, changes, true)?;
                    self.change(requester, executors, &executor_changes, dry_run)?;
                }
                self.change(requester, selector, changes, dry_run)?;
                for number in confirmed.into_iter().filter(|_| !dry_run) {
                    self.confirm(number, changes.owner.as_deref());
                }
                Ok(Vec::new())
            }
        }
    }

    /// Like [`Self::alter_as`], in an open cluster.
    #[cfg(test)]
    pub(crate) fn alter(
        &mut self,
        selector: &str,
        what: &Alteration,
        dry_run: bool,
        now: Timestamp,
    ) -> Result<Vec<RunId>, Refused> {
        self.alter_as(&Requester::default(), selector, what, dry_run, now)
    }

    /// Requeues elements. Running ones are killed first.
    fn run_again(
        &mut self,
        requester: &Requester,
        selector: &str,
        dry_run: bool,
        now: Timestamp,
    ) -> Result<Vec<RunId>, Refused> {
        let (number, mut positions) = self.jobs.select(selector)?;
        let Some(job) = self.jobs.get(&number) else {
            return Ok(Vec::new());
        };
        if job.is_recalled {
            let detail = format!("'{selector}' has moved to the history; submit it again");
            return Err(Refused::new(Code::AlreadyTerminal, detail));
        }
        let session = self.jobs.named(&job.spec.in_session);
        let is_closed = |it: &Job| it.is_over() || (job.is_over() && job.spec.reuse > 0);
        if job.is_in_session() && session.ok().is_none_or(is_closed) {
            let detail = format!("the executors of '{selector}' have ended; submit the job again");
            return Err(Refused::new(Code::AlreadyTerminal, detail));
        }
        if job.spec.gang {
            positions = (0..job.elements.len()).collect();
        }
        unreachable::check_reachable(job, &positions)?;
        let states = positions.into_iter().filter_map(|at| {
            let element = job.elements.get(at)?;
            let is_eligible = element.state == State::Running || element.state.is_final();
            is_eligible.then_some((at, element.state, element.attempts))
        });
        let states: Vec<(usize, State, u8)> = states.collect();
        if states.is_empty() {
            let detail = format!("'{selector}' is already pending or is being cancelled");
            return Err(Refused::new(Code::NotReady, detail));
        }
        if states
            .iter()
            .any(|(_, _, attempts)| *attempts >= MAX_ATTEMPTS)
        {
            let detail = format!(
                "the job has reached the limit of {MAX_ATTEMPTS} attempts; submit it again"
            );
            return Err(Refused::field("jobs", detail));
        }
        let running = states.iter().filter(|it| it.1 == State::Running);
        let mut running = running.filter_map(|(at, _, _)| job.run(*at));
        if job.is_in_session()
            && running.any(|run| self.sessions.works_on(&self.jobs, &run).is_none())
        {
            let detail =
                format!("nothing was requeued: an executor of '{selector}' is not connected");
            return Err(Refused::new(Code::NotReady, detail));
        }
        // A cancelled element that exits with code 0 has completed.
        let may_be_cancelled = |state| matches!(state, State::Cancelled | State::Completed);
        if states.iter().any(|it| may_be_cancelled(it.1)) {
            decisions::check_revival(&requester.caller, job)?;
        }
        let ended = states.iter().filter(|it| it.1.is_final()).count() as u64;
        let readmitted = self
            .policy
            .admit_requeued(&self.jobs, job, ended, requester)?;
        let mut ending = Vec::new();
        if dry_run {
            return Ok(ending);
        }
        if let Some((job, spec)) = self.jobs.get_mut(&number).zip(readmitted) {
            job.spec = spec;
            job.admit_under(self.policy.current());
            self.outbox.spec_changed(job);
        }
        let mut again = Vec::new();
        for (at, state, _) in states {
            if state == State::Running {
                if let Some(job) = self.jobs.get_mut(&number) {
                    job.attempts.requeued.insert(at);
                    ending.extend(job.run(at));
                }
                self.dirty.mark_job(number);
            } else {
                again.push(at);
            }
        }
        self.requeue_ended(number, &again, now);
        if let Some(job) = self.jobs.get(&number) {
            self.conditions.add(job);
        }
        Ok(ending)
    }

    /// Changes a job's spec, if the result passes the checks of a submission.
    pub(super) fn change(
        &mut self,
        requester: &Requester,
        selector: &str,
        changes: &wire::Changes,
        dry_run: bool,
    ) -> Result<(), Refused> {
        if self.jobs.spell_out(selector).contains('/') {
            let detail = format!("cannot change '{selector}': only whole jobs can be changed");
            return Err(Refused::field("jobs", detail));
        }
        let job = self.jobs.named(selector)?;
        if job.is_over() {
            let detail = format!("'{selector}' has already ended");
            return Err(Refused::new(Code::AlreadyTerminal, detail));
        }
        if changes.held == Some(false)
            && changes.owner.is_none()
            && let Some(held) = self.blocked_owners.hold(job)
        {
            return Err(Refused::new(Code::Denied, held.detail));
        }
        let (number, old) = (job.number, job.depends.clone());
        if changes.closing.is_some() && job.spec.session.is_none() {
            let detail = format!("'{selector}' is not a session");
            return Err(Refused::field("changes.closing", detail));
        }
        if changes.closing == Some(false) && job.spawns() {
            let detail = format!("'{selector}' runs only the elements of its own job");
            return Err(Refused::field("changes.closing", detail));
        }
        if changes.time_limit_ms.is_some() && job.is_in_session() && job.spec.reuse == 0 {
            let detail = format!("the time limit of '{selector}' is its session's --task-timeout");
            return Err(Refused::field("changes.time_limit_ms", detail));
        }
        if changes.comment.is_some() && job.spec.slurm.is_none() {
            return Err(Refused::field(
                "changes.comment",
                "only a Slurm job has a comment",
            ));
        }
        let mut spec = changed(&job.spec, changes);
        if changes.mail.is_some()
            && let Some(fault) = super::mail::message::admit(&mut spec)
        {
            return Err(Refused::field("changes.mail", fault));
        }
        let is_readmitted = self
            .policy
            .admit_changed(&self.jobs, job, &mut spec, changes, requester)?;
        crate::job::check_full_name(&spec.full_name)?;
        if spec.retries > MAX_RETRIES {
            let detail = format!("{} retries exceed the limit of {MAX_RETRIES}", spec.retries);
            return Err(Refused::field("changes.retries", detail));
        }
        let fresh = Job::new(number, spec, job.key.clone(), job.submitted);
        let mut fresh = fresh.map_err(|bad| Refused::field("changes", bad.fault))?;
        if changes.dependency.is_some() {
            conditions::resolve(&self.jobs, &mut fresh)?;
        }
        fresh.admit_under(self.policy.current());
        // A session's tasks keep the tables of their session.
        if !is_readmitted || (job.is_in_session() && job.spec.reuse == 0) {
            fresh.admitted = job.admitted;
        }
        decisions::review(&requester.caller, job, &mut fresh, changes)?;
        gang::check(&fresh)?;
        end_rules::check(&fresh)?;
        if records::job_bytes(&fresh) > records::MAX_JOB_BYTES {
            return Err(Refused::field(
                "changes",
                "the job's record would be too large",
            ));
        }
        let Some(job) = self.jobs.get_mut(&number).filter(|_| !dry_run) else {
            return Ok(());
        };
        if job.spec.role != fresh.spec.role {
            self.capacity.release(job);
        }
        (job.spec, job.role) = (fresh.spec, fresh.role);
        self.capacity.update(job);
        if changes.held.is_some() {
            job.holds = Holds::default();
            self.pending.set_holds(job);
        }
        for suspension in &mut job.attempts.suspensions {
            suspension.time_limit_ms = changes.time_limit_ms.unwrap_or(suspension.time_limit_ms);
        }
        job.depends = fresh.depends;
        job.throttle = fresh.throttle;
        job.admitted = fresh.admitted;
        self.policy.queued.reset(job);
        if changes.dependency.is_some() {
            self.pending.reset_job(job);
            self.conditions.remove(number, &old);
        }
        self.conditions.add(job);
        if changes.full_name.is_some() {
            self.conditions.owner_changed();
        }
        self.outbox.spec_changed(job);
        if changes.time_limit_ms.is_some() {
            self.sessions.send_timeouts(&self.jobs, number);
        }
        if is_readmitted {
            self.move_executors(number);
        }
        self.jobs.index_name(number);
        self.conditions.replay_parents(&self.jobs, number);
        if let Some(job) = self.jobs.get(&number).filter(|_| changes.mail.is_some()) {
            let running = job.positions(State::Running);
            let keys = running.iter().map(|at| (number, *at));
            self.mails.remove_reminders(&keys.collect());
            for at in running.into_iter().filter(|at| !job.is_suspended(*at)) {
                self.mails.add_reminders(job, at, self.now);
            }
        }
        self.dirty.mark_job(number);
        self.demand_changed(number);
        self.outbox.bump_revision();
        Ok(())
    }

    /// Cancels a job or some of its elements, and returns the runs to kill.
    ///
    /// # Errors
    /// `NOT_FOUND`, `AMBIGUOUS`, `INVALID`, or `ALREADY_TERMINAL` if all of them have
    /// ended.
    pub(crate) fn cancel(
        &mut self,
        selector: &str,
        dry_run: bool,
        now: Timestamp,
    ) -> Result<Vec<RunId>, Refused> {
        let (number, positions) = self.jobs.select(selector)?;
        let live: Vec<usize> = match self.jobs.get(&number) {
            Some(job) => positions
                .into_iter()
                .filter(|at| job.elements.get(*at).is_some_and(|e| !e.state.is_final()))
                .collect(),
            None => Vec::new(),
        };
        if live.is_empty() {
            let detail = format!("'{selector}' has already ended");
            return Err(Refused::new(Code::AlreadyTerminal, detail));
        }
        let mut kills = Vec::new();
        if dry_run {
            return Ok(kills);
        }
        self.cancel_failure(number);
        let (mut pending, mut launched) = (live, Vec::new());
        if let Some(job) = self.jobs.get(&number).filter(|it| it.counts().running > 0) {
            let is_launched = |at: &mut usize| {
                job.elements
                    .get(*at)
                    .is_some_and(|it| it.state != State::Pending)
            };
            launched.extend(pending.extract_if(.., is_launched));
        }
        for at in launched {
            if let Some(job) = self.jobs.get_mut(&number) {
                job.set(at, State::Cancelling);
                kills.extend(job.run(at));
            }
            self.changed(number, at);
        }
        self.end_pending((number, pending), State::Cancelled, None, now);
        // A gang with too few members left would wait forever.
        let is_short = |job: &Job| {
            let waiting = usize::try_from(job.counts().pending).unwrap_or(usize::MAX);
            job.counts().running == 0 && (1..job.min_size()).contains(&waiting)
        };
        if self.jobs.get(&number).is_some_and(is_short) {
            self.follow_gang(number, Next::Final(State::Cancelled), now);
        }
        Ok(kills)
    }

    /// The executors that may be running a job's elements and do not get its new time
    /// limit.
    pub(crate) fn executors_without_timeout(
        &self,
        job: &str,
    ) -> Result<Vec<(RunId, Reason)>, Refused> {
        self.sessions.executors_without_timeout(&self.jobs, job)
    }

    /// Moves the warning signals of runs that have another limit now.
    pub(crate) fn time_limit_changed(&mut self, runs: &[RunId], limit_ms: u64) {
        let running = runs.iter().filter(|run| self.jobs.is_running(run));
        let changed: BTreeSet<(u64, usize)> =
            running.filter_map(|run| self.jobs.locate(run)).collect();
        self.warnings.remove(&changed);
        self.mails.remove_reminders(&changed);
        for (number, at) in changed {
            if let Some(job) = self.jobs.get_mut(&number)
                && let Some(current) = job.elements.get_mut(at).and_then(|it| it.current.as_mut())
            {
                current.limit_ms = limit_ms;
                self.schedule_warnings(number, at);
            }
        }
    }

    /// Schedules the signal and the mail that precede a running element's time limit.
    pub(super) fn schedule_warnings(&mut self, number: u64, at: usize) {
        if let Some(job) = self.jobs.get(&number).filter(|it| !it.is_suspended(at))
            && let Some(current) = job.elements.get(at).and_then(|it| it.current.as_deref())
        {
            self.warnings.add(&job.spec, (number, at), current);
            self.mails.add_reminders(job, at, self.now);
        }
    }
}
