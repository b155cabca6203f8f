//! Plays a framework that declares its queued jobs as their conditions are met and its depth allows.

use std::collections::{BTreeMap, BTreeSet};

use mete_common::claim_window::{Outlook, Position, Window};
use mete_model::{Claim, ClaimId, FrameworkId, Timestamp};
use mete_proto::convert::{At, Faults, read_claim};
use mete_proto::explain::v1 as wire;
use mete_state::{ClaimRecord, State};

/// The most tasks that one claim asks for at a time.
const MAX_CLAIMED: u32 = 10_000;

/// The name of a claim's job.
pub(super) fn job_of(claim: &Claim) -> &str {
    claim
        .labels
        .get("job")
        .map_or(claim.id.as_str(), String::as_str)
}

/// A validated [`wire::QueuedJob`].
#[derive(Clone, Debug)]
pub struct QueuedJob {
    claim: Claim,
    /// Its `elements` count down as they are declared.
    terms: wire::QueuedJob,
    /// When its conditions were first met in the forecast.
    ready_since: Option<Timestamp>,
    /// The claims that it lost to other jobs, each with the time of its declaration if it was removed.
    withdrawn: Vec<(Claim, Option<Timestamp>)>,
}

impl QueuedJob {
    /// Validates one.
    pub fn read(mut terms: wire::QueuedJob, at: At<'_>, faults: &mut Faults) -> Option<Self> {
        let mut claim = read_claim(
            terms.claim.take().unwrap_or_default(),
            at.field("claim"),
            faults,
        )?;
        claim
            .labels
            .insert("job".to_owned(), job_of(&claim).to_owned());
        claim.count = claim.count.max(1);
        Some(Self {
            claim,
            terms,
            ready_since: None,
            withdrawn: Vec::new(),
        })
    }

    fn has_undeclared(&self) -> bool {
        self.terms.elements > 0 || !self.withdrawn.is_empty()
    }

    fn position(&self, began: Timestamp) -> Position {
        let delay = self.ready_since.map_or(0, |it| it.since(began).0);
        self.terms
            .position
            .as_ref()
            .map_or_else(Position::default, |it| Position {
                role: it.role,
                group: it.group,
                kind: it.kind,
                sizes: it.sizes.first_chunk().copied().unwrap_or_default(),
                rank: it.rank.saturating_add_unsigned(delay),
            })
    }

    fn outlook(&self, tasks: &Tasks<'_>, state: &State) -> Outlook {
        let mut tickets = tasks
            .claims
            .iter()
            .flat_map(|it| state.tickets_of_claim(it.framework, &it.claim.id));
        if tickets.next().is_some() {
            Outlook::Reclaiming
        } else if self.terms.position.as_ref().is_some_and(|it| it.infeasible) {
            Outlook::Infeasible
        } else {
            Outlook::Waiting
        }
    }
}

/// Credits a claim with the time for which its job has waited without it.
fn aged(mut claim: Claim, since: Option<Timestamp>, now: Timestamp) -> Claim {
    if let Some((mut job, since)) = claim.terms.job().cloned().zip(since) {
        job.waited.0 = job.waited.0.saturating_add(now.since(since).0);
        claim.terms = claim.terms.with_job(Some(job));
    }
    claim
}

/// The tasks of one job.
#[derive(Debug, Default)]
struct Tasks<'a> {
    /// Those that ask for more.
    claims: Vec<&'a ClaimRecord>,
    waiting: u32,
    running: u32,
}

fn tasks_by_job(state: &State, framework: FrameworkId) -> BTreeMap<&str, Tasks<'_>> {
    let mut jobs: BTreeMap<&str, Tasks<'_>> = BTreeMap::new();
    for record in state.claims(framework).filter(|it| it.remaining() > 0) {
        let tasks = jobs.entry(job_of(&record.claim)).or_default();
        tasks.waiting = tasks.waiting.max(record.remaining());
        tasks.claims.push(record);
    }
    let live = state.runs(framework).filter(|it| !it.phase.is_terminal());
    for record in live.filter_map(|it| state.claim(framework, it.claim.as_ref()?)) {
        jobs.entry(job_of(&record.claim)).or_default().running += 1;
    }
    jobs
}

#[derive(Debug)]
pub(super) struct Queue {
    framework: FrameworkId,
    jobs: Vec<QueuedJob>,
    depth: usize,
    /// Numbers the jobs by their index.
    window: Window,
    /// The jobs that have had a running task. A dependency on any other is not met.
    started: BTreeSet<String>,
    began: Timestamp,
    /// The revision that was last read, and the next begin time then.
    read: Option<(u64, Option<Timestamp>)>,
}

impl Queue {
    pub(super) fn new(
        state: &State,
        framework: FrameworkId,
        (mut jobs, depth): (Vec<QueuedJob>, u32),
        now: Timestamp,
    ) -> Self {
        let tasks = tasks_by_job(state, framework);
        for QueuedJob { claim, terms, .. } in &mut jobs {
            let declared = tasks
                .get(job_of(claim))
                .map_or(0, |it| it.waiting.div_ceil(claim.count));
            terms.elements = terms.elements.saturating_sub(declared);
        }
        let depth = if depth == 0 {
            usize::MAX
        } else {
            depth as usize
        };
        Self {
            framework,
            jobs,
            depth,
            window: Window::default(),
            started: BTreeSet::new(),
            began: now,
            read: None,
        }
    }

    /// The jobs with elements that no claim asks for.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.jobs
            .iter()
            .filter(|it| it.has_undeclared())
            .map(|it| job_of(&it.claim))
    }

    /// The next begin time of a job.
    pub(super) fn next_begin(&self, now: Timestamp) -> Option<Timestamp> {
        self.jobs
            .iter()
            .map(|it| Timestamp(it.terms.not_before_ms))
            .filter(|it| *it > now)
            .min()
    }

    /// Notes the jobs whose conditions are met.
    fn mark_ready(&mut self, tasks: &BTreeMap<&str, Tasks<'_>>, now: Timestamp) {
        self.started.extend(
            tasks
                .iter()
                .filter(|it| it.1.running > 0)
                .map(|it| (*it.0).to_owned()),
        );
        let unfinished: BTreeSet<String> = self
            .names()
            .filter(|it| self.started.contains(*it))
            .map(str::to_owned)
            .collect();
        let has_ended = |job: &String| {
            self.started.contains(job)
                && !tasks.contains_key(job.as_str())
                && !unfinished.contains(job)
        };
        for job in self.jobs.iter_mut().filter(|it| it.ready_since.is_none()) {
            let terms = &job.terms;
            let conditions = terms.after_start.iter().map(|it| self.started.contains(it));
            let mut conditions = conditions
                .chain(terms.after_end.iter().map(has_ended))
                .peekable();
            let is_met = conditions.peek().is_none()
                || if terms.after_any {
                    conditions.any(|it| it)
                } else {
                    conditions.all(|it| it)
                };
            job.ready_since = (is_met && terms.not_before_ms <= now.0).then_some(now);
        }
    }

    /// The claims to declare now, and those to remove.
    pub(super) fn take_changes(
        &mut self,
        state: &State,
        now: Timestamp,
    ) -> (Vec<Claim>, Vec<ClaimId>) {
        let (mut upsert, mut remove) = (Vec::new(), Vec::new());
        let read = Some((state.revision(), self.next_begin(now)));
        if std::mem::replace(&mut self.read, read) == read {
            return (upsert, remove);
        }
        let (tasks, none) = (tasks_by_job(state, self.framework), Tasks::default());
        self.mark_ready(&tasks, now);
        for (number, job) in (0..).zip(&self.jobs) {
            let own = tasks.get(job_of(&job.claim)).unwrap_or(&none);
            if own.running == 0
                && job.ready_since.is_some()
                && (own.waiting > 0 || job.has_undeclared())
            {
                self.window.set(
                    number,
                    job.position(self.began),
                    Some(job.outlook(own, state)),
                );
            } else {
                self.window.remove(number);
            }
        }
        self.window.choose(self.depth);
        for (number, job) in (0..).zip(&mut self.jobs) {
            let own = tasks.get(job_of(&job.claim)).unwrap_or(&none);
            if self.window.is_backlog(number) {
                for ClaimRecord {
                    claim,
                    launched,
                    submitted,
                    ..
                } in &own.claims
                {
                    job.withdrawn
                        .push((claim.clone(), (*launched == 0).then_some(*submitted)));
                    match *launched {
                        0 => remove.push(claim.id.clone()),
                        count => upsert.push(Claim {
                            count,
                            ..claim.clone()
                        }),
                    }
                }
            } else if !job.withdrawn.is_empty() {
                upsert.extend(
                    job.withdrawn
                        .drain(..)
                        .map(|(claim, since)| aged(claim, since, now)),
                );
            } else if job.ready_since.is_some()
                && let Some(next) = next_claim(&job.claim, &mut job.terms, own)
            {
                upsert.push(match state.claim(self.framework, &next.id) {
                    Some(record) => Claim {
                        count: record.claim.count.saturating_add(next.count),
                        ..record.claim.clone()
                    },
                    None => aged(next, job.ready_since, now),
                });
            }
        }
        (upsert, remove)
    }
}

/// A claim for the further elements that the throttle allows. Each gang needs a claim of its own.
fn next_claim(claim: &Claim, terms: &mut wire::QueuedJob, tasks: &Tasks<'_>) -> Option<Claim> {
    let max = if terms.max_running == 0 {
        u32::MAX
    } else {
        terms.max_running
    };
    let room = max.saturating_sub(
        tasks
            .running
            .saturating_add(tasks.waiting)
            .div_ceil(claim.count),
    );
    let is_gang = claim.count > 1;
    let at_once = if is_gang { 1 } else { MAX_CLAIMED };
    let elements = Some(
        terms
            .elements
            .min(room)
            .min(at_once.saturating_sub(tasks.waiting)),
    )
    .filter(|it| *it > 0)?;
    terms.elements -= elements;
    let id = if is_gang {
        ClaimId::new(&format!("{}+f{}", claim.id, terms.elements)).ok()?
    } else {
        claim.id.clone()
    };
    Some(Claim {
        id,
        count: claim.count * elements,
        ..claim.clone()
    })
}
