//! Turns the batch framework's records into a trace. A job arrives when its begin time, its
//! dependency and its throttle allowed it to start.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_jobs::dependency::{After, Condition, Dependency};
use mete_model::policy::ScopeKind;
use mete_model::{Bytes, ClassPath, MilliCpu, Span};
use mete_proto::batch::v1::{JobAllocation, JobRow, JobSpec, QueriedJob};

use super::{Job, NEVER_STARTED, NO_RUNTIME, Record, Request, Roles, Size};

pub(super) fn records(jobs: &[QueriedJob], roles: &mut Roles) -> Vec<Record> {
    let rows: BTreeMap<&str, &JobRow> = jobs
        .iter()
        .flat_map(|it| &it.row)
        .map(|it| (it.job.as_str(), it))
        .collect();
    let mut records = Vec::new();
    // An array may span several pages.
    for pages in jobs.chunk_by(|a, b| a.number == b.number && a.spec == b.spec) {
        // A session's executors stand for its tasks.
        let Some((row, spec)) = pages[0]
            .row
            .as_ref()
            .zip(pages[0].spec.as_ref())
            .filter(|it| it.0.in_session.is_empty())
        else {
            continue;
        };
        let (mut started, others): (Vec<_>, Vec<_>) = pages
            .iter()
            .flat_map(|it| &it.allocations)
            .partition(|it| times(it).0 > 0);
        for it in others {
            let reason = if it.first.as_ref().is_some_and(|it| it.details_dropped) {
                NO_RUNTIME
            } else {
                NEVER_STARTED
            };
            records.extend(std::iter::repeat_n(Err(reason), it.more_indices.len() + 1));
        }
        started.sort_by_key(|it| times(it));
        let mut ends: Vec<u64> = started
            .iter()
            .map(|it| times(it).1)
            .filter(|it| *it > 0)
            .collect();
        ends.sort_unstable();
        let eligible = if row.is_session {
            u64::MAX
        } else {
            eligible_ms(row, spec, &rows)
        };
        for (index, parts) in started
            .chunks(if spec.gang { usize::MAX } else { 1 })
            .enumerate()
        {
            let turn = index
                .checked_sub(row.throttle as usize)
                .filter(|_| row.throttle > 0)
                .and_then(|it| ends.get(it));
            records.push(record(
                spec,
                parts,
                eligible.max(*turn.unwrap_or(&0)),
                roles,
            ));
        }
    }
    records
}

/// The start and end of the last attempt.
fn times(allocation: &JobAllocation) -> (u64, u64) {
    allocation
        .first
        .as_ref()
        .map_or((0, 0), |it| (it.started_ms, it.ended_ms))
}

fn eligible_ms(row: &JobRow, spec: &JobSpec, rows: &BTreeMap<&str, &JobRow>) -> u64 {
    let conditions = spec.conditions.clone().unwrap_or_default();
    let dependency: Dependency = conditions.dependency.parse().unwrap_or_default();
    let met = dependency
        .conditions
        .iter()
        .filter_map(|condition| match condition {
            Condition::Job {
                after: After::Begun,
                job,
                ..
            } => Some(rows.get(job.as_str())?.started_ms),
            Condition::Job { job, .. } => Some(rows.get(job.as_str())?.ended_ms),
            Condition::Singleton => Some(row.started_ms),
        });
    let met = if dependency.any { met.min() } else { met.max() };
    row.submitted_ms
        .max(conditions.begin_ms)
        .max(met.unwrap_or(0))
}

/// One job, or the members of a gang.
fn record(spec: &JobSpec, parts: &[&JobAllocation], eligible: u64, roles: &mut Roles) -> Record {
    let (start, end) = (
        times(parts[0]).0,
        parts.iter().map(|it| times(it).1).max().unwrap_or(0),
    );
    let (runtime, eligible) = (
        end.checked_sub(start).ok_or("still running")?,
        eligible.min(start),
    );
    let rounded = |ms: u64| Span::seconds((ms + 500) / 1000);
    let sum = |amount: fn(&JobAllocation) -> u64| parts.iter().map(|it| amount(it)).sum();
    let name = |kind, name: &str| {
        if roles.policy.has(kind) {
            name.to_owned()
        } else {
            String::new()
        }
    };
    let request = Request {
        partition: name(ScopeKind::Partition, &spec.partition),
        qos: name(ScopeKind::Qos, &spec.qos),
        band: spec.band,
        constraints: spec.constraints.clone().map(Arc::new),
        ..Request::default()
    };
    let mut classes = spec
        .shape
        .iter()
        .flat_map(|it| &it.devices)
        .map(|it| it.class.as_str());
    let class = ClassPath::new(classes.find(|it| it.starts_with("gpu/")).unwrap_or("gpu")).ok();
    Ok(Job {
        user: spec.user.clone(),
        role: roles
            .of(&spec.role, &spec.user, &request)
            .map_err(|_| "invalid role")?,
        submitted: rounded(eligible),
        runtime: rounded(runtime),
        time_limit: Some(Span(spec.time_limit_ms)),
        size: Size {
            cpu: MilliCpu(sum(|it| it.cpu_milli)),
            memory: Bytes(sum(|it| it.memory_bytes)),
            gpus: class.zip(Some(sum(|it| it.gpu_milli)).filter(|it| *it > 0)),
            tasks: Some(parts.iter().map(|it| it.node_count.max(1)).sum()),
        },
        priority: spec.priority,
        one_rack: false,
        no_requeue: spec.ends.as_ref().is_some_and(|it| it.no_requeue),

        checkpoint: mete_jobs::checkpoint::of(spec),
        is_suspendable: spec.warning.is_none(),
        element: None,
        request,
        recorded_wait: Some(Span(start - eligible)),
    })
}
