//! Jobs and steps with the keys of `data_parser/v0.0.44`, as changes to those of [`v38`].

use mete_jobs::slurm_version::SlurmVersion;
use serde_json::Value;

use super::{EMPTY, limit, list, number, object, remove, unset, v38, wrap};
use crate::status::job::Row;
use crate::status::{cluster, job_fields as fields, signal};

/// Slurm's `NO_VAL`, for a plain number that is not set.
const NO_VALUE: u32 = u32::MAX - 1;

/// The texts in this schema are spelled as in its release, whichever the cluster follows.
fn respelled(row: &Row) -> Row {
    let mut row = row.clone();
    row.version = SlurmVersion::V2511;
    row
}

fn exit_code((code, signal): (u32, u32)) -> Value {
    let status = match (code, signal) {
        (0, 0) => "SUCCESS",
        (_, 0) => "ERROR",
        _ => "SIGNALED",
    };
    object! {
        "status": [status], "return_code": number((signal == 0).then_some(code)),
        "signal.id": number((signal > 0).then_some(signal)), "signal.name": signal::name(signal),
    }
}

/// `COMPLETING` is a flag, which follows the base state.
fn state(row: &Row) -> Value {
    let mut names = vec![row.accounting_state().0, row.state().0];
    names.dedup();
    names.into()
}

fn is_held(row: &Row) -> bool {
    row.reason().to_lowercase().contains("held")
}

/// The requested mebibytes per CPU and per node, of which one is set.
fn memory(row: &Row) -> (Value, Value) {
    let amount = number(fields::min_memory_bytes(row) >> 20);
    match row.job.request.memory_per_cpu_bytes {
        0 => (unset(), amount),
        _ => (amount, unset()),
    }
}

fn job_resources(row: &Row) -> Value {
    let used = u64::from(row.is_running());
    let nodes = row.allocated_nodes().enumerate().map(|(index, it)| {
        object! {
            "index": index, "name": it.node.as_str(), "sockets": EMPTY,
            "cpus.count": it.cpus, "cpus.used": used * u64::from(it.cpus),
            "memory.allocated": it.memory_bytes >> 20, "memory.used": used * (it.memory_bytes >> 20),
        }
    });
    object! {
        "select_type": ["CPU", "MEMORY"], "cpus": row.cpus(), "threads_per_core": unset(),
        "nodes.count": row.allocation.node_count, "nodes.select_type": ["ONE_ROW"],
        "nodes.list": fields::nodes(row), "nodes.whole": row.job.request.exclusive,
        "nodes.allocation": nodes.collect::<Value>(),
    }
}

/// A job as in `squeue` and `scontrol show job`.
pub fn queued(row: &Row) -> Value {
    let row = &respelled(row);
    let (spec, owner, is_allocated) =
        (&row.job.spec, fields::owner(row), fields::is_allocated(row));
    let (per_cpu, per_node) = memory(row);
    let devices = row.placements.iter().map(|it| it.devices.with_indices());
    let mut job = v38::queued(row);
    remove(&mut job, "show_flags");
    wrap(
        &mut job,
        "accrue_time array_job_id array_max_tasks array_task_id cores_per_socket \
         cpu_frequency_governor cpu_frequency_maximum cpu_frequency_minimum cpus cpus_per_task \
         deadline delay_boot eligible_time end_time het_job_id het_job_offset \
         last_sched_evaluation max_cpus max_nodes minimum_cpus_per_node minimum_tmp_disk_per_node \
         node_count pre_sus_time preempt_time priority resize_time sockets_per_node start_time \
         submit_time tasks tasks_per_board tasks_per_node threads_per_core time_minimum",
    );
    object! {
        ..job,
        "user_id": owner.as_ref().map_or(NO_VALUE, |it| it.uid),
        "group_id": owner.as_ref().map_or(NO_VALUE, |it| it.gid),
        "group_name": owner.map(|it| it.group).unwrap_or_default(),
        "step_id.job_id": number(row.numeric_id()), "step_id.step_id": "entire",
        "step_id.step_het_component": unset(),
        "job_state": state(row), "hold": is_held(row),
        "state_description": fields::raised_signal(row).unwrap_or_default(),
        "exit_code": exit_code(fields::shown_exit(row)),
        "derived_exit_code": exit_code(row.derived_exit()),
        "time_limit": limit(v38::time_limit(row)), "preemptable_time": number(0),
        "suspend_time": number(row.allocation.suspended_since_ms / 1_000),
        "memory_per_cpu": per_cpu, "memory_per_node": per_node,
        "tasks_per_tres": number(row.job.request.tasks_per_gpu),
        "billable_tres": number(is_allocated.then(|| row.cpus() as f64)),
        "shared": Value::from_iter(row.job.request.exclusive.then_some("none")),
        "job_resources": is_allocated.then(|| job_resources(row)),
        "gres_detail": devices.filter(|it| !it.is_empty()).collect::<Value>(),
        "licenses_allocated": fields::allocated_licenses(row),
        "scheduled_nodes": fields::expected_nodes(row),
        "required_switches": spec.max_switches,
        "maximum_switch_wait_time": spec.switch_wait_ms / 1_000,
        "mail_type": list(fields::mail_type(row)), "mail_user": fields::mail_user(row),
        "standard_output": fields::output_pattern(row, false),
        "standard_error": fields::output_pattern(row, true),
        "stdout_expanded": fields::output_file(row, false),
        "stderr_expanded": fields::output_file(row, true), "stdin_expanded": "/dev/null",
        "profile": ["NOT_SET"];

        "" => "allocating_node container_id cron extra failed_node network selinux_context \
            step_id.sluid submit_line",
        0 => "core_spec segment_size thread_spec",
        limit(None) => "tasks_per_core tasks_per_socket",
        EMPTY => "job_size_str power.flags priority_by_partition",
    }
}

/// A job as in `squeue --only-job-state`.
pub fn only_state(row: &Row) -> Value {
    object! { "job_id": row.id(), "state": state(row) }
}

fn step_id(row: &Row) -> String {
    row.with_step(row.numeric_id().to_string())
}

/// A step as in `squeue --steps` and `scontrol show step`.
pub fn running_step(row: &Row) -> Value {
    let row = &respelled(row);
    object! {
        "id": step_id(row), "name": fields::name(row), "cluster": cluster::name(),
        "array.job_id": v38::array_job_id(row),
        "array.task_id": v38::array_index(row).unwrap_or(NO_VALUE),
        "user": row.job.spec.user.as_str(), "partition": row.partition(),
        "state": [row.accounting_state().0], "nodes": fields::nodes(row),
        "number_cpus": row.cpus(), "number_tasks": row.allocation.tasks,
        "time.start": number(row.element.started_ms / 1_000),
        "time.running": number(row.elapsed_seconds()), "time.limit": limit(None),
        "tres.allocation": fields::tres(row).join(","),
        "tres.per.node": fields::gpus_per_node(row).unwrap_or_default(),
        "task.distribution": "Unknown", "srun.pid": 0;

        "" => "container container_id network reserved_ports srun.host stderr stderr_expanded \
            stdin stdin_expanded stdout stdout_expanded submit_line tres.binding tres.frequency \
            tres.per.cpu tres.per.memory tres.per.socket tres.per.step tres.per.task",
        unset() => "cpu.frequency.governor cpu.frequency.max cpu.frequency.min",
    }
}

fn accounted_step(row: &Row) -> Option<Value> {
    let mut step = v38::step(row)?;
    remove(&mut step["step"], "job_id het");
    wrap(
        &mut step,
        "time.start time.end CPU.requested_frequency.min CPU.requested_frequency.max",
    );
    Some(object! {
        ..step,
        "step.id": step_id(row), "state": [row.accounting_state().0],
        "exit_code": exit_code(v38::accounted_exit(row)), "time.limit": limit(None),
        "CPU.governor": "Unknown", "statistics.energy.consumed": unset();
        "" => "step.stderr step.stdin step.stdout step.stderr_expanded step.stdin_expanded \
            step.stdout_expanded",
    })
}

/// A job with its steps, as in `sacct`.
pub fn accounted(row: &Row, steps: &[Row]) -> Value {
    let row = &respelled(row);
    let (spec, (per_cpu, per_node)) = (&row.job.spec, memory(row));
    let mut job = v38::accounted(row, &[]);
    remove(&mut job["required"], "memory");
    wrap(&mut job, "array.task_id het.job_offset priority");
    job = object! {
        ..job,
        "state.current": [row.accounting_state().0], "hold": is_held(row),
        "exit_code": exit_code(v38::accounted_exit(row)),
        "derived_exit_code": exit_code(row.derived_exit()), "restart_cnt": row.restarts(),
        "time.limit": limit(v38::time_limit(row)),
        "time.planned": number(row.waited_seconds(row.eligible_ms())),
        "required.memory_per_cpu": per_cpu, "required.memory_per_node": per_node,
        "licenses": fields::licenses(row), "qosreq": row.job.request.qos.as_str(),
        "stdout": fields::output_pattern(row, false), "stderr": fields::output_pattern(row, true),
        "stdout_expanded": fields::output_file(row, false),
        "stderr_expanded": fields::output_file(row, true),
        "steps": steps.iter().filter_map(accounted_step).collect::<Value>();

        spec.reservation.as_str() => "reservation.name reservation.requested",
        "/dev/null" => "stdin stdin_expanded",
        "" => "block extra failed_node script submit_line used_gres",
        0 => "association.id segment_size",
    };
    blank_nulls(&mut job);
    job
}

/// In this schema, text that is not set is empty.
fn blank_nulls(value: &mut Value) {
    match value {
        Value::Null => *value = "".into(),
        Value::Array(items) => items.iter_mut().for_each(blank_nulls),
        Value::Object(map) => map.values_mut().for_each(blank_nulls),
        Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}
