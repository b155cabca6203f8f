//! Describes the waiting jobs for the leader's forecast of start times.

use std::collections::BTreeMap;

use mete_jobs::dependency::{After, Condition};
use mete_proto::explain::v1::{ForecastStartsRequest, QueuePosition, QueuedJob};
use mete_sdk::Code;
use mete_sdk::model::{Span, Timestamp};
use prost::Message as _;

use super::Queue;
use super::window::position;
use crate::job::{Job, Ownership};
use crate::launch::demand::forecast_claim;

/// The limits of a request.
const MAX_JOBS: usize = 10_000;
const MAX_BYTES: usize = 3 << 20;

impl Job {
    /// Whether it has elements that wait only for resources, a time or other jobs.
    pub(crate) fn is_expected(&self) -> bool {
        let mut blocked = self.blocked.iter();
        self.counts().pending > 0
            && self.spec.session.is_none()
            && !self.is_in_session()
            && self.ownership != Ownership::Claimed
            && blocked
                .all(|it| matches!(it.code, Code::BeginTime | Code::Dependency) && !it.never_met)
    }
}

impl Queue {
    /// The waiting jobs, and a new one behind them. Users take turns, as they do for claims.
    pub(crate) fn forecast_request(
        &self,
        new: Option<&Job>,
        now: Timestamp,
    ) -> ForecastStartsRequest {
        let (mut turns, mut namesakes, mut waiting) =
            (BTreeMap::new(), BTreeMap::new(), Vec::new());
        for job in self.jobs.values().filter(|it| !it.is_over()).chain(new) {
            let namesake = namesakes.insert((&job.spec.user, job.full_name()), job);
            if job.is_expected() {
                let turn: &mut usize = turns
                    .entry((&job.spec.role, &job.spec.user, &job.spec.partition))
                    .or_default();
                *turn += 1;
                waiting.push((*turn, job, namesake));
            } else if job.counts().pending == 0 && self.window.backlog() > 0 {
                // It takes a place again if it is preempted.
                waiting.push((usize::MAX, job, None));
            }
        }
        waiting.sort_by_key(|it| it.0);
        let (queued, mut bytes) = (
            waiting
                .into_iter()
                .filter_map(|it| self.queued_job(it.1, it.2, now)),
            0,
        );
        let queued = queued.take(MAX_JOBS).take_while(|it| {
            bytes += it.encoded_len();
            bytes < MAX_BYTES
        });
        ForecastStartsRequest {
            framework: String::new(),
            queued: queued.collect(),
            depth: u32::try_from(self.capacity.limits.depth).unwrap_or(u32::MAX),
        }
    }

    /// `namesake` is the previous unfinished job of the same user and name.
    fn queued_job(&self, job: &Job, namesake: Option<&Job>, now: Timestamp) -> Option<QueuedJob> {
        let counts = job.counts();
        let (tasks, elements) = match job.spec.gang {
            true if counts.running > 0 => (counts.running, 0),
            true => (counts.pending, 1),
            false => (1, counts.pending),
        };
        let mut claim = forecast_claim(job, tasks);
        claim.terms.as_mut()?.job.as_mut()?.waited_ms =
            job.wait.since.map_or(0, |it| now.since(it).0);
        let at = position(job, job.wait.since.unwrap_or(now));
        let mut queued = QueuedJob {
            position: Some(QueuePosition {
                role: at.role,
                group: at.group,
                kind: at.kind,
                sizes: at.sizes.into_iter().collect(),
                rank: at.rank,
                infeasible: job.wait.is_infeasible,
            }),
            claim: Some(claim),
            elements,
            max_running: job.throttle,
            not_before_ms: job.spec.conditions.as_ref().map_or(0, |it| it.begin_ms),
            after_any: job.depends.any,
            ..QueuedJob::default()
        };
        let may_depend =
            job.blocked.is_some() || job.depends.is_per_element() && self.wanted(job) == 0;
        for condition in job.depends.conditions.iter().filter(|_| may_depend) {
            let (after, parent, minutes) = match condition {
                Condition::Job {
                    after,
                    job,
                    minutes,
                    ..
                } => (*after, self.jobs.by_id(job), *minutes),
                Condition::Singleton => (After::Any, namesake, 0),
            };
            match (after, parent) {
                (
                    After::Begun,
                    Some(Job {
                        started: Some(at), ..
                    }),
                ) => {
                    queued.not_before_ms = queued
                        .not_before_ms
                        .max(at.after(Span::minutes(minutes.into())).0);
                }
                (After::Begun, Some(parent)) if !parent.is_over() => {
                    queued.after_start.push(parent.name.clone())
                }
                (_, Some(parent)) if !parent.is_over() => {
                    queued.after_end.push(parent.name.clone())
                }
                _ => {}
            }
        }
        Some(queued)
    }
}
