//! Carries messages between the batch queue and the master.

use std::sync::Arc;

use mete_batch::queue::simulated::{SimulatedQueue, job_of};
use mete_broker::request::{Accept, AcceptLaunch, FrameworkAction, Refuse, Reply};
use mete_cli::error::Outcome;
use mete_model::{
    Claim, ClaimId, Code, OfferId, Resources, RunId, Span, TaskPhase, TaskSpec, Timestamp,
};
use mete_proto::batch::v1::{JobSpec, JobState};
use mete_proto::convert::{At, read_status, whole};
use mete_proto::framework::v1::Offer;
use mete_proto::framework::v1::event::Event;
use mete_state::Verdict;
use mete_state::limits::ITEMS_OF_A_CALL;

use super::recorder::Recorder;
use crate::cluster::Cluster;
use crate::schedule::{End, History};
use crate::session::{Session, internal};
use crate::trace::Job;

/// Bounds the exchanges at one instant.
const MAX_EXCHANGES: usize = 100_000;

/// How long an offer stays declined if its job has started in another partition.
const SURPLUS_REFUSAL: Span = Span(100);

pub(super) struct Framework {
    session: Session,
    queue: SimulatedQueue,
    start: Timestamp,
    /// The queue's next timer.
    timer: Option<Timestamp>,
    recorder: Recorder,
    last_progress: Span,
}

impl Framework {
    pub(super) fn new(session: Session, cluster: &Cluster) -> Self {
        Self {
            start: session.testbed.now(),
            session,
            queue: SimulatedQueue::new(Arc::clone(cluster.policy()), cluster.named_nodes()),
            timer: None,
            recorder: Recorder::default(),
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

    pub(super) fn ended(&self) -> usize {
        self.recorder.closed
    }

    pub(super) fn has_jobs(&self) -> bool {
        self.recorder.has_jobs()
    }

    /// Advances to the next time at which something may happen, at most to `until`.
    pub(super) fn advance(&mut self, until: Span) -> Outcome {
        let until = self.start.after(until);
        let until = self.timer.map_or(until, |timer| timer.min(until));
        self.session.testbed.advance(until).map_err(internal)
    }

    /// Returns why the queue refused the job, if it did.
    pub(super) fn submit(&mut self, spec: JobSpec, job: &Job) -> Option<String> {
        let group = Some(job.request.group.clone()).filter(|it| !it.is_empty());
        let id = self.queue.submit(spec, group.as_slice(), self.now());
        self.recorder.add(id.clone().map_err(|(code, _)| code), job);
        self.last_progress = self.elapsed();
        id.err().map(|(_, why)| why)
    }

    /// The histories of all jobs, in the order of their submission. `is_cut` says that the replay
    /// has reached its time limit, and has not stalled.
    pub(super) fn finish(self, is_cut: bool) -> Vec<History> {
        let now = self.elapsed();
        self.recorder.finish(now, is_cut, &self.session)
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
                    let at = status.at.since(self.start);
                    self.recorder.end_task(&status, at, &self.session);
                    if status.phase == TaskPhase::Finished {
                        self.last_progress = at;
                    }
                    ended.push((status.run.clone(), status.sequence));
                } else if status.phase == TaskPhase::Running {
                    self.recorder
                        .note(&status, status.at.since(self.start), &self.session);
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
        let reclaiming = self.session.testbed.master().read_state(|state| {
            let claimants = state.open_tickets().filter_map(|it| it.claimant.as_ref());
            claimants
                .map(|it| job_of(it.claim.as_str()).to_owned())
                .collect()
        });
        self.queue.set_reclaiming(reclaiming);
        let changes = self.queue.poll(self.now());
        self.timer = changes.next;
        for (id, state) in &changes.ended {
            let end = if *state == JobState::Completed {
                End::Completed
            } else {
                End::Stopped(Code::Unknown)
            };
            self.close(id, end);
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
            self.refuse(job_of(claim.id.as_str()), refusal.code())?;
        }
        Ok(())
    }

    /// Drops a job that the master refuses.
    fn refuse(&mut self, job: &str, code: Code) -> Outcome {
        let claims = self.queue.remove(job);
        self.close(job, End::Refused(code));
        let reply = self.session.change_demand(Vec::new(), claims)?;
        reply.map(drop).map_err(internal)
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
            let reason = "the job has no pending element".to_owned();
            let refuse = if self.queue.has_choice(job_of(id)) {
                Refuse::For(SURPLUS_REFUSAL)
            } else {
                Refuse::UntilDemandChanges
            };
            return self
                .session
                .call(FrameworkAction::Decline {
                    offers,
                    reason,
                    refuse,
                })
                .map(drop);
        };
        let mut spec = (*first.spec).clone();
        if let Some(cost) = &mut spec.preemption_cost {
            cost.suspendable &= self.recorder.is_suspendable(&first.run);
        }
        let spec = Arc::new(spec);
        let runs: Vec<RunId> = launches.iter().map(|launch| launch.run.clone()).collect();
        let launches = launches
            .into_iter()
            .zip(slots)
            .map(|(launch, offer)| AcceptLaunch {
                spec: resumed(&spec, self.recorder.saved(&launch.run)),
                run: launch.run,
                claim: ClaimId::new(id).ok(),
                agent: offer.bundle.and_then(|_| offer.agent_id.parse().ok()),
                // The master picks them from the offer.
                resources: Resources::default(),

                environment: launch.environment,
                labels: launch.labels,
                replaces: launch.replaces,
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
            self.recorder.start(&runs, self.elapsed(), &self.session);
        } else if matches!(code, Code::Invalid | Code::Denied | Code::AlreadyExists) {
            // No retry would succeed.
            self.refuse(job_of(id), code)?;
        }
        Ok(())
    }

    fn close(&mut self, id: &str, end: End) {
        self.last_progress = self.elapsed();
        self.recorder.close(id, end);
    }
}

/// The spec of an attempt that goes on from a checkpoint.
fn resumed(spec: &Arc<TaskSpec>, saved: Span) -> Arc<TaskSpec> {
    let mut spec = Arc::clone(spec);
    if saved > Span::ZERO {
        // A run time of zero would never end.
        Arc::make_mut(&mut spec).fake.run = Span(spec.fake.run.0.saturating_sub(saved.0).max(1));
    }
    spec
}

#[cfg(test)]
mod tests;
