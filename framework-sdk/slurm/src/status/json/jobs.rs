//! Jobs and steps as in `--json`.

use mete_common::hostlist;
use serde_json::Value;

use super::{EMPTY, TRES, limit, list, number, object, unset, wrap};
use crate::status::accounting_fields::{Amounts, average, hides_exit, maximum, total};
use crate::status::job::Row;
use crate::status::{cluster, job_fields as fields, signal};

/// Slurm's `NO_VAL`, for a plain number that is not set.
const NO_VALUE: u32 = u32::MAX - 1;

fn array_job_id(row: &Row) -> u64 {
    row.indices().map_or(0, |_| row.job.number)
}

fn array_index(row: &Row) -> Option<u32> {
    match row.members[..] {
        [(index, _)] if row.job.summary.array => Some(index),
        _ => None,
    }
}

fn array_indices(row: &Row) -> Option<String> {
    row.indices().filter(|_| row.members.len() > 1)
}

fn time_limit(row: &Row) -> Option<u64> {
    Some(row.allocation.time_limit_ms.div_ceil(60_000)).filter(|it| *it > 0)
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
    let (job, request, all) = (&row.job, &row.job.request, &row.allocation);
    let (spec, owner, tres) = (&job.spec, fields::owner(row), fields::tres(row).join(","));
    let (is_allocated, (per_cpu, per_node)) = (fields::is_allocated(row), memory(row));
    let devices = row.placements.iter().map(|it| it.devices.with_indices());
    let mut queued = object! {
        "job_id": row.numeric_id(), "name": job.name(), "cluster": cluster::name(),
        "array_job_id": array_job_id(row), "array_task_id": array_index(row),
        "array_max_tasks": job.summary.throttle,
        "array_task_string": array_indices(row).unwrap_or_default(),
        "het_job_id": all.het_job_id, "het_job_offset": all.het_job_offset,
        "het_job_id_set": fields::component_ids(row).unwrap_or_default(),
        "step_id.job_id": number(row.numeric_id()), "step_id.step_id": "entire",
        "step_id.step_het_component": unset(),
        "user_name": spec.user.as_str(), "user_id": owner.as_ref().map_or(NO_VALUE, |it| it.uid),
        "group_id": owner.as_ref().map_or(NO_VALUE, |it| it.gid),
        "group_name": owner.map(|it| it.group).unwrap_or_default(),
        "account": job.account.as_str(), "partition": row.partition(), "qos": job.qos(),
        "wckey": fields::recorded(row, "wckey"), "priority": row.priority(),
        "nice": fields::nice(row), "comment": request.comment.as_str(),
        "system_comment": fields::system_comment(row),
        "mail_type": list(fields::mail_type(row)), "mail_user": fields::mail_user(row),

        "job_state": state(row), "hold": is_held(row), "state_reason": row.reason(),
        "state_description": fields::raised_signal(row).unwrap_or_default(),
        "dependency": fields::dependency(row), "exit_code": exit_code(fields::shown_exit(row)),
        "derived_exit_code": exit_code(row.derived_exit()),
        "requeue": spec.ends.as_ref().is_none_or(|it| !it.no_requeue),
        "restart_cnt": row.restarts(), "batch_flag": !job.is_interactive(),

        "submit_time": job.summary.submitted_ms / 1_000,
        "eligible_time": row.eligible_ms() / 1_000, "accrue_time": row.eligible_ms() / 1_000,
        "resv_name": spec.reservation.as_str(),
        "start_time": fields::expected_start(row) / 1_000, "end_time": fields::expected_end(row),
        "deadline": fields::condition(row, |it| it.deadline_ms) / 1_000,
        "preempt_time": fields::preempted_ms(row) / 1_000, "preemptable_time": number(0),
        "suspend_time": number(all.suspended_since_ms / 1_000),
        "last_sched_evaluation": fields::evaluated_ms(row) / 1_000,
        "time_limit": limit(time_limit(row)), "time_minimum": spec.time_min_ms.div_ceil(60_000),

        "nodes": fields::nodes(row), "batch_host": all.nodes.first().map_or("", String::as_str),
        "required_nodes": hostlist::compress(&request.required_nodes),
        "excluded_nodes": fields::excluded_nodes(row), "scheduled_nodes": fields::expected_nodes(row),
        "required_switches": spec.max_switches,
        "maximum_switch_wait_time": spec.switch_wait_ms / 1_000,
        "features": fields::recorded(row, "constraint"), "licenses": fields::licenses(row),
        "licenses_allocated": fields::allocated_licenses(row),
        "node_count": all.node_count, "max_nodes": request.max_nodes, "cpus": row.cpus(),
        "tasks": all.tasks, "tasks_per_node": request.tasks_per_node,
        "tasks_per_tres": number(request.tasks_per_gpu),
        "cpus_per_task": fields::cpus_per_task(row), "minimum_cpus_per_node": fields::min_cpus(row),
        "memory_per_cpu": per_cpu, "memory_per_node": per_node,
        "minimum_tmp_disk_per_node": fields::disk_bytes(row) >> 20,
        "shared": Value::from_iter(request.exclusive.then_some("none")),
        "cpus_per_tres": fields::cpus_per_gpu(row).unwrap_or_default(),
        "memory_per_tres": fields::memory_per_gpu(row).unwrap_or_default(),
        "tres_per_job": fields::gres(row, request.gpus.into()).unwrap_or_default(),
        "tres_per_task": fields::tres_per_task(row).unwrap_or_default(),
        "tres_per_node": fields::gpus_per_node(row).unwrap_or_default(),
        "tres_req_str": tres.as_str(), "tres_alloc_str": if is_allocated { &*tres } else { "" },
        "billable_tres": number(is_allocated.then(|| row.cpus() as f64)),
        "job_resources": is_allocated.then(|| job_resources(row)),
        "gres_detail": devices.filter(|it| !it.is_empty()).collect::<Value>(),

        "command": fields::command(row), "current_working_directory": spec.working_directory.as_str(),
        "standard_output": fields::output_pattern(row, false),
        "standard_error": fields::output_pattern(row, true),
        "stdout_expanded": fields::output_file(row, false),
        "stderr_expanded": fields::output_file(row, true), "profile": ["NOT_SET"];

        "/dev/null" => "standard_input stdin_expanded",
        "" => "admin_comment allocating_node batch_features burst_buffer burst_buffer_state \
            cluster_features container container_id cron extra failed_node federation_origin \
            federation_siblings_active federation_siblings_viable mcs_label network prefer \
            selinux_context step_id.sluid submit_line tres_bind tres_freq tres_per_socket",
        0 => "association_id core_spec segment_size sockets_per_board thread_spec",
        number(0) => "delay_boot max_cpus pre_sus_time resize_time tasks_per_board",
        unset() => "cores_per_socket cpu_frequency_governor cpu_frequency_maximum \
            cpu_frequency_minimum sockets_per_node threads_per_core",
        limit(None) => "tasks_per_core tasks_per_socket",
        false => "contiguous reboot",
        EMPTY => "flags job_size_str power.flags priority_by_partition",
    };
    wrap(
        &mut queued,
        "accrue_time array_job_id array_max_tasks array_task_id cpus cpus_per_task deadline \
         eligible_time end_time het_job_id het_job_offset last_sched_evaluation max_nodes \
         minimum_cpus_per_node minimum_tmp_disk_per_node node_count preempt_time priority start_time \
         submit_time tasks tasks_per_node time_minimum",
    );
    queued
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
    object! {
        "id": step_id(row), "name": fields::name(row), "cluster": cluster::name(),
        "array.job_id": array_job_id(row),
        "array.task_id": array_index(row).unwrap_or(NO_VALUE),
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

/// A list of the resources of these types whose amounts are known.
fn tres_list(amounts: &[(&str, Option<u64>)]) -> Value {
    let entries = TRES.into_iter().filter_map(|(id, kind, name)| {
        let count = amounts.iter().find(|it| it.0 == kind)?.1?;
        let name = (!name.is_empty()).then_some(name);
        Some(object! { "type": kind, "name": name, "id": id, "count": count })
    });
    entries.collect()
}

fn allocated_tres(row: &Row) -> Value {
    let all = &row.allocation;
    tres_list(&[
        ("cpu", Some(row.cpus())),
        ("mem", Some(all.memory_bytes >> 20)),
        ("node", Some(all.node_count.into())),
        ("billing", Some(row.billing()).filter(|it| *it > 0)),
        (
            "gres",
            Some(all.gpu_milli.div_ceil(1_000)).filter(|it| *it > 0),
        ),
    ])
}

fn accounted_exit(row: &Row) -> (u32, u32) {
    if hides_exit(row) {
        (0, 0)
    } else {
        fields::shown_exit(row)
    }
}

fn times(row: &Row) -> Value {
    let cpu = |ms: u64| object! { "seconds": ms / 1_000, "microseconds": ms % 1_000 * 1_000 };
    object! {
        "elapsed": row.elapsed_seconds().unwrap_or(0), "start": row.element.started_ms / 1_000,
        "end": row.ended_ms() / 1_000, "suspended": row.allocation.suspended_ms / 1_000,
        "total": cpu(row.usage().cpu_ms.unwrap_or(0));
        cpu(0) => "system user",
    }
}

fn accounted_step(row: &Row) -> Option<Value> {
    let (step, all) = (row.step.as_ref()?, &row.allocation);
    let usage = |(cpu, memory): Amounts| tres_list(&[("cpu", cpu), ("mem", memory)]);
    let mut accounted = object! {
        "step.id": step_id(row), "step.name": step.name.as_str(), "state": [row.accounting_state().0],
        "exit_code": exit_code(accounted_exit(row)), "time": times(row), "time.limit": limit(None),
        "nodes.list": all.nodes.clone(), "nodes.count": all.node_count,
        "nodes.range": fields::nodes(row), "tasks.count": all.tasks,
        "tres.allocated": allocated_tres(row), "tres.requested.max": usage(maximum(row)),
        "tres.requested.average": usage(average(row)), "tres.requested.total": usage(total(row)),
        "statistics.CPU.actual_frequency": 0;

        "Unknown" => "CPU.governor task.distribution",
        "" => "kill_request_user pid step.stderr step.stdin step.stdout step.stderr_expanded \
            step.stdin_expanded step.stdout_expanded",
        unset() => "CPU.requested_frequency.min CPU.requested_frequency.max statistics.energy.consumed",
        EMPTY => "tres.requested.min tres.consumed.max tres.consumed.min tres.consumed.average \
            tres.consumed.total",
    };
    wrap(&mut accounted, "time.start time.end");
    Some(accounted)
}

/// A job with its steps, as in `sacct`.
pub fn accounted(row: &Row, steps: &[Row]) -> Value {
    let (job, spec, all) = (&row.job, &row.job.spec, &row.allocation);
    let (is_allocated, (per_cpu, per_node)) = (fields::is_allocated(row), memory(row));
    let mut accounted = object! {
        "job_id": row.numeric_id(), "name": job.name(), "array.job_id": array_job_id(row),
        "array.task": array_indices(row), "array.task_id": number(array_index(row)),
        "array.limits.max.running.tasks": job.summary.throttle,
        "het.job_id": all.het_job_id, "het.job_offset": number(row.component()),
        "group": fields::owner(row).map(|it| it.group), "partition": row.partition(),
        "qos": job.qos(), "qosreq": job.request.qos.as_str(),
        "wckey.wckey": fields::recorded(row, "wckey"), "comment.job": job.request.comment.as_str(),
        "comment.system": fields::system_comment(row), "priority": number(row.priority()),
        "working_directory": spec.working_directory.as_str(),
        "state.current": [row.accounting_state().0], "state.reason": row.reason(),
        "hold": is_held(row), "exit_code": exit_code(accounted_exit(row)),
        "derived_exit_code": exit_code(row.derived_exit()), "restart_cnt": row.restarts(),
        "time": times(row), "time.submission": job.summary.submitted_ms / 1_000,
        "time.eligible": row.eligible_ms() / 1_000, "time.limit": limit(time_limit(row)),
        "time.planned": number(row.waited_seconds(row.eligible_ms())),
        "constraints": fields::recorded(row, "constraint"), "licenses": fields::licenses(row),
        "nodes": if is_allocated { fields::nodes(row).into() } else { Value::from("None assigned") },
        "allocation_nodes": if is_allocated { all.node_count } else { 0 },
        "required.CPUs": row.cpus(), "required.memory_per_cpu": per_cpu,
        "required.memory_per_node": per_node, "tres.requested": allocated_tres(row),
        "tres.allocated": if is_allocated { allocated_tres(row) } else { EMPTY },
        "stdout": fields::output_pattern(row, false), "stderr": fields::output_pattern(row, true),
        "stdout_expanded": fields::output_file(row, false),
        "stderr_expanded": fields::output_file(row, true),
        "steps": steps.iter().filter_map(accounted_step).collect::<Value>();

        cluster::name() => "cluster association.cluster",
        spec.user.as_str() => "user association.user",
        job.account.as_str() => "account association.account",
        spec.reservation.as_str() => "reservation.name reservation.requested",
        "/dev/null" => "stdin stdin_expanded",
        "" => "association.partition block comment.administrator container extra failed_node \
            kill_request_user mcs.label script submit_line used_gres",
        0 => "association.id reservation.id segment_size",
        EMPTY => "flags wckey.flags",
    };
    blank_nulls(&mut accounted);
    accounted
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
