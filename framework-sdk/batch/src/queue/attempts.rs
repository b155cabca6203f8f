//! The life cycle of an element's attempts: launch, statuses, and the end or retry that follows.

use mete_proto::batch::v1::MailEvent;
use mete_sdk::model::{Span, Timestamp};
use mete_sdk::{Code, RunId, TaskPhase, TaskUpdate};

use super::gang::running;
use super::{Queue, Start, end_rules, gang_ends, unreachable};
use crate::job::element::{Attempt, State};
use crate::job::retry::{AttemptHistory, End, Next, wait};

impl Queue {
    /// Takes the next element of a job for a launch. It counts as running from here on.
    pub(crate) fn start_next(&mut self, name: &str, placement: Attempt) -> Option<Start> {
        let number = self.jobs.number_of(name)?;
        let wanted = self.wanted(self.jobs.get(&number)?);
        if wanted == 0 {
            return None;
        }
        self.start(number, placement)
    }

    /// Starts one rank per placement, in rank order, or none if the gang would stay below its
    /// minimum.
    pub(crate) fn start_gang(&mut self, name: &str, placements: Vec<Attempt>) -> Vec<Start> {
        let Ok(job) = self.find(name) else {
            return Vec::new();
        };
        let wanted = usize::try_from(self.wanted(job)).unwrap_or(usize::MAX);
        let started = placements.len().min(wanted);
        if started.saturating_add(running(job)) < job.min_size() {
            return Vec::new();
        }
        let number = job.number;
        let placements = placements.into_iter().take(started);
        placements
            .filter_map(|placement| self.start(number, placement))
            .collect()
    }

    /// Starts the job's first ready element that does not avoid the node.
    fn start(&mut self, number: u64, placement: Attempt) -> Option<Start> {
        let at = self
            .avoidance
            .next_for(&self.jobs, &self.pending, number, &placement.node)?;
        self.start_at((number, at), placement)
    }

    /// Marks a ready element as running.
    pub(super) fn start_at(
        &mut self,
        (number, at): (u64, usize),
        placement: Attempt,
    ) -> Option<Start> {
        self.pending.remove_ready(number, at);
        let job = self.jobs.get_mut(&number)?;
        job.set(at, State::Running);
        self.started.insert(number);
        // A change of the policy is recorded when it happens, so only a new partition or QOS adds one here.
        if job.record_prices(Timestamp(0)) {
            self.dirty.mark_job(number);
        }
        let element = job.elements.get_mut(at)?;
        let attempt = element.attempt();
        element.current = Some(Box::new(Attempt {
            attempt,
            ..placement
        }));
        self.outbox.bump_revision();
        Start::of(job, at, attempt)
    }

    /// Records that a launch was committed.
    pub(crate) fn launched(&mut self, run: &RunId, now: Timestamp) {
        if let Some((number, _)) = self.jobs.locate(run)
            && let Some(job) = self.jobs.get_mut(&number)
            && job.started.is_none()
        {
            job.started = Some(now);
            self.dirty.mark_job(number);
            self.conditions.changed(number);
        }
    }

    /// Records that a launch was refused; the element becomes pending again.
    pub(crate) fn refused(&mut self, run: &RunId, now: Timestamp) {
        let Some((number, at)) = self.jobs.locate(run) else {
            return;
        };
        let Some(job) = self.jobs.get_mut(&number) else {
            return;
        };
        let Some(element) = job.elements.get_mut(at) else {
            return;
        };
        if element.attempt() != run.attempt || element.current.as_ref().is_some_and(|p| p.running) {
            return;
        }
        if element.state == State::Running {
            element.current = None;
            job.set(at, State::Pending);
            // Back off briefly, because the cause of the refusal may persist.
            self.pending.delay(number, at, now.after(Span(100)));
        } else if element.state == State::Cancelling {
            self.end(number, at, State::Cancelled, now);
        }
        self.outbox.touch(number);
        self.outbox.bump_revision();
    }

    /// Applies a task status. Statuses of older attempts or unknown jobs are ignored.
    pub(crate) fn update(&mut self, update: &TaskUpdate, now: Timestamp) {
        let update = &*unreachable::as_node_loss(update);
        self.reopen_for_late_result(update, now);
        self.update_mark(&update.run(), (update.reason, &update.message), now);
        if let Some(times) = update.details.suspension.as_deref() {
            self.note_preemptions(&update.run(), *times);
        }
        if let Some(update) = self.endings.collect(&self.jobs, &mut self.outbox, update) {
            self.apply(&update, now);
        }
    }

    /// Records an attempt's start, at the first status that shows it.
    fn mark_running(
        &mut self,
        (number, at): (u64, usize),
        update: &TaskUpdate,
        now: Timestamp,
    ) -> Option<()> {
        let job = self.jobs.get_mut(&number)?;
        let element = job.elements.get_mut(at)?;
        let is_running = update.phase == TaskPhase::Running;
        let is_current = !element.state.is_final() && element.attempt() == update.attempt;
        if !is_current || !(is_running || update.is_terminal()) {
            return None;
        }
        let current = element.current.get_or_insert_default();
        if std::mem::replace(&mut current.running, true) {
            return None;
        }
        // If the first status is already terminal, derive the start from the run time.
        let ran = update.usage.filter(|_| update.phase.is_terminal());
        let ran = ran.map_or(0, |usage| usage.wall_ms);
        current.attempt = update.attempt;
        current.started = Timestamp(update.at.0.saturating_sub(ran));
        self.warnings.add(&job.spec, (number, at), current);
        // An earlier process may have launched it and crashed before storing that.
        if job.started.is_none() {
            job.started = Some(current.started);
            self.dirty.mark_job(number);
        }
        if is_running || update.exit.is_some() {
            self.activity.count_start(job);
            self.mails
                .notify_start(&mut self.jobs, &mut self.dirty, (number, at), now);
        }
        Some(())
    }

    /// Applies the status of an attempt.
    pub(super) fn apply(&mut self, update: &TaskUpdate, now: Timestamp) {
        let Some((number, at)) = self.jobs.locate(&update.run()) else {
            return;
        };
        self.undo_gang_failure((number, at), update, now);
        self.avoidance
            .note_start(&self.jobs, &mut self.outbox, (number, at), update, now);
        self.mark_running((number, at), update, now);
        let Some(job) = self.jobs.get_mut(&number) else {
            return;
        };
        let Some(element) = job.elements.get_mut(at) else {
            return;
        };
        if element.state.is_final() || element.attempt() != update.attempt {
            return;
        }
        let current = element.current.get_or_insert_default();
        current.attempt = update.attempt;
        if !update.phase.is_terminal() {
            if element.state == State::Pending {
                self.pending.remove(number, at);
                if let Some(job) = self.jobs.get_mut(&number) {
                    job.set(at, State::Running);
                    self.started.insert(number);
                }
            }
            self.outbox.bump_revision();
            return;
        }
        note_end(current, update, element.state == State::Cancelling);
        element.exit = update.exit;
        let cancelling = element.state == State::Cancelling;
        let mut end = self.warnings.end_of((number, at), update, current);
        // The attempt may have ended by itself, or at its time limit, before the kill arrived.
        if job.attempts.requeued.remove(&at) {
            self.dirty.mark_job(number);
            (end.phase, end.reason) = (TaskPhase::Killed, Some(Code::KilledByFramework));
        }
        let tries = AttemptHistory {
            failures: element.attempts.saturating_sub(element.requeues),
            requeues: (element.requeues).saturating_sub(self.avoidance.excused(number, at)),
            retries: job.spec.retries,
        };
        let next = end_rules::judge(&job.spec, end, cancelling, tries, now);
        let next = self.lost_nodes.judge(end, next);
        let next = gang_ends::share_timeout(job, next);
        let has_failed = end.phase == TaskPhase::Failed && !cancelling;
        let requeue = has_failed
            .then(|| self.note_failure((number, at), update, next, now))
            .flatten();
        let next = requeue.unwrap_or(next);
        if end.reason == Some(Code::Evicted)
            && let Some(job) = self.jobs.get_mut(&number)
        {
            job.note_loss(at);
            self.dirty.mark_job(number);
        }
        match next {
            Next::Final(state) => self.end(number, at, state, now),
            Next::Again { free } => self.requeue((number, at), end, free, now),
        }
        if let Some(job) = self.jobs.get_mut(&number) {
            job.forget_suspension(at);
            job.forget_save(at);
        }
        self.follow_gang(number, next, now);
        if let Some(task) =
            self.sessions
                .executor_ended(&self.jobs, (number, at), update, requeue.is_some())
        {
            self.update(&task, update.at);
        }
    }

    /// Moves an element to a final state.
    pub(super) fn end(&mut self, number: u64, at: usize, state: State, now: Timestamp) {
        self.pending.remove(number, at);
        let Some(job) = self.jobs.get_mut(&number) else {
            return;
        };
        // An element that never ran, or whose end time is unknown, ends now.
        let mut ended = now;
        if let Some(element) = job.elements.get_mut(at)
            && let Some(current) = &element.current
            // An element that waits for a retry still holds the previous attempt.
            && current.attempt == element.attempt()
        {
            if current.ended > Timestamp::default() {
                ended = current.ended;
            }
            element.attempts = element.attempts.saturating_add(1);
        }
        job.set(at, state);
        // A session's elements are its executors.
        if job.spec.session.is_none() {
            let count = self
                .ended
                .entry((job.spec.role.clone(), state))
                .or_default();
            *count = count.saturating_add(1);
        }
        if job.started.is_none() {
            job.started = Some(now);
        }
        if job.is_over() {
            job.ended = Some(job.over_since(ended));
            job.attempts.avoided.clear();
            self.avoidance.forget(number);
            self.conditions.job_ended(&self.jobs, number);
        }
        self.conditions.element_ended(number, at);
        self.mails
            .notify_end(&mut self.jobs, &mut self.dirty, (number, at), state, now);
        self.changed(number, at);
        self.details.keep(
            &mut self.jobs,
            (&mut self.dirty, &mut self.ended_jobs),
            (number, at),
        );
    }

    fn requeue(&mut self, (number, at): (u64, usize), end: End, free: bool, now: Timestamp) {
        self.pending.remove(number, at);
        let Some(job) = self.jobs.get_mut(&number) else {
            return;
        };
        let evictions = u8::try_from(super::avoidance::evictions(job, at)).unwrap_or(u8::MAX);
        end_rules::note_past(job, at, end);
        job.set(at, State::Pending);
        let Some(element) = job.elements.get_mut(at) else {
            return;
        };
        element.attempts = element.attempts.saturating_add(1);
        if free {
            element.requeues = element.requeues.saturating_add(1);
        }
        // An outage paces its own probes.
        let blameless = evictions.saturating_add(self.avoidance.excused(number, at));
        let failures = element.attempts.saturating_sub(blameless);
        let wait = u64::try_from(wait(end, failures).as_millis()).unwrap_or(u64::MAX);
        self.pending.delay(number, at, now.after(Span(wait)));
        if end_rules::has_reached_node(end) {
            self.mails.notify(
                &mut self.jobs,
                &mut self.dirty,
                (number, at),
                MailEvent::Requeue,
                now,
            );
        }
        self.changed(number, at);
    }

    /// Makes an ended element pending again, without backoff.
    pub(super) fn wait_again(&mut self, number: u64, at: usize, now: Timestamp) {
        if let Some(job) = self.jobs.get_mut(&number) {
            job.set(at, State::Pending);
            if job.ended.take().is_some() {
                job.mailed.clear();
            }
        }
        self.pending.delay(number, at, now);
        self.sessions.register(&self.jobs, &mut self.outbox, number);
        self.changed(number, at);
    }

    /// Notifies every component that an element's stored state has changed.
    pub(super) fn changed(&mut self, number: u64, at: usize) {
        self.dirty.mark_element(number, at);
        if let Some(job) = self.jobs.get(&number) {
            self.policy.queued.update(job);
            if job.counts().running == 0 {
                self.started.remove(&number);
            }
            if job.is_over() || !job.is_charged {
                self.track(number);
            }
        }
        self.conditions.changed(number);
        self.demand_changed(number);
        self.outbox.bump_revision();
    }
}

/// Records how a run ended. A requested kill gets no reason.
fn note_end(current: &mut Attempt, update: &TaskUpdate, cancelling: bool) {
    let was_requested = |code: &Code| cancelling && *code == Code::KilledByFramework;
    let reason = update.reason.filter(|code| !was_requested(code));
    current.ended = update.at;
    current.reason = reason.map_or_else(String::new, |code| code.as_str().to_owned());
    current.message.clone_from(&update.message);
    current.usage = update.usage;
    // An end that the masters report says nothing of suspensions.
    let mut suspension = current.details.suspension.take();
    suspension
        .iter_mut()
        .for_each(|it| it.set(false, update.at));
    current.details.clone_from(&update.details);
    current.details.suspension = suspension;
}
