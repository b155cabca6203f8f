//! `--reuse`: runs an array's elements in a private session that ends with the array. This saves
//! setting up a task per element. It is opt-in because the elements then share limits.

use mete_proto::batch::v1 as wire;
use mete_proto::types::v1::Shape;
use mete_sdk::model::Span;

use crate::job::Job;
use crate::refused::Refused;
use crate::sessions::MAX_EXECUTORS;

/// The executor's own overhead in memory and threads.
const OWN_MEMORY: u64 = 32 << 20;
const OWN_THREADS: u32 = 8;

/// Idle timeout in milliseconds. It is short because these executors load nothing.
const IDLE: u64 = 1_000;

/// Rejects settings that need a separate grant per element.
pub(crate) fn check(spec: &wire::JobSpec) -> Result<(), Refused> {
    if spec.reuse == 0 {
        return Ok(());
    }
    let others = [
        (spec.reuse > MAX_EXECUTORS, "more than 1000 executors"),
        (spec.gang, "a gang"),
        (spec.time_min_ms > 0, "a minimum time"),
        (spec.containers.is_some(), "containers"),
        (spec.stdin || spec.terminal, "input or a terminal"),
        (spec.warning.is_some(), "a warning signal"),
        (
            spec.session.is_some() || !spec.in_session.is_empty(),
            "a session",
        ),
    ];
    match others.iter().find(|(is_set, _)| *is_set) {
        Some((_, what)) => Err(Refused::field(
            "spec.reuse",
            format!("--reuse cannot be combined with {what}"),
        )),
        None => Ok(()),
    }
}

/// Whether a variable would configure the executor itself, and so goes only to the elements.
pub(super) fn configures_executor(name: &str) -> bool {
    name.starts_with("METE_")
}

/// The shape that the job of this private session has asked for.
pub(crate) fn element_shape(session: &wire::JobSpec) -> Option<Shape> {
    let mut shape = session.shape.clone()?;
    shape.memory_bytes = shape.memory_bytes.saturating_sub(OWN_MEMORY);
    Some(shape)
}

/// For how long an executor takes further elements. It has no time limit of its own, and must not
/// keep its grant far beyond the site's maximum.
pub(crate) fn max_age(session: &Job, partition: &str) -> Option<Span> {
    let is_bound = session.spawns() && session.admitted.policy;
    is_bound.then(|| session.rules(partition)?.max_time())?
}

/// The spec of the private session that runs a job's elements.
pub(crate) fn session_spec(job: &Job) -> wire::JobSpec {
    let priority_of = |decisions: Option<wire::OperatorDecisions>| {
        decisions
            .filter(|it| it.priority)
            .map(|_| wire::OperatorDecisions {
                priority: true,
                ..wire::OperatorDecisions::default()
            })
    };
    let mut spec = wire::JobSpec {
        name: format!("{:.54}-executors", job.spec.name),
        full_name: String::new(),
        session: Some(wire::Session {
            max: job.spec.reuse,
            idle_ms: IDLE,
            closing: true,
            spawns: true,
            ..wire::Session::default()
        }),
        // These settings apply to the elements, not to the executors.
        array: String::new(),
        throttle: 0,
        retries: 0,
        time_limit_ms: 0,
        conditions: None,
        slurm_names: false,
        reuse: 0,
        decisions: priority_of(job.spec.decisions),
        cluster_decisions: priority_of(job.spec.cluster_decisions),
        ends: job.spec.ends.as_ref().map(|ends| wire::Ends {
            end_with_device: ends.end_with_device,
            ..wire::Ends::default()
        }),
        ..job.spec.clone()
    };
    // An executor must not start further elements on a failed GPU.
    let mut devices = spec.shape.iter().flat_map(|shape| &shape.devices);
    if devices.any(|want| want.class.split('/').next() == Some("gpu")) {
        spec.ends.get_or_insert_default().end_with_device = true;
    }
    if let Some(shape) = spec.shape.as_mut().filter(|it| it.memory_bytes > 0) {
        shape.memory_bytes = shape.memory_bytes.saturating_add(OWN_MEMORY);
    }
    spec.environment
        .retain(|name, _| !configures_executor(name));
    if spec.pids_limit > 0 {
        spec.pids_limit = spec.pids_limit.saturating_add(OWN_THREADS);
    }
    spec
}
