//! Records which attempts are suspended and for how long, and what that does to their time limits.
//!
//! An operator's suspension is the framework's own, with signals and a changed limit. One for a preemption
//! is carried out by the masters and the agent, and only reported here.

use std::collections::BTreeMap;

use mete_jobs::step_helper::Target;
use mete_proto::batch::v1::Suspension;
use mete_sdk::model::{Timestamp, task};
use mete_sdk::{Code, RunId};

use super::decisions::{Authority, check_suspension};
use super::{Queue, Requester, Signal};
use crate::allocation::run_at;
use crate::job::Job;
use crate::job::element::State;
use crate::job::table::JobTable;
use crate::launch::argv::has_steps;
use crate::records;
use crate::refused::Refused;

pub(crate) const SIGCONT: u8 = 18;
pub(crate) const SIGSTOP: u8 = 19;

/// The most that one suspension takes in a job's record.
pub(super) const STORED_BYTES: usize = 40;

/// Runs by the time limit that their agents should enforce, in milliseconds; 0 = none.
pub(crate) type RunLimits = BTreeMap<u64, Vec<RunId>>;

fn is_at(suspension: &Suspension, at: usize) -> bool {
    suspension.position as usize == at
}

impl Job {
    fn suspension(&self, at: usize) -> Option<&Suspension> {
        let attempt = self.elements.get(at)?.current.as_ref()?.attempt;
        (self.attempts.suspensions.iter()).find(|it| is_at(it, at) && it.attempt == attempt)
    }

    /// Whether preemption may suspend it. A job that takes a warning signal is expected to exit on it.
    pub(crate) fn is_suspendable(&self) -> bool {
        let spec = &self.spec;
        let is_excluded = spec.ends.as_ref().is_some_and(|it| it.no_suspend);
        !is_excluded && !spec.gang && spec.session.is_none() && spec.warning.is_none()
    }

    /// The suspensions of an element's attempt for preemptions.
    fn preemptions(&self, at: usize) -> Option<&task::Suspension> {
        self.elements
            .get(at)?
            .current
            .as_ref()?
            .details
            .suspension
            .as_deref()
    }

    fn is_live(&self, at: usize) -> bool {
        (self.elements.get(at)).is_some_and(|it| it.state == State::Running)
    }

    fn is_stopped_by_operator(&self, at: usize) -> bool {
        self.suspension(at).is_some_and(|it| it.since_ms > 0) && self.is_live(at)
    }

    fn is_preempted(&self, at: usize) -> bool {
        self.is_live(at)
            && self
                .preemptions(at)
                .is_some_and(task::Suspension::is_suspended)
    }

    pub(crate) fn is_suspended(&self, at: usize) -> bool {
        self.is_stopped_by_operator(at) || self.is_preempted(at)
    }

    pub(crate) fn suspended_count(&self) -> u32 {
        let preempted = (0..self.elements.touched().len()).filter(|at| self.is_preempted(*at));
        let stopped = self
            .attempts
            .suspensions
            .iter()
            .map(|it| it.position as usize);
        let stopped =
            stopped.filter(|at| self.is_stopped_by_operator(*at) && !self.is_preempted(*at));
        u32::try_from(preempted.chain(stopped).count()).unwrap_or(u32::MAX)
    }

    /// How long an operator has stopped it. While it is also preempted, the time counts only as that.
    fn stopped_ms(&self, at: usize, now: Timestamp) -> u64 {
        let now = self.preemptions(at).and_then(|it| it.since).unwrap_or(now);
        self.suspension(at).map_or(0, |it| match it.since_ms {
            0 => it.earlier_ms,
            since => it.earlier_ms.saturating_add(now.0.saturating_sub(since)),
        })
    }

    /// How long an element's attempt has been suspended until `now`.
    pub(crate) fn suspended_ms(&self, at: usize, now: Timestamp) -> u64 {
        let preempted = self.preemptions(at).map_or(0, |it| it.total(now).0);
        self.stopped_ms(at, now).saturating_add(preempted)
    }

    /// When an element's present suspension began; 0 if it is not suspended.
    pub(crate) fn suspended_since_ms(&self, at: usize) -> u64 {
        let preempted = self.preemptions(at).and_then(|it| it.since).map(|it| it.0);
        let since = preempted.or(self.suspension(at).map(|it| it.since_ms));
        since.filter(|_| self.is_suspended(at)).unwrap_or(0)
    }

    /// The run time that an element's attempt may take; 0 = no limit.
    pub(crate) fn time_limit_of(&self, at: usize) -> u64 {
        let current = self.elements.get(at).and_then(|it| it.current.as_deref());
        let own = current.map(|it| it.limit_ms).filter(|it| *it > 0);
        let suspended = self.suspension(at).map(|it| it.time_limit_ms);
        suspended.or(own).unwrap_or_else(|| self.time_limit_at(at))
    }

    /// The limit for the agent of an attempt that may run for `limit_ms`.
    fn agent_limit(&self, at: usize, limit_ms: u64) -> u64 {
        match self.suspension(at) {
            Some(it) if it.since_ms > 0 || limit_ms == 0 => 0,
            Some(it) => limit_ms.saturating_add(it.earlier_ms),
            None => limit_ms,
        }
    }

    /// The limits of the running elements among `positions`, given the run time of each.
    pub(super) fn run_limits(
        &self,
        positions: impl Iterator<Item = usize>,
        limit_ms: impl Fn(usize) -> u64,
    ) -> RunLimits {
        let is_running = |at: &usize| {
            (self.elements.get(*at)).is_some_and(|it| it.state == State::Running)
                && !self.is_in_session()
        };
        let mut limits = RunLimits::new();
        for at in positions.filter(is_running) {
            let runs = limits.entry(self.agent_limit(at, limit_ms(at)));
            runs.or_default().extend(self.run(at));
        }
        limits
    }

    /// A signal for all processes on each node of an element.
    fn signal_nodes(&self, at: usize, number: u8) -> impl Iterator<Item = Signal> {
        let current = self.elements.get(at).and_then(|it| it.current.as_deref());
        let others = current.into_iter().flat_map(|it| it.nodes.iter().skip(1));
        let addresses = current.map(|it| &it.node_address).into_iter();
        let addresses = addresses.chain(others.map(|it| &it.node_address));
        let first = self.run(at);
        addresses.enumerate().filter_map(move |(rank, address)| {
            Some(Signal {
                run: run_at(first.as_ref()?, rank)?,
                node_address: address.clone(),
                number,
                target: Target::Full,
                notice: None,
            })
        })
    }

    /// Stores a limit for a running attempt alone. One that was never suspended gets a record for it.
    pub(super) fn store_time_limit(&mut self, at: usize, time_limit_ms: u64) {
        let record = Suspension {
            position: u32::try_from(at).unwrap_or(u32::MAX),
            attempt: self.run(at).map_or(0, |it| it.attempt),
            time_limit_ms,
            ..self.suspension(at).copied().unwrap_or_default()
        };
        self.forget_suspension(at);
        self.attempts.suspensions.push(record);
    }

    /// Drops the record of an element's attempt.
    pub(super) fn forget_suspension(&mut self, at: usize) {
        self.attempts.suspensions.retain(|it| !is_at(it, at));
    }
}

/// The selected elements that can be suspended, or else resumed.
fn suspendable<'a>(
    jobs: &'a JobTable,
    selector: &str,
    suspends: bool,
) -> Result<(&'a Job, Vec<usize>), Refused> {
    let (number, mut positions) = jobs.select(selector)?;
    let job = jobs.named(&number.to_string())?;
    if !has_steps(&job.spec) {
        let detail = format!("'{selector}' is not a Slurm job, so it cannot be suspended");
        return Err(Refused::new(Code::Unsupported, detail));
    }
    let mut elements = positions.iter().filter_map(|at| job.elements.get(*at));
    if elements.all(|it| it.state.is_final()) {
        let detail = format!("'{selector}' has already ended");
        return Err(Refused::new(Code::AlreadyTerminal, detail));
    }
    let is_preempted =
        |at: &usize| job.is_preempted(*at) && (suspends || !job.is_stopped_by_operator(*at));
    if positions.iter().all(is_preempted) {
        let detail = format!("'{selector}' is suspended for other work, and resumes by itself");
        return Err(Refused::new(Code::Suspended, detail));
    }
    positions.retain(|at| {
        let element = job
            .elements
            .get(*at)
            .filter(|it| it.state == State::Running);
        let runs = element.is_some_and(|it| it.current.as_ref().is_some_and(|it| it.running));
        runs && if suspends {
            !job.is_preempted(*at)
        } else {
            job.is_stopped_by_operator(*at)
        }
    });
    if positions.is_empty() {
        let state = if suspends { "running" } else { "suspended" };
        let detail = format!("'{selector}' is not {state}");
        return Err(Refused::new(Code::NotReady, detail));
    }
    Ok((job, positions))
}

/// The signals that stop or continue the selected elements.
pub(crate) fn suspension_signals(
    jobs: &JobTable,
    selector: &str,
    suspends: bool,
) -> Result<Vec<Signal>, Refused> {
    let (job, positions) = suspendable(jobs, selector, suspends)?;
    let number = if suspends { SIGSTOP } else { SIGCONT };
    let signals = positions.into_iter().map(|at| job.signal_nodes(at, number));
    Ok(signals.flatten().collect())
}

/// The limits of the selected elements that are or were suspended.
pub(crate) fn suspension_limits(jobs: &JobTable, selector: &str) -> Result<RunLimits, Refused> {
    let (job, positions) = suspendable(jobs, selector, true)?;
    let positions = positions.into_iter();
    let positions = positions.filter(|at| job.suspension(*at).is_some());
    Ok(job.run_limits(positions, |at| job.time_limit_of(at)))
}

impl Queue {
    /// Records that elements are suspended or resumed. The caller tells their agents.
    pub(super) fn suspend(
        &mut self,
        requester: &Requester,
        (selector, suspends): (&str, bool),
        dry_run: bool,
        now: Timestamp,
    ) -> Result<(), Refused> {
        let job = self.jobs.named(self.jobs.split(selector).0)?;
        if Authority::of(&requester.caller, job) == Authority::Owner {
            let detail = format!("only an operator can suspend or resume {}", job.name);
            return Err(Refused::new(Code::Denied, detail));
        }
        if suspends {
            check_suspension(&requester.caller, job)?;
        }
        let (job, positions) = suspendable(&self.jobs, selector, suspends)?;
        let added = positions.iter().filter(|at| job.suspension(**at).is_none());
        if records::job_bytes(job) + added.count() * STORED_BYTES > records::MAX_JOB_BYTES {
            let detail = "too many elements would be suspended; select a range of them";
            return Err(Refused::field("jobs", detail));
        }
        let number = job.number;
        let Some(job) = self.jobs.get_mut(&number).filter(|_| !dry_run) else {
            return Ok(());
        };
        for at in positions {
            let suspension = Suspension {
                position: u32::try_from(at).unwrap_or(u32::MAX),
                attempt: job.run(at).map_or(0, |it| it.attempt),
                since_ms: if suspends { now.0 } else { 0 },
                earlier_ms: job.stopped_ms(at, now),
                time_limit_ms: job.time_limit_of(at),
            };
            job.forget_suspension(at);
            job.attempts.suspensions.push(suspension);
        }
        self.dirty.mark_job(number);
        self.outbox.bump_revision();
        Ok(())
    }

    /// Records what the masters report of a live run's suspensions.
    pub(crate) fn note_preemptions(&mut self, run: &RunId, times: task::Suspension) -> Option<()> {
        self.jobs.live_attempt(run)?;
        let (number, at) = self.jobs.locate(run)?;
        let before = self
            .jobs
            .attempt_mut(number, at)?
            .details
            .suspension
            .replace(Box::new(times));
        let mut stops = self.jobs.get_mut(&number)?.attempts.suspensions.iter_mut();
        if let Some(before) = before.filter(|it| it.is_suspended())
            && let Some(stop) = stops.find(|it| is_at(it, at) && it.since_ms > 0)
        {
            // The agent has paused the time limit for this part of the operator's suspension.
            stop.since_ms = stop
                .since_ms
                .saturating_add(times.earlier.0.saturating_sub(before.earlier.0));
            self.dirty.mark_job(number);
        }
        self.mails.remove_reminders(&[(number, at)].into());
        self.mails
            .add_reminders(self.jobs.get(&number)?, at, self.now);
        self.outbox.bump_revision();
        Some(())
    }

    /// Continues the suspended ones among runs that are being killed, so that they can end in order.
    pub(crate) fn continue_killed(&mut self, runs: &[RunId]) {
        for run in runs {
            if let Some((number, at)) = self.jobs.locate(run)
                && let Some(job) = self.jobs.get(&number)
                && job.suspension(at).is_some_and(|it| it.since_ms > 0)
            {
                self.warnings.send(job.signal_nodes(at, SIGCONT));
            }
        }
    }
}
