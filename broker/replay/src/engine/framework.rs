//! Carries messages between the batch queue and the master, and records each job's history.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_batch::simulated::SimulatedQueue;
use mete_broker::request::{Accept, AcceptLaunch, FrameworkAction, Refuse, Reply};
use mete_cli::error::Outcome;
use mete_model::{
    Claim, ClaimId, Code, ExtendedSpec, OfferId, Resources, RunId, Span, Status, TaskPhase,
    Timestamp,
};
use mete_proto::batch::v1::{JobSpec, JobState};
use mete_proto::convert::{At, read_status, whole};
use mete_proto::framework::v1::Offer;
use mete_proto::framework::v1::event::Event;
use mete_state::Verdict;
use mete_state::limits::ITEMS_OF_A_CALL;

use crate::schedule::{Attempt, End, History};
use crate::session::{Session, internal};

/// Bounds the exchanges at one instant.
const MAX_EXCHANGES: usize = 100_000;

pub(super) struct Framework {
    session: Session,
    queue: SimulatedQueue,
    start: Timestamp,
    /// The queue's next timer.
    timer: Option<Timestamp>,
    histories: Vec<History>,
    /// The jobs in the queue, by id.
    open: BTreeMap<String, OpenJob>,
    last_progress: Span,
}

#[derive(Default)]
struct OpenJob {
    /// The index of its history.
    index: usize,
    live_tasks: usize,
    /// Why the first task of its last attempt ended.
    reason: Option<Code>,
}

impl Framework {
    pub(super) fn new(session: Session) -> Self {
        Self {
            start: session.testbed.now(),
            session,
            queue: SimulatedQueue::default(),
            timer: None,
            histories: Vec::new(),
            open: BTreeMap::new(),
            last_progress: Span::ZERO,
        }
    }

    fn now(&self) -> Timestamp {
        self.session.testbed.now()
    }

    pub(super) fn elapsed(&self) -> Span {
        self.now().since(self.start)
    }

    /// When a job last arrived or ended.
    pub(super) fn last_progress(&self) -> Span {
        self.last_progress
    }

    pub(super) fn has_jobs(&self) -> bool {
        !self.open.is_empty()
    }

    /// Advances to the next time at which something may happen, at most to `until`.
    pub(super) fn advance(&mut self, until: Span) -> Outcome {
        let until = self.start.after(until);
        let until = self.timer.map_or(until, |timer| timer.min(until));
        self.session.testbed.advance(until).map_err(internal)
    }

    pub(super) fn submit(&mut self, spec: JobSpec) {
        let end = match self.queue.submit(spec, self.now()) {
            Ok(id) => {
                self.open.insert(
                    id,
                    OpenJob {
                        index: self.histories.len(),
                        ..OpenJob::default()
                    },
                );
                // Unless it ends or waits, it is being preempted again and again.
                End::Unfinished(Code::Evicted)
            }
            Err(code) => End::Refused(code),
        };
        self.histories.push(History {
            attempts: Vec::new(),
            end,
        });
        self.last_progress = self.elapsed();
    }

    /// The histories of all jobs, in the order of their submission.
    pub(super) fn finish(mut self) -> Vec<History> {
        let now = self.elapsed();
        for (id, job) in &self.open {
            let history = &mut self.histories[job.index];
            if let Some(attempt) = history.attempts.last_mut().filter(|_| job.live_tasks > 0) {
                attempt.ended = now;
            } else if let Some(reason) = self.session.reason(id) {
                history.end = End::Unfinished(reason);
            }
        }
        self.histories
    }

    /// Exchanges messages until neither side has any.
    pub(super) fn settle(&mut self) -> Outcome {
        for _ in 0..MAX_EXCHANGES {
            let has_received = self.receive()?;
            if !self.send()? && !has_received {
                return Ok(());
            }
        }
        Err(internal(format!(
            "the queue did not settle at {}",
            self.elapsed()
        )))
    }

    /// Handles the master's events. Returns whether there were any.
    fn receive(&mut self) -> Outcome<bool> {
        let events = self.session.events()?;
        let has_events = !events.is_empty();
        let (mut offers, mut ended) = (Vec::new(), Vec::new());
        for event in events {
            if let Event::Offers(more) = event {
                offers.extend(more.offers);
            } else if let Event::Status(status) = event {
                let (_, status) = whole(|faults| read_status(status, At::root("status"), faults))
                    .map_err(internal)?;
                if status.phase.is_terminal() {
                    self.record_end(&status);
                    ended.push((status.run.clone(), status.sequence));
                }
                self.queue.update(status, self.now());
            }
        }
        for bundle in offers.chunk_by(|a, b| a.bundle.is_some() && a.bundle == b.bundle) {
            self.accept(bundle)?;
        }
        for items in ended.chunks(ITEMS_OF_A_CALL).map(<[_]>::to_vec) {
            self.session
                .call(FrameworkAction::Acknowledge { items })?
                .map_err(internal)?;
        }
        Ok(has_events)
    }

    /// Makes the queue's calls. Returns whether there were any.
    fn send(&mut self) -> Outcome<bool> {
        let changes = self.queue.poll(self.now());
        self.timer = changes.next;
        for (id, state) in &changes.ended {
            let reason = self.open.get(id).and_then(|job| job.reason);
            let stopped = End::Stopped(reason.unwrap_or(Code::Unknown));
            self.close(
                id,
                if *state == JobState::Completed {
                    End::Completed
                } else {
                    stopped
                },
            );
        }
        for runs in changes.kills.chunks(ITEMS_OF_A_CALL).map(<[_]>::to_vec) {
            let reason = "cancelled".to_owned();
            self.session
                .call(FrameworkAction::Kill {
                    runs,
                    grace: None,
                    reason,
                })?
                .map_err(internal)?;
        }
        if !changes.remove.is_empty() {
            self.session
                .change_demand(Vec::new(), changes.remove.clone())?
                .map_err(internal)?;
        }
        self.declare(&changes.upsert)?;
        Ok(!(changes.kills.is_empty() && changes.remove.is_empty() && changes.upsert.is_empty()))
    }

    /// Declares claims, and drops the jobs of those that the master refuses.
    fn declare(&mut self, claims: &[Claim]) -> Outcome {
        if !claims.is_empty()
            && let Err(refusal) = self.session.change_demand(claims.to_vec(), Vec::new())?
        {
            let [claim] = claims else {
                return claims.chunks(1).try_for_each(|one| self.declare(one));
            };
            self.queue.remove(claim.id.as_str());
            self.close(claim.id.as_str(), End::Refused(refusal.code()));
        }
        Ok(())
    }

    /// Launches a job on an offer or a bundle.
    fn accept(&mut self, bundle: &[Offer]) -> Outcome {
        let (id, now) = (bundle[0].claim.as_str(), self.now());
        let slots: Vec<&Offer> = bundle
            .iter()
            .flat_map(|offer| (0..offer.slots).map(move |_| offer))
            .collect();
        let launches = self.queue.launch(id, &slots, now);
        let offers = bundle.iter().filter_map(|offer| offer.id);
        let offers = offers
            .map(|id| OfferId {
                term: id.term,
                number: id.number,
            })
            .collect();
        let Some(first) = launches.first() else {
            let (reason, refuse) = (
                "the job has no pending element".to_owned(),
                Refuse::UntilDemandChanges,
            );
            return self
                .session
                .call(FrameworkAction::Decline {
                    offers,
                    reason,
                    refuse,
                })
                .map(drop);
        };
        let spec = Arc::new(ExtendedSpec {
            base: (*first.spec).clone(),
            details: (*first.details).clone(),
        });
        let runs: Vec<RunId> = launches.iter().map(|launch| launch.run.clone()).collect();
        let launches = launches
            .into_iter()
            .zip(slots)
            .map(|(launch, offer)| AcceptLaunch {
                run: launch.base.run,
                claim: ClaimId::new(id).ok(),
                agent: offer.bundle.and_then(|_| offer.agent_id.parse().ok()),
                // The master picks them from the offer.
                resources: Resources::default(),
                spec: Arc::clone(&spec),
                environment: launch.base.environment,
                labels: launch.base.labels,
                replaces: launch.base.replaces,
            });
        let accept = Accept {
            offers,
            launches: launches.collect(),
            each_alone: false,
            unused_reason: String::new(),
            unused_refuse: None,
        };
        let reply = self.session.call(FrameworkAction::Accept(accept))?;
        let code = match reply {
            Ok(Reply::Applied {
                verdict: Verdict::Launched(verdicts),
                ..
            }) => verdicts.first().map_or(Code::Internal, |it| it.code),
            Ok(other) => return Err(internal(format!("unexpected reply {other:?}"))),
            Err(refusal) => refusal.code(),
        };
        runs.iter()
            .for_each(|run| self.queue.settle(id, run, code == Code::Ok, now));
        if code == Code::Ok {
            self.record_start(id, runs.len());
        } else if matches!(code, Code::Invalid | Code::Denied | Code::AlreadyExists) {
            // No retry would succeed.
            self.queue.remove(id);
            self.close(id, End::Refused(code));
            self.session
                .change_demand(Vec::new(), ClaimId::new(id).into_iter().collect())?
                .map_err(internal)?;
        }
        Ok(())
    }

    fn record_start(&mut self, id: &str, tasks: usize) {
        let now = self.elapsed();
        if let Some(job) = self.open.get_mut(id) {
            (job.live_tasks, job.reason) = (tasks, None);
            self.histories[job.index].attempts.push(Attempt {
                started: now,
                ended: now,
                preempted_by: None,
            });
        }
    }

    fn record_end(&mut self, status: &Status) {
        let id = status
            .run
            .task
            .as_str()
            .split('/')
            .next()
            .unwrap_or_default();
        if let Some(job) = self.open.get_mut(id)
            && let Some(attempt) = self.histories[job.index].attempts.last_mut()
        {
            job.live_tasks = job.live_tasks.saturating_sub(1);
            job.reason = job.reason.or(status.reason);
            attempt.ended = status.at.since(self.start);
            if status.phase == TaskPhase::Killed && status.reason == Some(Code::Evicted) {
                attempt.preempted_by = attempt.preempted_by.or(self.session.cause(&status.run));
            }
        }
    }

    fn close(&mut self, id: &str, end: End) {
        self.last_progress = self.elapsed();
        if let Some(job) = self.open.remove(id) {
            self.histories[job.index].end = end;
        }
    }
}
