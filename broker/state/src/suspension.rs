//! Suspended runs: victims that lend their CPUs and devices instead of ending, and their run time.

use mete_model::task::{SUSPENDED, Suspension};
use mete_model::{AgentId, Resources, Span, TaskPhase, Timestamp};

use crate::record::{Run, RunSuspension};
use crate::state::State;

impl Run {
    /// The record of a request to suspend it that its agent has or has not confirmed.
    pub(crate) fn suspended(&self, is_confirmed: bool) -> Option<&RunSuspension> {
        let suspension = self.suspension.as_deref()?;
        (suspension.times.is_suspended() && suspension.is_confirmed == is_confirmed)
            .then_some(suspension)
    }

    /// What it needs back to resume, if it is suspended.
    #[must_use]
    pub fn lent(&self) -> Option<&Resources> {
        Some(&self.suspended(true)?.lent)
    }

    /// Its phase in lists and counts: `suspended` while it is.
    #[must_use]
    pub fn shown_phase(&self) -> &'static str {
        let is_suspended = self.suspensions().is_some_and(Suspension::is_suspended);
        if is_suspended && self.phase == TaskPhase::Running {
            SUSPENDED
        } else {
            self.phase.word()
        }
    }

    /// The record of a suspension that its agent is carrying out.
    #[must_use]
    pub fn suspending(&self) -> Option<&RunSuspension> {
        self.suspended(false)
            .filter(|_| self.phase == TaskPhase::Running)
    }

    /// Whether it is being killed or suspended, so that no ticket can spare it.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.kill.is_some() || self.suspending().is_some()
    }

    /// What it frees as a victim.
    #[must_use]
    pub fn frees(&self) -> &Resources {
        self.suspending().map_or(&self.resources, |it| &it.lent)
    }

    /// Its suspensions, if it has had any.
    #[must_use]
    pub fn suspensions(&self) -> Option<&Suspension> {
        Some(&self.suspension.as_ref()?.times)
    }

    /// How long it has run, without its suspensions.
    #[must_use]
    pub fn run_time(&self, now: Timestamp) -> Span {
        let paused = self.suspensions().map_or(0, |it| it.total(now).0);
        Span(
            now.since(self.started.unwrap_or(self.launched))
                .0
                .saturating_sub(paused),
        )
    }

    /// The time since its launch, without its suspensions.
    pub(crate) fn billed_time(&self, now: Timestamp) -> Span {
        now.since(
            self.launched
                .after(self.suspensions().map_or(Span::ZERO, |it| it.total(now))),
        )
    }

    /// When it would have started to have done its work without a pause; `None` while it is suspended.
    #[must_use]
    pub fn running_since(&self) -> Option<Timestamp> {
        let times = self.suspensions().copied().unwrap_or_default();
        (!times.is_suspended()).then(|| self.started.unwrap_or(self.launched).after(times.earlier))
    }

    /// The run time that it loses if it ends now.
    #[must_use]
    pub fn unsaved(&self, now: Timestamp) -> Span {
        let (age, paused) = (
            self.run_time(now),
            self.suspensions().and_then(|it| it.since),
        );
        self.preemption_cost()
            .map_or(age, |it| it.unsaved(age, paused.unwrap_or(now)))
    }
}

impl State {
    /// The agents that have suspended runs.
    pub fn agents_with_suspended(&self) -> impl Iterator<Item = AgentId> {
        self.ledger.suspended.keys().copied()
    }

    /// All suspended runs, with what they have lent.
    pub fn all_suspended(&self) -> impl Iterator<Item = (&Run, &Resources)> {
        self.agents_with_suspended()
            .flat_map(|it| self.suspended_on(it))
    }

    /// An agent's suspended runs with what they have lent, in the order in which they get it back.
    #[must_use]
    pub fn suspended_on(&self, agent: AgentId) -> Vec<(&Run, &Resources)> {
        if !self.ledger.suspended.contains_key(&agent) {
            return Vec::new();
        }
        let mut runs = Vec::from_iter(self.runs_on(agent).filter_map(|it| Some((it, it.lent()?))));
        runs.sort_by_key(|(run, _)| (std::cmp::Reverse(run.terms.band), run.grant));
        runs
    }

    /// Whether a suspended run may take back what it has lent: that is free, and within its limits and caps.
    #[must_use]
    pub fn may_resume(&self, run: &Run) -> bool {
        // A drain gives its victims time to finish. Any other ticket is about to end the run.
        let is_victim =
            (self.ticket_of_run(run.framework, &run.id)).is_some_and(|it| it.claimant.is_some());
        let is_ready =
            (self.agent(run.agent)).is_some_and(|it| it.condition == crate::AgentCondition::Ready);
        is_ready
            && !is_victim
            && run.kill.is_none()
            && run
                .lent()
                .is_some_and(|it| crate::apply::launch::check_return(self, run, it).is_ok())
    }
}
