//! The job fields of `squeue`, `sacct` and `scontrol show job`. What mete does not record has no
//! field, so a format that asks for it is refused.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;

use mete_batch::dependency::{Condition, Dependency};
use mete_batch::hostlist;
use mete_batch::pattern::Names;
use mete_model::legacy;
use mete_proto::batch::v1::{Conditions, JobState};

use super::CLUSTER;
use super::format::Value::{self, Missing, Ranked, Span, Time, Unlimited};
use super::format::{Field, field, number, optional, size, text};
use super::job::Row;
use crate::{time, values};

/// The fields of a job.
#[rustfmt::skip]
pub const JOB: &[Field<Row>] = &[
    field("%i JobArrayID", "JOBID", "JobID%-12", id),
    field("%A JobID", "JOBID", "JobIDRaw%-12", numeric_id),
    field("%F ArrayJobID", "ARRAY_JOB_ID", "", |it| number(it.job.number)),
    field("%K ArrayTaskID", "ARRAY_TASK_ID", "", |it| or_na(it.indices())),
    field("%j Name", "NAME", "JobName%10", name),
    field("%u UserName", "USER", "User%9", |it| of_job(it, text(&it.job.spec.user))),
    field("%U UserID", "UID", "UID%6", |it| of_job(it, uid(it).map_or(Missing, number))),
    field("%P Partition", "PARTITION", "Partition%10", |it| of_job(it, text(it.partition()))),
    field("%a Account", "ACCOUNT", "Account%10", |it| text(&it.job.account)),
    field("%q QOS", "QOS", "QOS%10", |it| of_job(it, optional(it.job.qos()))),
    field("%k Comment", "COMMENT", "Comment%14", |it| of_job(it, optional(&it.job.request.comment))),
    field("SystemComment", "SYSTEM_COMMENT", "SystemComment%15", |it| of_job(it, system_comment(it))),
    field("%w WCKey", "WCKEY", "WCKey%10", |it| recorded(it, "wckey")),
    field("%v Reservation", "RESERVATION", "Reservation%20", |_| Missing),
    field("Cluster", "CLUSTER", "Cluster%10", |_| text(CLUSTER)),
    field("%Q %p PriorityLong Priority", "PRIORITY", "Priority%10", |it| of_job(it, number(it.priority()))),
    field("%y Nice", "NICE", "", nice),

    field("%T State", "STATE", "", |it| text(it.state().0)),
    field("%t StateCompact", "ST", "", |it| text(it.state().1)),
    field("", "", "State%10", |it| text(it.accounting_state().0)),
    field("%r Reason", "REASON", "Reason%22", |it| of_job(it, text(it.reason()))),
    field("%R ReasonList", "NODELIST(REASON)", "", nodes_or_reason),
    field("%E Dependency", "DEPENDENCY", "", dependency),
    field("exit_code", "EXIT_CODE", "", |it| number((it.exit().0 << 8) | it.exit().1)),
    field("", "", "ExitCode%8", accounting_exit),
    field("Requeue", "REQUEUE", "", requeue),
    field("RestartCnt", "RESTART_COUNT", "Restarts%8", restarts),
    field("BatchFlag", "BATCH_FLAG", "", |it| private(it, number(!it.job.is_interactive()))),

    field("%V SubmitTime", "SUBMIT_TIME", "Submit%19", submitted),
    field("%S StartTime", "START_TIME", "", |it| Time(expected_start(it))),
    field("%e EndTime", "END_TIME", "", expected_end),
    field("", "", "Start%19", |it| if it.is_active() || is_allocated(it) { Time(it.element.started_ms) } else { text("None") }),
    field("", "", "End%19", |it| Time(it.ended_ms())),
    field("Deadline", "DEADLINE", "", |it| non_zero(condition(it, |it| it.deadline_ms), Time)),
    field("%M TimeUsed", "TIME", "Elapsed%10", |it| elapsed(it, 1_000, Span)),
    field("", "", "ElapsedRaw%10", |it| elapsed(it, 1, number)),
    field("", "", "CPUTime%10", |it| elapsed(it, it.allocation.cpu_milli, Span)),
    field("", "", "CPUTimeRAW%10", |it| elapsed(it, it.allocation.cpu_milli, |ms| number(ms / 1_000))),
    field("%l TimeLimit", "TIME_LIMIT", "Timelimit%10", |it| limit(it, Span)),
    field("", "", "TimelimitRaw%10", |it| limit(it, |ms| number(ms.div_ceil(60_000)))),
    field("%L TimeLeft", "TIME_LEFT", "", time_left),
    field("MinTime", "TIME_MIN", "", |it| non_zero(it.job.spec.time_min_ms, Span)),
    field("", "", "Suspended%10", |_| Span(0)),
    field("", "", "TotalCPU%10", cpu_used),
    field("", "", "MaxRSS%10", memory_peak),

    field("%N NodeList", "NODELIST", "", nodes),
    field("", "", "NodeList%15", |it| if is_allocated(it) { nodes(it) } else { text("None assigned") }),
    field("%B BatchHost", "EXEC_HOST", "", |it| text(it.allocation.nodes.first().map_or("n/a", String::as_str))),
    field("%n ReqNodes", "REQ_NODES", "", |it| text(hostlist::compress(&it.job.request.required_nodes))),
    field("%x ExcNodes", "EXC_NODES", "", |it| text(excluded_nodes(it))),
    field("%Y SchedNodes", "SCHEDNODES", "", |_| Missing),
    field("%f Feature", "FEATURES", "Constraints%19", |it| recorded(it, "constraint")),
    field("%D NumNodes", "NODES", "NNodes%8 ReqNodes%8", |it| number(it.allocation.node_count)),
    field("", "", "AllocNodes%10", |it| number(if is_allocated(it) { it.allocation.node_count } else { 0 })),
    field("%C NumCPUs", "CPUS", "AllocCPUS%10 NCPUS%10 ReqCPUS%8", |it| number(it.cpus())),
    field("NumTasks", "TASKS", "", |it| number(it.allocation.tasks)),
    field("", "", "NTasks%8", |it| it.step.as_ref().map_or(Missing, |_| number(it.allocation.tasks))),
    field("cpus-per-task", "CPUS_PER_TASK", "", |it| number(cpus_per_task(it))),
    field("%c MinCPUs", "MIN_CPUS", "", min_cpus),
    field("%m MinMemory", "MIN_MEMORY", "", min_memory),
    field("", "", "ReqMem%10", |it| of_job(it, bytes(it, it.allocation.memory_bytes))),
    field("%d MinTmpDisk", "MIN_TMP_DISK", "", |it| bytes(it, it.job.spec.shape.as_ref().map_or(0, |it| it.disk_bytes))),
    field("%h OverSubscribe", "OVER_SUBSCRIBE", "", |it| text(if it.job.request.exclusive { "NO" } else { "OK" })),
    field("%W Licenses", "LICENSES", "", licenses),
    field("%b tres-per-node gres", "TRES_PER_NODE", "", |it| or_na(gpus_per_node(it))),
    field("tres-per-job", "TRES_PER_JOB", "", |it| or_na(gres(it, it.job.request.gpus.into()))),
    field("tres-per-task", "TRES_PER_TASK", "", |it| or_na(gres(it, it.job.request.gpus_per_task.into()))),
    field("tres-alloc tres", "TRES_ALLOC", "", |it| text(tres(it).join(","))),
    field("", "", "AllocTRES%10", |it| if is_allocated(it) { sorted_tres(it) } else { Missing }),
    field("", "", "ReqTRES%10", |it| of_job(it, sorted_tres(it))),

    field("%o Command", "COMMAND", "", command),
    field("%Z WorkDir", "WORK_DIR", "WorkDir%20", |it| of_job(it, optional(&it.job.spec.working_directory))),
    field("StdOut", "STDOUT", "StdOut%20", |it| output_file(it, false)),
    field("StdErr", "STDERR", "StdErr%20", |it| output_file(it, true)),

    // Only for `JOB_RECORD`.
    field("Array", "", "", |it| it.indices().map_or(Missing, |_| number(it.job.number))),
    field("Indices", "", "", |it| it.indices().map_or(Missing, text)),
    field("Throttle", "", "", |it| if it.job.summary.throttle > 0 { number(it.job.summary.throttle) } else { Missing }),
    field("Owner", "", "", owner),
    field("Exit", "", "", exit),
    field("Required", "", "", |it| optional(hostlist::compress(&it.job.request.required_nodes))),
    field("Excluded", "", "", |it| optional(excluded_nodes(it))),
    field("Host", "", "", |it| it.allocation.nodes.first().map_or(Missing, text)),
    field("NodeMemory", "", "", |it| if it.job.request.memory_per_cpu_bytes == 0 { min_memory(it) } else { Missing }),
    field("CpuMemory", "", "", |it| if it.job.request.memory_per_cpu_bytes > 0 { min_memory(it) } else { Missing }),
    field("NodeGpus", "", "", |it| gpus_per_node(it).map_or(Missing, text)),
];

/// The template of `scontrol show job`.
pub const JOB_RECORD: &str = "
    JobId=$JobID ArrayJobId=?Array ArrayTaskId=?Indices ArrayTaskThrottle=?Throttle JobName=$Name
    UserId=$Owner
    Priority=$Priority Nice=$Nice Account=$Account QOS=$QOS WCKey=?WCKey
    JobState=$State Reason=$Reason Dependency=$Dependency
    Requeue=?Requeue Restarts=$RestartCnt BatchFlag=?BatchFlag Reboot=0 ExitCode=$Exit
    RunTime=$TimeUsed TimeLimit=$TimeLimit TimeMin=$MinTime
    SubmitTime=$SubmitTime
    StartTime=$StartTime EndTime=$EndTime Deadline=$Deadline
    Partition=$Partition
    ReqNodeList=$Required ExcNodeList=$Excluded
    NodeList=$NodeList
    BatchHost=?Host
    NumNodes=$NumNodes NumCPUs=$NumCPUs NumTasks=$NumTasks CPUs/Task=$cpus-per-task
    TRES=$tres
    MinCPUsNode=$MinCPUs MinMemoryNode=?NodeMemory MinMemoryCPU=?CpuMemory MinTmpDiskNode=$%d
    Features=$Feature
    OverSubscribe=$OverSubscribe Contiguous=0 Licenses=$Licenses
    Command=$Command
    WorkDir=$WorkDir
    SystemComment=?SystemComment
    Comment=?Comment
    StdErr=?StdErr
    StdOut=?StdOut
    TresPerNode=?NodeGpus";

/// The fields of a running step.
#[rustfmt::skip]
pub const STEP: &[Field<Row>] = &[
    field("%i StepID", "STEPID", "", id),
    field("%j StepName", "NAME", "", name),
    field("%P Partition", "PARTITION", "", |it| text(it.partition())),
    field("%u UserName", "USER", "", |it| text(&it.job.spec.user)),
    field("%U UserID", "UID", "", |it| uid(it).map_or(Missing, number)),
    field("%S StartTime", "START_TIME", "", |it| Time(it.element.started_ms)),
    field("%M TimeUsed", "TIME", "", |it| elapsed(it, 1_000, Span)),
    field("%N Nodes", "NODELIST", "", nodes),
    field("%A NumTasks", "TASKS", "", |it| number(it.allocation.tasks)),
    field("NumNodes", "NODES", "", |it| number(it.allocation.node_count)),
];

/// The template of `scontrol show step`.
pub const STEP_RECORD: &str = "
    StepId=$StepID UserId=$UserID StartTime=$StartTime
    State=RUNNING Partition=$Partition NodeList=$Nodes
    Nodes=$NumNodes Tasks=$NumTasks Name=$StepName";

/// A value that `sacct` leaves blank for steps.
fn of_job(row: &Row, value: Value) -> Value {
    if row.step.is_some() { Missing } else { value }
}

/// A value that comes from a part of the job that other users do not receive.
fn private(row: &Row, value: Value) -> Value {
    if row.job.summary.redacted {
        Missing
    } else {
        value
    }
}

fn or_na(value: Option<String>) -> Value {
    text(value.as_deref().unwrap_or("N/A"))
}

fn non_zero(ms: u64, value: fn(u64) -> Value) -> Value {
    if ms == 0 { or_na(None) } else { value(ms) }
}

fn bytes(row: &Row, bytes: u64) -> Value {
    Ranked(bytes.into(), 0, size(bytes, row.unit))
}

fn recorded(row: &Row, option: &str) -> Value {
    of_job(
        row,
        row.job
            .request
            .recorded
            .get(option)
            .map_or(Missing, optional),
    )
}

fn condition(row: &Row, get: fn(&Conditions) -> u64) -> u64 {
    row.job.spec.conditions.as_ref().map_or(0, get)
}

fn id(row: &Row) -> Value {
    Ranked(
        row.job.number.into(),
        row.members.first().map_or(0, |it| it.0),
        row.id(),
    )
}

fn numeric_id(row: &Row) -> Value {
    let id = row.numeric_id();
    Ranked(id.into(), 0, row.with_step(id.to_string()))
}

fn name(row: &Row) -> Value {
    text(row.step.as_ref().map_or(row.job.name(), |it| &it.1))
}

/// The owner's id on this host.
fn uid(row: &Row) -> Option<u32> {
    thread_local!(static CACHE: RefCell<BTreeMap<String, Option<u32>>> = RefCell::default());
    let user = &row.job.spec.user;
    let look_up = || uzers::get_user_by_name(user).map(|it| it.uid());
    CACHE.with_borrow_mut(|cache| *cache.entry(user.clone()).or_insert_with(look_up))
}

fn owner(row: &Row) -> Value {
    let user = &row.job.spec.user;
    uid(row).map_or_else(|| text(user), |uid| text(format!("{user}({uid})")))
}

fn is_allocated(row: &Row) -> bool {
    !row.is_pending() && row.element.attempt > 0
}

fn nodes(row: &Row) -> Value {
    text(hostlist::compress(&row.allocation.nodes))
}

fn nodes_or_reason(row: &Row) -> Value {
    match row.state().1 {
        "PD" | "F" | "TO" | "OOM" | "DL" => text(format!("({})", row.reason())),
        _ => nodes(row),
    }
}

fn excluded_nodes(row: &Row) -> String {
    let tests = row.job.spec.constraints.iter().flat_map(|it| &it.nodes);
    let lists = tests.filter_map(|it| it.strip_prefix("node!="));
    hostlist::compress(&lists.flat_map(|it| it.split('|')).collect::<Vec<_>>())
}

/// The conditions of a blocked job. An older framework reports the status of only one.
fn dependency(row: &Row) -> Value {
    let summary = &row.job.summary;
    let is_blocked = !row.job.blocked_by().is_empty() || !row.element.reason.is_empty();
    let given = row
        .job
        .spec
        .conditions
        .as_ref()
        .filter(|_| row.is_pending() && is_blocked);
    let given: Dependency = given
        .and_then(|it| it.dependency.parse().ok())
        .unwrap_or_default();
    let conditions = (0_u32..)
        .zip(given.conditions)
        .map(|(position, mut condition)| {
            let original = condition.to_string();
            let is_reported = legacy::errors::is_unmet(
                summary.unmet_dependency.as_deref(),
                &summary.waits_detail,
                &original,
            );
            let status = match (is_reported, row.job.dependency_never_met()) {
                _ if summary.failed_dependencies.contains(&position) => "(failed)",
                _ if summary.open_dependencies.contains(&position) => "(unfulfilled)",
                (true, true) => "(failed)",
                (true, false) => "(unfulfilled)",
                (false, _) => "",
            };
            if let Condition::Job { job, .. } = &mut condition {
                job.drain(..job.rfind('-').map_or(0, |at| at + 1));
            }
            condition.to_string().replace('/', "_") + status
        });
    optional(
        conditions
            .collect::<Vec<_>>()
            .join(if given.any { "?" } else { "," }),
    )
}

/// The cause of a failure that the script could not report itself.
fn system_comment(row: &Row) -> Value {
    match row.reason() {
        "JobLaunchFailure" | "OutOfMemory" => optional(&row.element.message),
        _ => Missing,
    }
}

fn exit(row: &Row) -> Value {
    if row.element.state() == JobState::OutOfMemory {
        return text("0:125");
    }
    let (code, signal) = row.exit();
    text(format!("{code}:{signal}"))
}

/// For a job that was stopped, `sacct` has the script's status only in the batch step.
fn accounting_exit(row: &Row) -> Value {
    let was_stopped = matches!(row.element.state(), JobState::Cancelled | JobState::Timeout);
    if was_stopped && row.step.is_none() {
        text("0:0")
    } else {
        exit(row)
    }
}

fn requeue(row: &Row) -> Value {
    private(
        row,
        number(row.job.spec.ends.as_ref().is_none_or(|it| !it.no_requeue)),
    )
}

/// The value as given, unless the priority, which is coarser, has been changed since.
fn nice(row: &Row) -> Value {
    let priority = row.job.spec.priority;
    let given = row
        .job
        .request
        .recorded
        .get("nice")
        .filter(|it| values::nice(it) == Ok(priority));
    number(
        given
            .and_then(|it| it.parse().ok())
            .unwrap_or(-100 * i64::from(priority)),
    )
}

fn restarts(row: &Row) -> Value {
    number(
        row.element
            .attempt
            .saturating_sub((!row.is_pending()).into()),
    )
}

fn submitted(row: &Row) -> Value {
    Time(
        row.step
            .as_ref()
            .map_or(row.job.summary.submitted_ms, |_| row.element.started_ms),
    )
}

fn expected_start(row: &Row) -> u64 {
    if row.reason() == "BeginTime" {
        condition(row, |it| it.begin_ms)
    } else {
        row.element.started_ms
    }
}

fn expected_end(row: &Row) -> Value {
    Time(match (expected_start(row), row.allocation.time_limit_ms) {
        (start @ 1.., limit @ 1..) if row.is_active() => start.saturating_add(limit),
        _ => row.ended_ms(),
    })
}

fn elapsed(row: &Row, per_second: u64, value: fn(u64) -> Value) -> Value {
    row.elapsed_seconds()
        .map_or(Missing, |it| value(it.saturating_mul(per_second)))
}

fn limit(row: &Row, value: impl FnOnce(u64) -> Value) -> Value {
    let ms = row.allocation.time_limit_ms;
    of_job(row, if ms == 0 { Unlimited } else { value(ms) })
}

fn time_left(row: &Row) -> Value {
    limit(row, |ms| {
        row.elapsed_seconds()
            .map_or(Missing, |it| Span(ms.saturating_sub(it * 1_000)))
    })
}

/// Usage is known for the first node only, so a job on several has no total.
fn cpu_used(row: &Row) -> Value {
    match row
        .allocation
        .usage
        .filter(|_| row.allocation.node_count == 1)
        .map(|it| it.cpu_ms)
    {
        Some(ms @ 1..3_600_000) => text(format!("{}.{:03}", &time::clock(ms)[3..], ms % 1_000)),
        Some(ms) => Span(ms),
        None if is_allocated(row) => Missing,
        None => Span(0),
    }
}

fn memory_peak(row: &Row) -> Value {
    let peak = row.allocation.usage.map_or(0, |it| it.memory_peak_bytes);
    let is_last_row = row.step.is_some() || row.job.is_interactive();
    if peak > 0 && is_last_row {
        bytes(row, peak)
    } else {
        Missing
    }
}

fn cpus_per_task(row: &Row) -> u64 {
    row.job
        .spec
        .slurm
        .as_ref()
        .map_or(row.cpus(), |it| it.cpus_per_task.max(1).into())
}

fn min_cpus(row: &Row) -> Value {
    let request = &row.job.request;
    let for_tasks = cpus_per_task(row) * u64::from(request.tasks_per_node.max(1));
    number(for_tasks.max(request.min_cpus_per_node.into()))
}

fn min_memory(row: &Row) -> Value {
    let requested = row.job.spec.slurm.as_ref();
    let requested = requested.map(|it| it.memory_per_node_bytes.unwrap_or(it.memory_per_cpu_bytes));
    bytes(row, requested.unwrap_or(row.allocation.memory_bytes))
}

fn licenses(row: &Row) -> Value {
    let counted = row.job.spec.shape.iter().flat_map(|it| &it.counted);
    let named = counted.filter_map(|it| {
        Some(format!(
            "{}:{}",
            it.kind.strip_prefix("count/")?,
            it.amount?
        ))
    });
    optional(named.collect::<Vec<_>>().join(","))
}

fn gres(row: &Row, count: u64) -> Option<String> {
    (count > 0).then(|| match row.job.request.gpu_type.as_str() {
        "" => format!("gres:gpu:{count}"),
        model => format!("gres:gpu:{model}:{count}"),
    })
}

fn gpus_per_node(row: &Row) -> Option<String> {
    let requested = row
        .job
        .spec
        .slurm
        .as_ref()
        .map(|it| it.gpus_per_node.into());
    gres(
        row,
        requested.unwrap_or(row.allocation.gpu_milli.div_ceil(1_000)),
    )
}

/// The trackable resources. Fair share within a role bills CPUs.
fn tres(row: &Row) -> Vec<String> {
    let all = &row.allocation;
    let mut parts = vec![
        format!("cpu={}", row.cpus()),
        format!(
            "mem={}",
            size(all.memory_bytes, row.unit.filter(|_| all.memory_bytes > 0))
        ),
        format!("node={}", all.node_count),
        format!("billing={}", row.step.as_ref().map_or(row.cpus(), |_| 0)),
        format!("gres/gpu={}", all.gpu_milli.div_ceil(1_000)),
    ];
    parts.retain(|it| !it.ends_with("=0"));
    parts
}

fn sorted_tres(row: &Row) -> Value {
    let mut parts = tres(row);
    parts.sort();
    text(parts.join(","))
}

fn command(row: &Row) -> Value {
    if row.job.spec.slurm.is_some() && row.job.summary.command == ["wrap"] {
        return Missing;
    }
    // An interactive job's command follows the words that start its placeholder process.
    let skipped = if row.job.is_interactive() { 3 } else { 0 };
    optional(
        row.job
            .summary
            .command
            .get(skipped..)
            .unwrap_or_default()
            .join(" "),
    )
}

fn output_file(row: &Row, is_error: bool) -> Value {
    let (job, spec) = (&row.job, &row.job.spec);
    let pattern = match &spec.files {
        Some(files) if is_error && !files.error.is_empty() => &files.error,
        Some(files) if !files.output.is_empty() => &files.output,
        _ => return Missing,
    };
    let name = match row.members[..] {
        [(index, id)] => Names {
            job: job.number,
            id,
            index: job.summary.array.then_some(index),
            name: job.name(),
            user: &spec.user,
            node: row.allocation.nodes.first().map_or("%N", String::as_str),
            ..Names::default()
        }
        .fill(pattern),
        _ => pattern.clone(),
    };
    of_job(
        row,
        text(
            Path::new(&spec.working_directory)
                .join(name)
                .to_string_lossy(),
        ),
    )
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mete_proto::batch::v1 as wire;

    use super::super::format::Table;
    use super::super::job::rows;
    use super::*;

    fn waiting(waits: &str) -> String {
        let mut spec = wire::JobSpec::default();
        spec.conditions.get_or_insert_default().dependency = "afterok:a-1".to_owned();
        let job = wire::QueriedJob {
            number: 2,
            row: Some(wire::JobRow {
                waits: waits.to_owned(),
                unmet_dependency: Some(String::new()),
                ..wire::JobRow::default()
            }),
            spec: Some(spec),
            allocations: vec![wire::JobAllocation {
                first: Some(wire::Element {
                    state: JobState::Pending.into(),
                    ..wire::Element::default()
                }),
                ..wire::JobAllocation::default()
            }],
        };
        let page = wire::QueryResponse {
            jobs: vec![job],
            ..wire::QueryResponse::default()
        };
        let names = wire::PartitionsResponse::default();
        let rows = rows(vec![page], &names, &Arc::default());
        let table = Table::from_letters(JOB, "%r %E").expect("a format");
        table.render(&rows, false)
    }

    #[test]
    fn backlog_is_eligible() {
        assert_eq!(waiting("ORDER"), "Priority (null)\n");
        assert_eq!(waiting("HELD"), "JobHeldUser afterok:1\n");
    }
}
