//! Reduces responses to what other users may see of a job. A field that is not listed is hidden.

use mete_client::Caller;
use mete_proto::batch::v1 as wire;
use mete_sdk::Code;

use crate::queue::outages;

/// A message with only these fields of another.
macro_rules! keep {
    ($from:ident as $message:ident: $($field:ident),+) => {
        wire::$message { $($field: $from.$field,)+ ..Default::default() }
    };
}

/// A job's summary as `caller` may see it.
pub(crate) fn row(caller: &Caller, row: wire::JobRow) -> wire::JobRow {
    if caller.acts_for(&row.user) {
        return row;
    }
    let mut public = keep!(row as JobRow:
        job, state, user, role, submitted_ms, started_ms, ended_ms, elements, pending, running,
        completed, failed, cancelled, exit_code, exit_signal, reason, array, throttle, waits,
        waits_detail, is_session, in_session, time_limit_ms, nodes, dependency_never_met,
        unmet_dependency, open_dependencies, failed_dependencies, owner_blocked, partition, qos,
        held_by_operator, suspended, held_elements, cpu_milli, gpu_milli,
        suspended_ms, suspended_since_ms
    );
    if public.waits == Code::StartsFailing.as_str() {
        outages::BLOCKED.clone_into(&mut public.waits_detail);
    }
    public.redacted = true;
    public
}

/// A job in full as `caller` may see it.
pub(crate) fn get(caller: &Caller, job: wire::GetResponse) -> wire::GetResponse {
    if job.row.as_ref().is_some_and(|it| caller.acts_for(&it.user)) {
        return job;
    }
    wire::GetResponse {
        row: job.row.map(|it| row(caller, it)),
        spec: job.spec.map(spec),
        elements: job.elements.into_iter().map(element).collect(),
        past: job.past.into_iter().map(past).collect(),
        next_page_token: job.next_page_token,
        files: None,
    }
}

/// A change of a job as `caller` may see it.
pub(crate) fn watch(caller: &Caller, job: wire::WatchResponse) -> wire::WatchResponse {
    if job.row.as_ref().is_some_and(|it| caller.acts_for(&it.user)) {
        return job;
    }
    wire::WatchResponse {
        row: job.row.map(|it| row(caller, it)),
        elements: job.elements.into_iter().map(element).collect(),
    }
}

fn request(request: wire::SlurmRequest) -> wire::SlurmRequest {
    keep!(request as SlurmRequest:
        min_nodes, max_nodes, tasks, tasks_per_node, cpus_per_task, min_cpus_per_node,
        memory_per_node_bytes, memory_per_cpu_bytes, memory_per_gpu_bytes, gpus, gpus_per_node,
        gpus_per_task, gpu_type, cpus_per_gpu, tasks_per_gpu, exclusive, overcommit,
        required_nodes, extra, spread, partition, account, qos, version, site_gpu_type,
        implied_gpu_type
    )
}

fn component(mut component: wire::JobComponent) -> wire::JobComponent {
    component.request = component.request.map(request);
    keep!(component as JobComponent: request, constraints, shape)
}

pub(crate) fn spec(mut spec: wire::JobSpec) -> wire::JobSpec {
    spec.slurm = spec.slurm.map(request);
    spec.components = spec.components.into_iter().map(component).collect();
    keep!(spec as JobSpec:
        name, role, user, shape, array, throttle, retries, time_limit_ms, time_min_ms, priority,
        band, gang, gang_min, launcher, conditions, constraints, session, in_session, reuse,
        cpu_limit_milli, pids_limit, slurm, element_ids, partition, qos, decisions, components,
        max_switches, switch_wait_ms, share_node, reservation, partition_time_limits_ms,
        partition_amounts, io
    )
}

pub(crate) fn element(element: wire::Element) -> wire::Element {
    keep!(element as Element:
        index, state, attempt, node, agent_id, node_address, exit, reason, started_ms, ended_ms,
        run, usage, details_dropped, nodes, partition
    )
}

fn past(past: wire::PastAttempt) -> wire::PastAttempt {
    keep!(past as PastAttempt:
        index, attempt, state, node, reason, started_ms, ended_ms, exit, usage, stalls
    )
}
