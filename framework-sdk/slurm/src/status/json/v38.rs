//! Jobs and steps as in `--json`, with the keys of Slurm 22.05's OpenAPI v0.0.38.

use mete_common::hostlist;
use mete_jobs::slurm_version::SlurmVersion;
use serde_json::{Value, json};

use super::{EMPTY, TRES, object};
use crate::status::accounting_fields::{Amounts, average, hides_exit, maximum, total};
use crate::status::job::Row;
use crate::status::{cluster, job_fields as fields};

/// A whole answer, with `items` under `key`.
pub fn document(key: &str, items: Vec<Value>, is_accounting: bool) -> Value {
    let (prefix, title) = if is_accounting {
        ("db", "DB ")
    } else {
        ("", "")
    };
    let release = SlurmVersion::V2205.release();
    let mut numbers = release.split('.').filter_map(|it| it.parse::<u32>().ok());
    let mut document = object! {
        "meta": object! {
            "plugin": object! {
                "type": format!("openapi/{prefix}v0.0.38"),
                "name": format!("Slurm OpenAPI {title}v0.0.38"),
            },
            "Slurm": object! {
                "version": object! {
                    "major": numbers.next(), "minor": numbers.next(), "micro": numbers.next(),
                },
                "release": release,
            },
        },
        "errors": EMPTY,
    };
    document[key] = items.into();
    document
}

pub(super) fn array_job_id(row: &Row) -> u64 {
    row.indices().map_or(0, |_| row.job.number)
}

pub(super) fn array_index(row: &Row) -> Option<u32> {
    match row.members[..] {
        [(index, _)] if row.job.summary.array => Some(index),
        _ => None,
    }
}

fn array_indices(row: &Row) -> Option<String> {
    row.indices().filter(|_| row.members.len() > 1)
}

pub(super) fn time_limit(row: &Row) -> Option<u64> {
    Some(row.allocation.time_limit_ms.div_ceil(60_000)).filter(|it| *it > 0)
}

fn job_resources(row: &Row) -> Value {
    let nodes = row.allocated_nodes().map(|it| {
        object! {
            "nodename": it.node.as_str(), "cpus_used": it.cpus, "sockets": json!({}),
            "memory_used": it.memory_bytes >> 20, "memory_allocated": it.memory_bytes >> 20,
        }
    });
    object! {
        "nodes": fields::nodes(row), "allocated_cpus": row.cpus(),
        "allocated_hosts": row.allocation.node_count, "allocated_nodes": nodes.collect::<Value>(),
    }
}

/// A job as in `squeue --json`.
pub fn queued(row: &Row) -> Value {
    let (job, request, all) = (&row.job, &row.job.request, &row.allocation);
    let (owner, tres) = (fields::owner(row), fields::tres(row).join(","));
    let is_allocated = fields::is_allocated(row);
    let non_zero = |value: u64| (value > 0).then_some(value);
    let gres = |count: u32| fields::gres(row, count.into()).unwrap_or_default();
    let mut queued = object! {
        "job_id": row.numeric_id(), "name": job.name(), "cluster": cluster::name(),
        "array_job_id": array_job_id(row), "array_task_id": array_index(row),
        "array_max_tasks": job.summary.throttle,
        "array_task_string": array_indices(row).unwrap_or_default(),
        "het_job_id": all.het_job_id, "het_job_offset": all.het_job_offset,
        "het_job_id_set": fields::component_ids(row).unwrap_or_default(),
        "user_name": job.spec.user.as_str(), "user_id": owner.as_ref().map(|it| it.uid),
        "group_id": owner.as_ref().map(|it| it.gid), "group_name": owner.map(|it| it.group),
        "account": job.account.as_str(), "partition": row.partition(), "qos": job.qos(),
        "wckey": fields::recorded(row, "wckey"), "priority": row.priority(),
        "nice": fields::nice(row), "comment": request.comment.as_str(),
        "system_comment": fields::system_comment(row),

        "job_state": row.state().0, "state_reason": row.reason(),
        "dependency": fields::dependency(row), "exit_code": fields::wait_status(row.exit()),
        "derived_exit_code": fields::wait_status(row.derived_exit()),
        "requeue": job.spec.ends.as_ref().is_none_or(|it| !it.no_requeue),
        "restart_cnt": row.restarts(), "batch_flag": !job.is_interactive(),

        "submit_time": job.summary.submitted_ms / 1_000,
        "eligible_time": row.eligible_ms() / 1_000, "accrue_time": row.eligible_ms() / 1_000,
        "resv_name": row.job.spec.reservation.as_str(),
        "start_time": fields::expected_start(row) / 1_000, "end_time": fields::expected_end(row),
        "deadline": fields::condition(row, |it| it.deadline_ms) / 1_000,
        "preempt_time": fields::preempted_ms(row) / 1_000,
        "last_sched_evaluation": fields::evaluated_ms(row) / 1_000,
        "time_limit": time_limit(row), "time_minimum": job.spec.time_min_ms.div_ceil(60_000),

        "nodes": fields::nodes(row), "batch_host": all.nodes.first().map_or("", String::as_str),
        "required_nodes": hostlist::compress(&request.required_nodes),
        "excluded_nodes": fields::excluded_nodes(row),
        "features": fields::recorded(row, "constraint"), "licenses": fields::licenses(row),
        "node_count": all.node_count, "max_nodes": request.max_nodes, "cpus": row.cpus(),
        "tasks": all.tasks, "tasks_per_node": request.tasks_per_node,
        "cpus_per_task": fields::cpus_per_task(row), "minimum_cpus_per_node": fields::min_cpus(row),
        "memory_per_node": request.memory_per_node_bytes.map(|it| it >> 20),
        "memory_per_cpu": non_zero(request.memory_per_cpu_bytes >> 20),
        "minimum_tmp_disk_per_node": fields::disk_bytes(row) >> 20,
        "shared": request.exclusive.then_some("none"),
        "cpus_per_tres": fields::cpus_per_gpu(row).unwrap_or_default(),
        "memory_per_tres": fields::memory_per_gpu(row).unwrap_or_default(),
        "tres_per_job": gres(request.gpus),
        "tres_per_task": fields::tres_per_task(row).unwrap_or_default(),
        "tres_per_node": fields::gpus_per_node(row).unwrap_or_default(),
        "tres_req_str": tres.as_str(), "tres_alloc_str": if is_allocated { &*tres } else { "" },
        "billable_tres": is_allocated.then(|| row.cpus()),

        "command": fields::command(row),
        "current_working_directory": job.spec.working_directory.as_str(),
        "standard_input": "/dev/null", "standard_output": fields::output_file(row, false),
        "standard_error": fields::output_file(row, true);

        "" => "admin_comment batch_features burst_buffer burst_buffer_state cluster_features \
            container federation_origin federation_siblings_active federation_siblings_viable \
            mcs_label prefer state_description tres_bind tres_freq tres_per_socket",
        0 => "association_id delay_boot max_cpus pre_sus_time resize_time sockets_per_board \
            suspend_time tasks_per_board",
        () => "core_spec cores_per_socket cpu_frequency_governor cpu_frequency_maximum \
            cpu_frequency_minimum profile sockets_per_node tasks_per_core tasks_per_socket \
            thread_spec threads_per_core",
        false => "contiguous reboot",
        EMPTY => "flags gres_detail show_flags",
    };
    if is_allocated {
        queued["job_resources"] = job_resources(row);
    }
    queued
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

fn exit_code(exit: (u32, u32)) -> Value {
    match exit {
        (0, 0) => object! { "status": "SUCCESS", "return_code": 0 },
        (code, 0) => object! { "status": "ERROR", "return_code": code },
        (_, signal) => object! {
            "status": "SIGNALED", "return_code": (),
            "signal": object! { "signal_id": signal; "" => "name" },
        },
    }
}

pub(super) fn accounted_exit(row: &Row) -> (u32, u32) {
    if hides_exit(row) {
        (0, 0)
    } else {
        fields::shown_exit(row)
    }
}

fn own_exit_code(row: &Row) -> Value {
    exit_code(accounted_exit(row))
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

pub(super) fn step(row: &Row) -> Option<Value> {
    let (step, all) = (row.step.as_ref()?, &row.allocation);
    let usage = |(cpu, memory): Amounts| tres_list(&[("cpu", cpu), ("mem", memory)]);
    let id = step
        .id
        .parse::<u32>()
        .map_or(step.id.as_str().into(), Value::from);
    Some(object! {
        "step": object! {
            "job_id": row.numeric_id(), "id": id, "name": step.name.as_str(),
            "het": object! { "component": row.component() },
        },
        "state": row.accounting_state().0, "exit_code": own_exit_code(row), "time": times(row),
        "nodes": object! {
            "list": all.nodes.clone(), "count": all.node_count, "range": fields::nodes(row),
        },
        "tasks": object! { "count": all.tasks }, "task": object! { "distribution": "Unknown" },
        "tres": object! {
            "allocated": allocated_tres(row),
            "requested": object! {
                "max": usage(maximum(row)), "average": usage(average(row)),
                "total": usage(total(row)), "min": EMPTY,
            },
            "consumed": object! { ; EMPTY => "max min average total" },
        },
        "CPU": object! { "requested_frequency": object! { ; () => "min max" }, "governor": EMPTY },
        "statistics": json!({ "CPU": { "actual_frequency": 0 }, "energy": { "consumed": 0 } });
        () => "pid kill_request_user",
    })
}

/// A job with its steps, as in `sacct --json`.
pub fn accounted(row: &Row, steps: &[Row]) -> Value {
    let (job, all) = (&row.job, &row.allocation);
    let is_allocated = fields::is_allocated(row);
    let or_null = |it: Value| if it == "" { Value::Null } else { it };
    let mut time = times(row);
    time["submission"] = (job.summary.submitted_ms / 1_000).into();
    time["eligible"] = (row.eligible_ms() / 1_000).into();
    time["limit"] = time_limit(row).into();
    object! {
        "job_id": row.numeric_id(), "name": job.name(), "cluster": cluster::name(),
        "array": object! {
            "job_id": array_job_id(row), "task": array_indices(row), "task_id": array_index(row),
            "limits": json!({ "max": { "running": { "tasks": job.summary.throttle } } }),
        },
        "het": object! { "job_id": all.het_job_id, "job_offset": row.component() },
        "user": job.spec.user.as_str(), "group": fields::owner(row).map(|it| it.group),
        "account": job.account.as_str(), "partition": row.partition(), "qos": job.qos(),
        "association": object! {
            "account": job.account.as_str(), "cluster": cluster::name(), "partition": (),
            "user": job.spec.user.as_str(),
        },
        "wckey": object! { "wckey": fields::recorded(row, "wckey"), "flags": EMPTY },
        "comment": object! {
            "job": or_null(job.request.comment.as_str().into()),
            "system": or_null(fields::system_comment(row).into()), "administrator": (),
        },
        "priority": row.priority(), "working_directory": job.spec.working_directory.as_str(),
        "state": object! { "current": row.accounting_state().0, "reason": row.reason() },
        "exit_code": own_exit_code(row), "derived_exit_code": exit_code(row.derived_exit()),
        "time": time, "constraints": fields::recorded(row, "constraint"),
        "nodes": if is_allocated { fields::nodes(row).into() } else { Value::from("None assigned") },
        "allocation_nodes": if is_allocated { all.node_count } else { 0 },
        "required": object! { "CPUs": row.cpus(), "memory": all.memory_bytes >> 20 },
        "tres": object! {
            "allocated": if is_allocated { allocated_tres(row) } else { EMPTY },
            "requested": allocated_tres(row),
        },
        "steps": steps.iter().filter_map(step).collect::<Value>(),
        "mcs": object! { "label": "" }, "reservation": object! { ; 0 => "id name" }, "flags": EMPTY;
        () => "container kill_request_user",
    }
}
