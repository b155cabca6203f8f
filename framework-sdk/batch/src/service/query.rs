//! Answers `Query`: many jobs with their elements in one call, for `squeue` and `sacct`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::str::FromStr;

use mete_client::Caller;
use mete_proto::batch::v1 as wire;
use mete_proto::types::v1::Shape;
use mete_sdk::Code;
use mete_sdk::model::Timestamp;
use prost::Message as _;

use crate::allocation::Totals;
use crate::history::Found;
use crate::job::Job;
use crate::job::element::{Element, State};
use crate::queue::{Queue, aftercorr_reason};
use crate::refused::Refused;
use crate::service::redact;

/// A page ends after this size. That also bounds how long the queue stays locked.
const PAGE_BYTES: usize = 256 << 10;

/// The same with the history, where each page reads the database again.
const HISTORY_PAGE_BYTES: usize = 1 << 20;

/// The maximum encoded size of an array index.
const INDEX_BYTES: usize = 4;

/// Where a page starts.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Position {
    pub number: u64,
    /// The position of an element in that job.
    pub at: usize,
    /// The last job that can match, if that is known.
    pub last: Option<u64>,
}

impl FromStr for Position {
    type Err = Refused;

    fn from_str(token: &str) -> Result<Self, Refused> {
        let read = || {
            let mut parts = token.splitn(3, '/');
            Some(Self {
                number: parts.next()?.parse().ok()?,
                at: parts.next()?.parse().ok()?,
                last: parts.next().map(str::parse).transpose().ok()?,
            })
        };
        let position = token.is_empty().then(Self::default).or_else(read);
        position.ok_or_else(|| Refused::field("page_token", "invalid token"))
    }
}

impl Position {
    fn token(self, number: u64, at: usize) -> String {
        let last = self.last.map(|it| format!("/{it}")).unwrap_or_default();
        format!("{number}/{at}{last}")
    }
}

/// A request, and who makes it.
pub(crate) struct Query<'a> {
    caller: &'a Caller,
    request: &'a wire::QueryRequest,
    ids: BTreeSet<u64>,
    users: BTreeSet<&'a str>,
    names: BTreeSet<&'a str>,
    framework: &'a str,
    now: Timestamp,
    /// A page ends after so many jobs.
    max_jobs: usize,
}

impl<'a> Query<'a> {
    pub(crate) fn new(
        caller: &'a Caller,
        request: &'a wire::QueryRequest,
        framework: &'a str,
        now: Timestamp,
        max_jobs: usize,
    ) -> Self {
        Self {
            caller,
            request,
            ids: request.ids.iter().copied().collect(),
            users: request.users.iter().map(String::as_str).collect(),
            names: request.names.iter().map(String::as_str).collect(),
            framework,
            now,
            max_jobs,
        }
    }

    pub(crate) fn ids(&self) -> &BTreeSet<u64> {
        &self.ids
    }

    /// The jobs that may match, in the order of their numbers.
    fn candidates<'b>(
        &self,
        queue: &'b Queue,
        numbers: Range<u64>,
        archived: &'b Found,
    ) -> Box<dyn Iterator<Item = &'b Job> + 'b> {
        let table = queue.table();
        if self.ids.is_empty() {
            return Box::new(table.merged(numbers, &archived.jobs));
        }
        let holders = self.ids.iter().filter_map(|it| table.holder_of(*it));
        let all = archived.jobs.values().map(Box::as_ref).chain(holders);
        let all = all.filter(|it| numbers.contains(&it.number));
        let all: BTreeMap<u64, &Job> = all.map(|it| (it.number, it)).collect();
        Box::new(all.into_values())
    }

    fn matches(&self, job: &Job) -> bool {
        // The filter must not reveal a name that the response hides.
        let name = || match self.caller.acts_for(&job.spec.user) {
            true => job.full_name(),
            false => &job.spec.name,
        };
        (self.users.is_empty() || self.users.contains(job.spec.user.as_str()))
            && (self.names.is_empty() || job.is_heterogeneous() || self.names.contains(name()))
            && job
                .ended
                .is_none_or(|it| it.0 >= self.request.ended_after_ms)
            && !(1..job.submitted.0).contains(&self.request.submitted_before_ms)
    }

    /// One page of the matching allocations, as the caller may see them. The jobs in `completed`
    /// stand in for those with their numbers.
    pub(crate) fn page(
        &self,
        queue: &Queue,
        from: Position,
        archived: &Found,
        completed: &BTreeMap<u64, Box<Job>>,
    ) -> wire::QueryResponse {
        let Self {
            request,
            ref ids,
            now,
            ..
        } = *self;
        let mut page = wire::QueryResponse {
            now_ms: now.0,
            ..wire::QueryResponse::default()
        };
        let max_bytes = match request.history {
            true => HISTORY_PAGE_BYTES,
            false => PAGE_BYTES,
        };
        let mut bytes = 0;
        let end = archived
            .stopped_at
            .or(from.last)
            .map_or(u64::MAX, |it| it.saturating_add(1));
        for job in self
            .candidates(queue, from.number..end, archived)
            .filter(|it| self.matches(it))
        {
            let job = completed.get(&job.number).map_or(job, Box::as_ref);
            if bytes > max_bytes || page.jobs.len() >= self.max_jobs {
                page.next_page_token = from.token(job.number, 0);
                return page;
            }
            if job.is_heterogeneous() {
                // A page does not end within such a job.
                for component in self.components(job) {
                    bytes += component.encoded_len();
                    page.jobs.push(component);
                }
                continue;
            }
            let is_whole = ids.is_empty() || ids.contains(&job.number);
            // One unused executor stands for a session in which none runs.
            let is_unused = |it: &Element| it.state == State::Pending && !has_started(it);
            let unused = job
                .spec
                .session
                .filter(|_| job.counts().running == 0)
                .and_then(|_| job.elements.iter().position(is_unused));
            let first = if job.number == from.number {
                from.at
            } else {
                0
            };
            let elements = job.elements.iter().enumerate().skip(first);
            let elements = elements.filter(|(at, element)| {
                (is_whole || ids.contains(&job.id(*at)))
                    && (job.is_listed(*at) || unused == Some(*at))
                    && latest_end(job, element, now) >= request.ended_after_ms
            });
            let mut allocations: Vec<wire::JobAllocation> = Vec::with_capacity(1);
            let mut foldable = None;
            let requested = job.requested();
            for (at, element) in elements {
                if bytes > max_bytes {
                    page.next_page_token = from.token(job.number, at);
                    break;
                }
                let is_unstarted = !has_started(element);
                let is_held = element.state == State::Pending && job.is_element_held(at);
                let reason = aftercorr_reason(queue.table(), job, at);
                let reason = reason.filter(|_| is_unused(element));
                let reason = is_held.then(|| Code::Held.as_str()).or(reason);
                if let Some(last) = allocations.last_mut()
                    && is_unstarted
                    && foldable == Some((at, element.state, reason))
                {
                    last.more_indices.extend(job.indices.get(at));
                    bytes += INDEX_BYTES;
                } else {
                    let mut next = self.allocation(job, at, element, requested);
                    if let (Some(element), Some(reason)) = (&mut next.first, reason) {
                        reason.clone_into(&mut element.reason);
                    }
                    bytes += next.encoded_len();
                    allocations.push(next);
                }
                foldable = is_unstarted.then_some((at + 1, element.state, reason));
            }
            if !allocations.is_empty() {
                let found = self.job(job);
                bytes += found.encoded_len();
                page.jobs.push(wire::QueriedJob {
                    allocations,
                    ..found
                });
            }
            if !page.next_page_token.is_empty() {
                return page;
            }
        }
        if archived.stopped_at.is_some() {
            page.next_page_token = from.token(end, 0);
        }
        page
    }

    /// A job without its allocations.
    fn job(&self, job: &Job) -> wire::QueriedJob {
        let (mut row, is_own) = (job.row(), self.caller.acts_for(&job.spec.user));
        let spec = if self.request.brief {
            (row.command, row.waits_detail) = Default::default();
            brief(&job.spec)
        } else {
            summary(&job.spec)
        };
        wire::QueriedJob {
            number: job.number,
            row: Some(redact::row(self.caller, row)),
            spec: Some(if is_own { spec } else { redact::spec(spec) }),
            allocations: Vec::new(),
        }
    }

    fn allocation(
        &self,
        job: &Job,
        at: usize,
        element: &Element,
        requested: Totals,
    ) -> wire::JobAllocation {
        let mut found = wire::JobAllocation {
            suspended: job.is_suspended(at),
            suspended_ms: job.suspended_ms(at, self.now),
            suspended_since_ms: job.suspended_since_ms(at),
            ..allocation(job, at, element, requested, self.framework)
        };
        if !self.request.brief {
            found.billing = job.billing(&found);
        }
        if !self.caller.acts_for(&job.spec.user) {
            found.first = found.first.map(redact::element);
        }
        found
    }

    /// The matching components of a heterogeneous job, each with its own spec.
    fn components(&self, job: &Job) -> Vec<wire::QueriedJob> {
        let is_whole = self.ids.is_empty() || self.ids.contains(&job.number);
        let components = job.components();
        let is_selected =
            |it: &&Job| (is_whole || self.ids.contains(&it.id(0))) && self.matches(it);
        let found = components.iter().filter(is_selected).filter_map(|it| {
            let allocation = wire::JobAllocation {
                het_job_id: job.number,
                het_job_offset: it.component?,
                het_job_size: u32::try_from(components.len()).ok()?,
                ..self.allocation(it, 0, it.elements.get(0)?, it.requested())
            };
            Some(wire::QueriedJob {
                allocations: vec![allocation],
                ..self.job(it)
            })
        });
        found.collect()
    }
}

fn has_started(element: &Element) -> bool {
    element.attempts > 0 || element.current.as_ref().is_some_and(|it| it.attempt > 0)
}

/// When an element ended, or an upper bound if that is unknown.
fn latest_end(job: &Job, element: &Element, now: Timestamp) -> u64 {
    if !element.state.is_final() {
        return u64::MAX;
    }
    let own = element.current.as_ref().map(|it| it.ended);
    own.filter(|it| it.0 > 0).or(job.ended).unwrap_or(now).0
}

/// A message with copies of only these fields of another.
macro_rules! only {
    ($from:ident as $message:ty: $($field:ident),+) => {{
        let mut copy = <$message>::default();
        $(copy.$field.clone_from(&$from.$field);)+
        copy
    }};
}

/// What `QueryRequest::brief` keeps of a spec.
fn brief(spec: &wire::JobSpec) -> wire::JobSpec {
    let mut brief = only!(spec as wire::JobSpec:
        name, full_name, role, user, priority, conditions, element_ids, partition, qos, reservation
    );
    let request = spec.slurm.as_ref();
    brief.slurm = request.map(|it| only!(it as wire::SlurmRequest: partition, account, qos));
    let shape = spec.shape.as_ref().filter(|it| !it.counted.is_empty());
    brief.shape = shape.map(|it| only!(it as Shape: counted));
    brief
}

/// The small parts of a spec. Cloning all of it would copy the environment of every job.
fn summary(spec: &wire::JobSpec) -> wire::JobSpec {
    only!(spec as wire::JobSpec:
        name,
        full_name,
        role,
        user,
        working_directory,
        shape,
        time_limit_ms,
        time_min_ms,
        priority,
        conditions,
        ends,
        files,
        constraints,
        slurm,
        partition_amounts,
        element_ids,
        partition,
        qos,
        reservation,
        band,
        gang,
        decisions,
        mail
    )
}

fn allocation(
    job: &Job,
    at: usize,
    element: &Element,
    requested: Totals,
    framework: &str,
) -> wire::JobAllocation {
    let component = job.component.unwrap_or(0);
    let (mut first, time_limit_ms) = if element.state == State::Pending {
        // The rest would describe an earlier attempt.
        let first = wire::Element {
            index: job.indices.get(at).copied().unwrap_or(0),
            state: wire::JobState::Pending.into(),
            attempt: u32::from(element.attempts),
            ..wire::Element::default()
        };
        (first, job.spec.time_limit_ms)
    } else {
        let first = job.element(at, framework).unwrap_or_default();
        (first, job.time_limit_of(at))
    };
    if component > 0 {
        // They cover the whole job.
        (first.usage, first.details) = (None, None);
        if !first.partition.is_empty() {
            first.partition.clone_from(&job.spec.partition);
        }
    }
    let mut allocation = wire::JobAllocation {
        id: job.id(at),
        completing: element.state == State::Cancelling || job.attempts.requeued.contains(&at),
        node_count: requested.nodes,
        tasks: requested.tasks,
        cpu_milli: requested.cpu_milli,
        memory_bytes: requested.memory_bytes,
        gpu_milli: requested.gpu_milli,
        usage: first.usage,
        time_limit_ms,
        ..wire::JobAllocation::default()
    };
    if !first.nodes.is_empty() {
        let nodes = || first.nodes.iter().filter(|it| it.component == component);
        allocation.nodes = nodes().map(|it| it.node.clone()).collect();
        allocation.node_count = u32::try_from(nodes().count()).unwrap_or(u32::MAX);
        allocation.tasks = nodes().map(|it| it.tasks).fold(0, u32::saturating_add);
        allocation.cpu_milli = nodes().map(|it| u64::from(it.cpus) * 1_000).sum();
        allocation.memory_bytes = nodes().map(|it| it.memory_bytes).sum();
        allocation.gpu_milli = nodes().map(|it| u64::from(it.gpus) * 1_000).sum();
    } else if !first.node.is_empty() {
        allocation.nodes = vec![first.node.clone()];
    }
    allocation.first = Some(first);
    allocation
}
