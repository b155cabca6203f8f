//! Suspends and resumes a run. Whatever fails, the run is evicted instead.
//!
//! A request is not checkpointed, because the leader resends it. That one is under way is, since the
//! state of the run's devices is unknown if the agent restarts meanwhile.

use std::borrow::Cow;

use mete_model::task::Suspension;
use mete_model::{Code, Resources, Span, TaskPhase, Timestamp};

use super::action::Action;
use super::event::KillTask;
use super::resize::rewrite_records;
use super::task::Task;
use super::{AgentCore, RunKey};

/// What the checkpoint keeps of a run's suspensions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pause {
    /// As last reported.
    pub times: Suspension,
    /// The run is being suspended or resumed, and holds its whole grant.
    pub is_changing: bool,
}

/// What the host does for a suspension. [`super::Event::Paused`] follows the first two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PauseStep {
    /// Release the run's devices, and freeze it.
    Suspend,
    /// Thaw the run, and restore its devices.
    Resume,
    /// An earlier agent process has suspended the run, so its cores and devices are free.
    Adopt,
}

/// A request that has not been confirmed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    number: u64,
    /// For a suspension: when an eviction would have sent SIGKILL.
    deadline: Option<Timestamp>,
    /// The host is carrying it out.
    has_begun: bool,
}

impl Task {
    /// What no other run may have now.
    pub(super) fn held(&self) -> Cow<'_, Resources> {
        let mut held = Cow::Borrowed(&self.start.resources);
        if self.is_suspended() {
            held.to_mut()
                .saturating_subtract(&self.start.resources.processors());
        }
        held
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.start.pause.times.is_suspended() && !self.start.pause.is_changing
    }

    /// Whether the site's program may be moving the state of its devices.
    pub(super) fn moves_devices(&self) -> bool {
        self.start.pause.is_changing && !self.start.resources.devices.is_empty()
    }

    /// Its suspensions, for a status.
    pub(super) fn suspensions(&self) -> Option<Box<Suspension>> {
        let times = self.start.pause.times;
        (times.number > 0).then(|| Box::new(times))
    }

    fn is_running(&self) -> bool {
        self.phase == TaskPhase::Running && self.kill.is_none() && !self.discarded
    }

    fn has_seen(&self, number: u64) -> bool {
        let pending = self.request.map_or(0, |it| it.number);
        number <= pending.max(self.start.pause.times.number)
    }

    fn begin(&mut self, step: PauseStep, actions: &mut Vec<Action>) {
        self.start.pause.is_changing = true;
        self.request.iter_mut().for_each(|it| it.has_begun = true);
        rewrite_records(self, actions);
        actions.push(Action::Pause(Box::new(self.start.clone()), step));
    }
}

impl AgentCore {
    /// Suspends a run in place of this kill.
    pub(super) fn suspend(
        &mut self,
        kill: KillTask,
        number: u64,
        now: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        let Some(task) = self.tasks.get_mut(&kill.key).filter(|it| it.is_running()) else {
            return self.kill(kill, now, actions);
        };
        if task.has_seen(number) {
            return;
        }
        if task.request.is_some() {
            return self.kill(kill, now, actions);
        }
        let deadline = Some(now.after(kill.grace.unwrap_or_default()));
        task.request = Some(Request {
            number,
            deadline,
            has_begun: false,
        });
        if task.is_suspended() {
            // The masters were restored from a backup that does not know.
            self.paused(&kill.key, Ok(()), now, actions);
        } else {
            task.begin(PauseStep::Suspend, actions);
        }
    }

    pub(super) fn resume(&mut self, key: &RunKey, number: u64, actions: &mut Vec<Action>) {
        let is_new =
            |it: &&mut Task| it.is_running() && !it.has_seen(number) && it.request.is_none();
        if let Some(task) = self.tasks.get_mut(key).filter(is_new) {
            task.request = Some(Request {
                number,
                deadline: None,
                has_begun: false,
            });
            self.retry_resumes(actions);
        }
    }

    /// Resumes the runs whose cores and devices no stopping run holds any more.
    pub(super) fn retry_resumes(&mut self, actions: &mut Vec<Action>) {
        let waits = |task: &Task| task.is_running() && task.request.is_some_and(|it| !it.has_begun);
        let waiting = self.tasks.iter().filter(|(_, task)| waits(task));
        for key in waiting.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            let suspended = self.tasks.get(&key).filter(|it| it.is_suspended());
            let holder =
                suspended.and_then(|it| self.exclusive_holder(&it.start.resources.processors()));
            if holder.is_none()
                && let Some(task) = self.tasks.get_mut(&key)
            {
                task.begin(PauseStep::Resume, actions);
            }
        }
    }

    /// Handles the result of a [`PauseStep`].
    pub(super) fn paused(
        &mut self,
        key: &RunKey,
        result: Result<(), String>,
        now: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        let Some(task) = self.tasks.get_mut(key).filter(|it| it.is_running()) else {
            return;
        };
        let Some(Request {
            number, deadline, ..
        }) = task.request.take()
        else {
            return;
        };
        if let Err(failure) = result {
            // The claimant must not wait longer for the attempt.
            let grace = deadline.map_or(Span::ZERO, |it| it.since(now));
            let verb = deadline.map_or("resumed", |_| "suspended");
            return self.evict(
                key,
                grace,
                format!("it could not be {verb}: {failure}"),
                now,
                actions,
            );
        }
        let pause = &mut task.start.pause;
        pause.times.set(deadline.is_some(), now);
        (pause.times.number, pause.is_changing) = (number, false);
        rewrite_records(task, actions);
        let draft = task.running_status("the task has resumed", now);
        self.send_status(key, draft, actions);
        self.retry_waiting(now, actions);
    }

    fn evict(
        &mut self,
        key: &RunKey,
        grace: Span,
        why: String,
        now: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        if let Some(task) = self.tasks.get_mut(key) {
            task.pause_failure = Some(why);
        }
        let kill = KillTask {
            key: key.clone(),
            grace: Some(grace),
            reason: Code::Evicted,
        };
        self.kill(kill, now, actions);
    }

    /// Takes over the suspension of a run that an earlier agent process started.
    pub(super) fn adopt_pause(&mut self, key: &RunKey, now: Timestamp, actions: &mut Vec<Action>) {
        let Some(task) = self.tasks.get(key) else {
            return;
        };
        if task.is_suspended() {
            actions.push(Action::Pause(
                Box::new(task.start.clone()),
                PauseStep::Adopt,
            ));
        } else if task.moves_devices() && task.is_running() {
            let why = "its agent restarted while its GPUs were being released or restored";
            self.evict(key, Span::ZERO, why.to_owned(), now, actions);
        }
    }

    /// Reports the suspended runs again. Masters that were restored from a backup would never resume them.
    pub(super) fn report_suspended(&mut self, now: Timestamp, actions: &mut Vec<Action>) {
        let suspended = self
            .tasks
            .iter()
            .filter(|(_, it)| it.is_running() && it.is_suspended());
        let drafts =
            Vec::from_iter(suspended.map(|(key, it)| (key.clone(), it.running_status("", now))));
        for (key, draft) in drafts {
            self.send_status(&key, draft, actions);
        }
    }
}
