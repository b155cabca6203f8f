//! Forecasts when waiting jobs start, by running the leader ahead while tasks end at their time limits.
//!
//! The copy continues with the real leader's reservations and fair-share credit, and skips the time in
//! which it would decide nothing.

use std::collections::BTreeSet;

use mete_model::calendar::NEVER;
use mete_model::{Claim, ClaimId, FrameworkId, Offer, RunId, Span, TaskPhase, Terms, Timestamp};
use mete_proto::explain::v1::ExpectedStart;
use mete_state::{Command, Rejection, Run, State, Ticket};

use super::queued::{Queue, QueuedJob, job_of};
use super::{DryRun, DryRunInput, MAX_ROUNDS, Preempted, status};

/// How long the forecast goes on after the last known event, without and with a calendar.
const IDLE_LIMIT: (Span, Span) = (Span::minutes(60), Span::days(8));
const HORIZON: Span = Span::days(366);
const MAX_NODES: usize = 64;

/// Yields the starts of one framework's jobs at each step of time, often none.
#[derive(Debug)]
pub struct StartForecast {
    dry_run: DryRun,
    framework: FrameworkId,
    queue: Queue,
    /// The jobs that have no estimate yet.
    waiting: BTreeSet<String>,
    ends: BTreeSet<(Timestamp, FrameworkId, RunId)>,
    /// Their ends are known once they resume.
    suspended: Vec<(FrameworkId, RunId)>,
    /// The time of the last end or first start, or a later one at which a single window changes.
    last_event: Timestamp,
    horizon: Timestamp,
    found: Vec<ExpectedStart>,
}

/// When a run is expected to end.
fn end_of(run: &Run, state: &State) -> Timestamp {
    let claim = run
        .claim
        .as_ref()
        .and_then(|it| state.claim(run.framework, it));
    let expected = claim.and_then(|it| it.claim.expected_runtime);
    (run.running_since().zip(expected))
        .map_or(NEVER, |(since, runtime)| since.after(runtime))
        .min(run.latest_end())
}

/// The claim and the next attempt of a run that has ended by preemption.
fn next_attempt(run: &Run) -> Option<((FrameworkId, ClaimId), RunId)> {
    run.kill
        .as_ref()
        .filter(|it| it.reclaimed.is_some() && run.phase.is_terminal())?;
    let next = RunId::new(run.id.task.clone(), run.id.attempt.checked_add(1)?);
    Some(((run.framework, run.claim.clone()?), next))
}

impl StartForecast {
    /// Copies the whole state, so it must not run on the master's loop.
    ///
    /// # Errors
    /// The copy is inconsistent.
    pub fn begin(
        mut input: DryRunInput,
        framework: FrameworkId,
        queued: (Vec<QueuedJob>, u32),
    ) -> Result<Self, Rejection> {
        let memory = input.memory.take();
        let state = &input.state;
        let is_new = |id: &RunId| {
            state
                .run(framework, id)
                .or(state.past_run(framework, id))
                .is_none()
        };
        let requeued = state.history_of(framework).filter_map(next_attempt);
        let requeued: Vec<_> = requeued.filter(|it| is_new(&it.1)).collect();
        let mut dry_run = DryRun::begin(input)?;
        for (claim, id) in requeued {
            dry_run.requeued.entry(claim).or_default().insert(id);
        }
        if let Some(memory) = memory {
            dry_run.term.begin_restore((*memory).clone());
            dry_run.lead();
            dry_run.lead();
            dry_run.term.finish_restore(*memory);
        }
        let (state, now) = (&dry_run.state, dry_run.now.at);
        let queue = Queue::new(state, framework, queued, now);
        let claims = state.claims(framework).filter(|it| it.remaining() > 0);
        let live = state.all_runs().filter(|it| !it.phase.is_terminal());
        let periods = state
            .calendar(now)
            .flat_map(|it| [it.0.schedule.period.start, it.0.schedule.period.end]);
        Ok(Self {
            waiting: claims
                .map(|it| job_of(&it.claim))
                .chain(queue.names())
                .map(str::to_owned)
                .collect(),
            ends: live
                .map(|it| (end_of(it, state), it.framework, it.id.clone()))
                .filter(|it| it.0 < NEVER)
                .collect(),
            suspended: state
                .all_suspended()
                .map(|(it, _)| (it.framework, it.id.clone()))
                .collect(),
            last_event: periods.filter(|it| *it < NEVER).fold(now, Timestamp::max),
            horizon: now.after(HORIZON),
            found: Vec::new(),
            framework,
            queue,
            dry_run,
        })
    }

    /// Lets the leader, the agents and the frameworks respond to each other until nothing changes.
    /// As in a live cluster, the leader offers what a task frees before its framework reacts.
    fn settle(&mut self) {
        for _ in 0..MAX_ROUNDS {
            let before = self.dry_run.state.revision();
            let ended = self.due_ends();
            let preempted = self.dry_run.report_ends();
            self.dry_run.lead();
            for offers in self.dry_run.bundles() {
                self.launch(&offers);
                self.dry_run.lead();
            }
            for (framework, id) in ended {
                self.forget(framework, id, &preempted);
            }
            let run = &mut self.dry_run;
            run.lead();
            for ((framework, claim), (task, count)) in preempted {
                run.redeclare(framework, claim, &task, count);
            }
            let (upsert, remove) = self.queue.take_changes(&run.state, run.now.at);
            if !remove.is_empty() {
                drop(run.declare(self.framework, Vec::new(), remove));
                run.lead();
            }
            for claim in upsert {
                drop(run.declare(self.framework, vec![claim], Vec::new()));
            }

            if self.dry_run.state.revision() == before {
                return;
            }
        }
    }

    /// Stops the tasks that have reached their limits or are evicted.
    fn due_ends(&mut self) -> BTreeSet<(FrameworkId, RunId)> {
        let run = &mut self.dry_run;
        self.suspended.retain(|(framework, id)| {
            let end = run
                .state
                .run(*framework, id)
                .map_or(NEVER, |it| end_of(it, &run.state));
            self.ends
                .extend((end < NEVER).then(|| (end, *framework, id.clone())));
            end == NEVER
        });
        while self.ends.first().is_some_and(|it| it.0 <= run.now.at) {
            run.stopping
                .extend(self.ends.pop_first().map(|it| (it.1, it.2)));
            self.last_event = self.last_event.max(run.now.at);
        }
        let victims = run
            .state
            .open_tickets()
            .flat_map(Ticket::live)
            .filter_map(|(_, it)| run.state.run(it.framework, &it.run));
        run.stopping.extend(
            victims
                .filter(|it| it.is_leaving())
                .map(|it| (it.framework, it.id.clone())),
        );
        run.stopping.clone()
    }

    /// Acknowledges a run's end, and withdraws its claim if that has nothing left.
    fn forget(&mut self, framework: FrameworkId, id: RunId, preempted: &Preempted) -> Option<()> {
        let run = &mut self.dry_run;
        if let Some((claim, next)) = next_attempt(run.state.run(framework, &id)?) {
            run.requeued.entry(claim).or_default().insert(next);
        }
        let (sequence, claim) = run
            .state
            .run(framework, &id)
            .map(|it| (it.sequence, it.claim.clone()))?;
        run.command(Command::Acknowledge {
            caller: run.caller(framework),
            items: vec![(id, sequence)],
        })
        .ok()?;
        let is_done = run.state.claim(framework, claim.as_ref()?)?.remaining() == 0
            && run.state.runs(framework).all(|it| it.claim != claim);
        run.declare(
            framework,
            Vec::new(),
            vec![claim.filter(|it| is_done && !preempted.contains_key(&(framework, it.clone())))?],
        )
        .ok()
    }

    fn launch(&mut self, offers: &[Offer]) -> Option<()> {
        let (run, first) = (&mut self.dry_run, offers.first()?);
        let (framework, now) = (first.framework, run.now.at);
        let ids = run.accept(offers);
        run.apply_proposals();
        let (mut nodes, mut tasks) = (BTreeSet::new(), 0);
        for id in ids {
            let Some(task) = run.state.run(framework, &id) else {
                continue;
            };
            let (agent, end) = (task.agent, end_of(task, &run.state));
            let statuses = vec![(framework, status(task, TaskPhase::Running, now))];
            drop(run.command(Command::RecordStatuses { agent, statuses }));
            nodes.extend(run.state.agent(agent).map(|it| it.node_name.clone()));
            self.ends
                .extend((end < NEVER).then_some((end, framework, id)));
            tasks += 1;
        }
        let claim = &run
            .state
            .claim(framework, first.claim.as_ref()?)
            .filter(|_| tasks > 0)?
            .claim;
        if framework == self.framework
            && let Some(job) = self.waiting.take(job_of(claim))
        {
            self.last_event = self.last_event.max(now);
            self.found.push(ExpectedStart {
                job,
                start_ms: now.0,
                end_ms: claim.expected_runtime.map_or(0, |it| now.after(it).0),
                nodes: nodes.into_iter().take(MAX_NODES).collect(),
            });
        }
        let (upsert, withdrawn): (Vec<_>, Vec<_>) =
            after_launch(&run.state, framework, claim, tasks)
                .into_iter()
                .partition(|it| it.count > 0);
        if !upsert.is_empty() || !withdrawn.is_empty() {
            run.declare(
                framework,
                upsert,
                withdrawn.into_iter().map(|it| it.id).collect(),
            )
            .ok()?;
        }
        Some(())
    }

    /// Advances to the next time at which something may happen; `None` if there is none.
    fn advance(&mut self) -> Option<()> {
        let run = &mut self.dry_run;
        let known = self
            .ends
            .first()
            .map(|it| it.0)
            .into_iter()
            .chain(self.queue.next_begin(run.now.at))
            .min();
        let idle = if run.state.has_calendar() {
            IDLE_LIMIT.1
        } else {
            IDLE_LIMIT.0
        };
        let evictions = run
            .state
            .open_tickets()
            .filter(|it| it.claimant.is_some() && it.opened <= self.last_event.after(idle));
        let last = evictions
            .map(|it| it.deadline)
            .fold(self.last_event, Timestamp::max);
        let until = known
            .unwrap_or(last.after(idle))
            .min(self.horizon)
            .since(run.now.at);
        if until == Span::ZERO {
            return None;
        }
        let timer = run
            .term
            .skip_idle(&run.state, run.now, run.now.monotonic.after(until.0));
        let step = timer.map_or(until.0, |it| {
            it.since(run.now.monotonic).max(run.pause.0 / 2)
        });
        run.pass(Span(step).min(until));
        run.term.on_time(&run.state, run.now);
        run.apply_proposals();
        if timer.is_some() {
            // A full round leaves its earmarks to the next one.
            self.dry_run.lead();
            self.dry_run.lead();
        }
        Some(())
    }
}

/// The claims that a job's framework changes after a launch. Those in the job's other partitions ask
/// for less, and an array that has begun stops reserving.
fn after_launch(state: &State, framework: FrameworkId, launched: &Claim, tasks: u32) -> Vec<Claim> {
    let Some(job) = launched.terms.job() else {
        return Vec::new();
    };
    let from = job_of(launched)
        .parse()
        .map_or(std::ops::Bound::Unbounded, std::ops::Bound::Included);
    let own = state
        .claims_from(framework, from)
        .take_while(|it| it.claim.id.as_str().starts_with(job_of(launched)));
    let own = own.filter(|it| it.remaining() > 0 && job_of(&it.claim) == job_of(launched));
    let changed = own.filter_map(|record| {
        let (mut claim, mut terms) = (record.claim.clone(), (*record.claim.terms).clone());
        if claim
            .terms
            .job()
            .is_some_and(|it| it.partition != job.partition)
        {
            claim.count -= tasks.min(record.remaining());
        }
        if std::mem::take(&mut terms.reserve_in_role) {
            terms.reserve_after = None;
        }
        claim.terms = Terms::new(terms);
        (claim != record.claim).then_some(claim)
    });
    changed.collect()
}

impl Iterator for StartForecast {
    type Item = Vec<ExpectedStart>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.waiting.is_empty() {
            return None;
        }
        self.settle();
        if self.advance().is_none() {
            self.waiting.clear();
        }
        Some(std::mem::take(&mut self.found))
    }
}
