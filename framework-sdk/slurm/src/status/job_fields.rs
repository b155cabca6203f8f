//! The job fields of `squeue` and `scontrol show job`, and those that `sacct` shares with them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;

use mete_common::hostlist;
use mete_jobs::dependency::{Condition, Dependency};
use mete_jobs::pattern::Names;
use mete_proto::batch::v1::{Conditions, JobState, MailEvent};

use super::format::Value::{self, Missing, Ranked, Span, Time, Unlimited};
use super::format::{Field, absent, field, number, optional, size, text};
use super::job::Row;
use super::{cluster, placement, signal};
use crate::values;

/// The fields of a job.
#[rustfmt::skip]
pub const JOB: &[Field<Row>] = &[
    field("%i JobArrayID", "JOBID", "JobID%-12", id),
    field("%A JobID", "JOBID", "JobIDRaw%-12", numeric_id),
    field("%F ArrayJobID", "ARRAY_JOB_ID", "", array_job_id),
    field("HetJobID", "HET_JOB_ID", "", |it| or_na(it.component().map(|_| it.job.number.to_string()))),
    field("HetJobOffset", "HET_JOB_OFFSET", "", |it| or_na(it.component().map(|it| it.to_string()))),
    field("HetJobIDSet", "HET_JOB_ID_SET", "", |it| or_na(component_ids(it))),
    field("%K ArrayTaskID", "ARRAY_TASK_ID", "", |it| or_na(it.indices())),
    field("%j Name", "NAME", "JobName%10", name),
    field("%u UserName", "USER", "User%9", |it| of_job(it, text(&it.job.spec.user))),
    field("%U UserID", "UID", "UID%6", |it| of_job(it, owner(it).map_or(Missing, |it| number(it.uid)))),
    field("%g GroupName", "GROUP", "Group%9", |it| of_job(it, owner(it).map_or(Missing, |it| text(it.group)))),
    field("%G GroupID", "GROUP", "GID%6", |it| of_job(it, owner(it).map_or(Missing, |it| number(it.gid)))),
    field("%P Partition", "PARTITION", "Partition%10", |it| of_job(it, text(it.partition()))),
    field("%a Account", "ACCOUNT", "Account%10", |it| text(&it.job.account)),
    field("%q QOS", "QOS", "QOS%10", |it| of_job(it, optional(it.job.qos()))),
    field("%k Comment", "COMMENT", "Comment%14", |it| of_job(it, optional(&it.job.request.comment))),
    field("system_comment SystemComment", "SYSTEM_COMMENT", "SystemComment%15", |it| of_job(it, system_comment(it))),
    field("%w WCKey", "WCKEY", "WCKey%10", |it| recorded(it, "wckey")),
    field("%v Reservation", "RESERVATION", "Reservation%20", |it| of_job(it, optional(&it.job.spec.reservation))),
    field("Cluster", "CLUSTER", "Cluster%10", |_| text(cluster::name())),
    field("%Q %p PriorityLong Priority", "PRIORITY", "Priority%10", |it| of_job(it, number(it.priority()))),
    field("%y Nice", "NICE", "", |it| number(nice(it))),

    field("%T State", "STATE", "", |it| text(it.state().0)),
    field("%t StateCompact", "ST", "", |it| text(it.state().1)),
    field("%r Reason", "REASON", "Reason%22", |it| of_job(it, text(full_reason(it)))),
    field("%R ReasonList", "NODELIST(REASON)", "", nodes_or_reason),
    field("%E Dependency", "DEPENDENCY", "", dependency),
    field("exit_code", "EXIT_CODE", "", exit),
    field("DerivedEC", "DERIVED_EC", "", derived_exit),
    field("Requeue", "REQUEUE", "", requeue),
    field("RestartCnt", "RESTART_COUNT", "Restarts%8", |it| number(it.restarts())),
    field("BatchFlag", "BATCH_FLAG", "", |it| private(it, number(!it.job.is_interactive()))),

    field("%V SubmitTime", "SUBMIT_TIME", "Submit%19", submitted),
    field("%S StartTime", "START_TIME", "", |it| Time(expected_start(it))),
    field("%e EndTime", "END_TIME", "", expected_end),
    field("EligibleTime", "ELIGIBLE_TIME", "Eligible%19", |it| Time(it.eligible_ms())),
    field("AccrueTime", "ACCRUE_TIME", "", |it| Time(it.eligible_ms())),
    field("PendingTime", "PENDING_TIME", "", |it| number(it.waited_seconds(it.job.summary.submitted_ms))),
    field("PreemptTime", "PREEMPT_TIME", "", |it| Time(preempted_ms(it))),
    field("LastSchedEval", "LAST_SCHED_EVAL", "", |it| Time(evaluated_ms(it))),
    field("Deadline", "DEADLINE", "", |it| non_zero(condition(it, |it| it.deadline_ms), Time)),
    field("%M TimeUsed", "TIME", "Elapsed%10", |it| elapsed(it, 1_000, Span)),
    field("%l TimeLimit", "TIME_LIMIT", "Timelimit%10", |it| limit(it, Span)),
    field("%L TimeLeft", "TIME_LEFT", "", time_left),
    field("MinTime", "TIME_MIN", "", |it| non_zero(it.job.spec.time_min_ms, Span)),
    field("ReqSwitch", "REQ_SWITCH", "", |it| number(it.job.spec.max_switches)),
    field("Wait4Switch", "WAIT4SWITCH", "", |it| Span(it.job.spec.switch_wait_ms)),

    field("%N NodeList", "NODELIST", "", nodes),
    field("%B BatchHost", "EXEC_HOST", "", |it| text(it.allocation.nodes.first().map_or("n/a", String::as_str))),
    field("%n ReqNodes", "REQ_NODES", "", |it| text(hostlist::compress(&it.job.request.required_nodes))),
    field("%x ExcNodes", "EXC_NODES", "", |it| text(excluded_nodes(it))),
    field("%Y SchedNodes", "SCHEDNODES", "", expected_nodes),
    field("%f Feature", "FEATURES", "Constraints%19", |it| recorded(it, "constraint")),
    field("%D NumNodes", "NODES", "NNodes%8 ReqNodes%8", |it| number(it.allocation.node_count)),
    field("MaxNodes", "MAX_NODES", "", max_nodes),
    field("MaxCPUs", "MAX_CPUS", "", |it| number(it.cpus())),
    field("NTPerNode", "NTASKS_PER_NODE", "", |it| number(it.job.request.tasks_per_node)),
    field("%C NumCPUs", "CPUS", "ReqCPUS%8", |it| number(it.cpus())),
    field("NumTasks", "TASKS", "", |it| number(it.allocation.tasks)),
    field("cpus-per-task CPUsPerTask", "CPUS_PER_TASK", "", |it| number(cpus_per_task(it))),
    field("%c MinCPUs", "MIN_CPUS", "", |it| number(min_cpus(it))),
    field("%m MinMemory", "MIN_MEMORY", "", min_memory),
    field("%d MinTmpDisk", "MIN_TMP_DISK", "", |it| bytes(it, disk_bytes(it))),
    field("%h OverSubscribe", "OVER_SUBSCRIBE", "", |it| text(if it.job.request.exclusive { "NO" } else { "OK" })),
    field("%W Licenses", "LICENSES", "", licenses),
    field("LicensesAlloc", "LICENSES_ALLOC", "", allocated_licenses),
    field("%b tres-per-node gres", "TRES_PER_NODE", "", |it| or_na(gpus_per_node(it))),
    field("tres-per-job", "TRES_PER_JOB", "", |it| or_na(gres(it, it.job.request.gpus.into()))),
    field("tres-per-task", "TRES_PER_TASK", "", |it| or_na(tres_per_task(it))),
    field("cpus-per-tres", "CPUS_PER_TRES", "", |it| or_na(cpus_per_gpu(it))),
    field("mem-per-tres", "MEM_PER_TRES", "", |it| or_na(memory_per_gpu(it))),
    field("tres-alloc tres", "TRES_ALLOC", "", |it| text(tres(it).join(","))),

    field("%o Command", "COMMAND", "", command),
    field("%Z WorkDir", "WORK_DIR", "WorkDir%20", |it| of_job(it, optional(&it.job.spec.working_directory))),
    field("StdOut", "STDOUT", "StdOut%20", |it| listed_output(it, false)),
    field("StdErr", "STDERR", "StdErr%20", |it| listed_output(it, true)),

    absent("admin_comment", "ADMIN_COMMENT", "", "(null)"),
    absent("AllocNodes", "ALLOC_NODES", "", "(null)"),
    absent("AllocSID", "ALLOC_SID", "", "0"),
    absent("AssocID", "ASSOC_ID", "AssocID%7", "0"),
    absent("BoardsPerNode", "BOARDS_PER_NODE", "", "0"),
    absent("BurstBuffer", "BURST_BUFFER", "", "(null)"),
    absent("BurstBufferState", "BURST_BUFFER_STATE", "", "(null)"),
    absent("ClusterFeature", "CLUSTER_FEATURES", "", "(null)"),
    absent("Container", "CONTAINER", "", "(null)"),
    absent("ContainerID", "CONTAINERID", "", "(null)"),
    absent("%O Contiguous", "CONTIGUOUS", "", "0"),
    absent("%I Cores", "CORES_PER_SOCKET", "", "*"),
    absent("%X CoreSpec", "CORE_SPEC", "", "N/A"),
    absent("CronJob", "CRON_JOB", "", "No"),
    absent("DelayBoot", "DELAY_BOOT", "", "0:00"),
    absent("MCSLabel", "MCSLABEL", "", "(null)"),
    absent("Network", "NETWORK", "", "(null)"),
    absent("NTPerBoard", "NTASKS_PER_BOARD", "", "0"),
    absent("NTPerCore", "NTASKS_PER_CORE", "", "N/A"),
    absent("NTPerSocket", "NTASKS_PER_SOCKET", "", "N/A"),
    absent("Origin", "ORIGIN", "", "NA"),
    absent("OriginRaw", "ORIGIN_RAW", "", "NA"),
    absent("Prefer", "PREFER", "", "(null)"),
    absent("Profile", "PROFILE", "", "NotSet"),
    absent("Reboot", "REBOOT", "", "0"),
    absent("ResizeTime", "RESIZE_TIME", "", "N/A"),
    absent("%z SCT", "S:C:T", "", "*:*:*"),
    absent("SegmentSize", "SEGMENT_SIZE", "", "N/A"),
    absent("%s SelectJobInfo", "", "", ""),
    absent("SiblingsActive", "ACTIVE_SIBLINGS", "", "NA"),
    absent("SiblingsActiveRaw", "ACTIVE_SIBLINGS_RAW", "", "NA"),
    absent("SiblingsViable", "VIABLE_SIBLINGS", "", "NA"),
    // Slurm's spelling.
    absent("SiblingsViableRaw", "VIALBLE_SIBLINGS_RAW", "", "NA"),
    absent("SLUID", "SLUID", "", "N/A"),
    absent("%H Sockets", "SOCKETS_PER_NODE", "", "*"),
    absent("SPerBoard", "SOCKETS_PER_BOARD", "", "0"),
    absent("StdIn", "STDIN", "", "/dev/null"),
    absent("%J Threads", "THREADS_PER_CORE", "", "*"),
    absent("tres-bind", "TRES_BIND", "", "N/A"),
    absent("tres-freq", "TRES_FREQ", "", "N/A"),
    absent("tres-per-socket", "TRES_PER_SOCKET", "", "N/A"),

    // Only for `JOB_RECORD`.
    field("SuspendedAt", "", "", |it| if it.allocation.suspended_since_ms > 0 { Time(it.allocation.suspended_since_ms) } else { text("None") }),
    field("PreSuspend", "", "", |it| number(it.elapsed_seconds().filter(|_| it.allocation.suspended).unwrap_or(0))),
    field("Leader", "", "", |it| it.component().map_or(Missing, |_| number(it.job.number))),
    field("Offset", "", "", |it| it.component().map_or(Missing, number)),
    field("Components", "", "", |it| component_ids(it).map_or(Missing, text)),
    field("Array", "", "", |it| it.indices().map_or(Missing, |_| number(it.job.number))),
    field("Indices", "", "", |it| it.indices().map_or(Missing, text)),
    field("Throttle", "", "", |it| if it.job.summary.throttle > 0 { number(it.job.summary.throttle) } else { Missing }),
    field("Owner", "", "", user_and_id),
    field("OwnerGroup", "", "", |it| owner(it).map_or(Missing, |it| text(format!("{}({})", it.group, it.gid)))),
    field("Derived", "", "", derived_exit),
    field("TaskLayout", "", "", |it| text(format!("{}:0:*:*", it.job.request.tasks_per_node))),
    field("Exit", "", "", exit),
    field("Required", "", "", |it| optional(hostlist::compress(&it.job.request.required_nodes))),
    field("Excluded", "", "", |it| optional(excluded_nodes(it))),
    field("Host", "", "", |it| it.allocation.nodes.first().map_or(Missing, text)),
    field("Switches", "", "", switches),
    field("NodeMemory", "", "", |it| if it.job.request.memory_per_cpu_bytes == 0 { min_memory(it) } else { Missing }),
    field("CpuMemory", "", "", |it| if it.job.request.memory_per_cpu_bytes > 0 { min_memory(it) } else { Missing }),
    field("NodeGpus", "", "", |it| gpus_per_node(it).map_or(Missing, text)),
    field("JobGpus", "", "", |it| gres(it, it.job.request.gpus.into()).map_or(Missing, text)),
    field("TaskGpus", "", "", |it| tres_per_task(it).map_or(Missing, text)),
    field("GpuCpus", "", "", |it| cpus_per_gpu(it).map_or(Missing, text)),
    field("GpuMemory", "", "", |it| memory_per_gpu(it).map_or(Missing, text)),
    field("Why", "", "", |it| raised_signal(it).map_or_else(|| text(it.reason()), |it| text(it.replace(' ', "_")))),
    field("Granted", "", "", |it| if is_allocated(it) { text(tres(it).join(",")) } else { Missing }),
    field("Devices", "", "", |it| placement::total(&it.placements)),
    field("Placements", "", "", |it| placement::lines(&it.placements)),
    field("OutputFile", "", "", |it| output_file(it, false)),
    field("ErrorFile", "", "", error_file),
    field("MailUser", "", "", mail_user),
    field("MailType", "", "", mail_type),
];

/// The template of `scontrol show job`.
pub const JOB_RECORD: &str = "
    JobId=$JobID ArrayJobId=?Array ArrayTaskId=?Indices ArrayTaskThrottle=?Throttle \
        HetJobId=?Leader HetJobOffset=?Offset JobName=$Name
    HetJobIdSet=?Components
    UserId=$Owner GroupId=$OwnerGroup MCS_label=N/A
    Priority=$Priority Nice=$Nice Account=$Account QOS=$QOS WCKey=?WCKey
    JobState=$State Reason=$Why Dependency=$Dependency
    Requeue=?Requeue Restarts=$RestartCnt BatchFlag=?BatchFlag Reboot=0 ExitCode=$Exit
    *DerivedExitCode=$Derived
    RunTime=$TimeUsed TimeLimit=$TimeLimit TimeMin=$MinTime
    SubmitTime=$SubmitTime EligibleTime=$EligibleTime
    AccrueTime=$AccrueTime
    StartTime=$StartTime EndTime=$EndTime Deadline=$Deadline
    SuspendTime=$SuspendedAt SecsPreSuspend=$PreSuspend LastSchedEval=$LastSchedEval Scheduler=Main
    Partition=$Partition AllocNode:Sid=(null):0
    ReqNodeList=$Required ExcNodeList=$Excluded
    NodeList=$NodeList SchedNodeList=?SchedNodes
    BatchHost=?Host
    NumNodes=$NumNodes NumCPUs=$NumCPUs NumTasks=$NumTasks CPUs/Task=$cpus-per-task \
        ReqB:S:C:T=0:0:*:*
    ReqTRES=$tres
    AllocTRES=$Granted
    Socks/Node=* NtasksPerN:B:S:C=$TaskLayout CoreSpec=*
    *JOB_GRES=?Devices
    *?Placements
    MinCPUsNode=$MinCPUs MinMemoryNode=?NodeMemory MinMemoryCPU=?CpuMemory MinTmpDiskNode=$%d
    Features=$Feature DelayBoot=00:00:00
    Reservation=?Reservation
    OverSubscribe=$OverSubscribe Contiguous=0 Licenses=$Licenses LicensesAlloc=$LicensesAlloc \
        Network=(null)
    Command=$Command
    SubmitLine=(null)
    WorkDir=$WorkDir
    SystemComment=?SystemComment
    Comment=?Comment
    StdErr=?ErrorFile
    StdIn=$StdIn
    StdOut=?OutputFile
    Switches=?Switches
    CpusPerTres=?GpuCpus
    MemPerTres=?GpuMemory
    TresPerJob=?JobGpus
    TresPerNode=?NodeGpus
    TresPerTask=?TaskGpus
    MailUser=?MailUser MailType=?MailType";

/// A value that `sacct` leaves blank for steps.
pub(super) fn of_job(row: &Row, value: Value) -> Value {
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

pub(super) fn or_na(value: Option<String>) -> Value {
    text(value.as_deref().unwrap_or("N/A"))
}

fn non_zero(ms: u64, value: fn(u64) -> Value) -> Value {
    if ms == 0 { or_na(None) } else { value(ms) }
}

pub(super) fn bytes(row: &Row, bytes: u64) -> Value {
    Ranked(bytes.into(), 0, size(bytes, row.unit))
}

pub(super) fn recorded(row: &Row, option: &str) -> Value {
    of_job(
        row,
        row.job
            .request
            .recorded
            .get(option)
            .map_or(Missing, optional),
    )
}

pub(super) fn condition(row: &Row, get: fn(&Conditions) -> u64) -> u64 {
    row.job.spec.conditions.as_ref().map_or(0, get)
}

pub(super) fn id(row: &Row) -> Value {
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

pub(super) fn name(row: &Row) -> Value {
    text(row.step.as_ref().map_or(row.job.name(), |it| &it.name))
}

pub(super) fn array_job_id(row: &Row) -> Value {
    number(row.component().map_or(row.job.number, |_| row.numeric_id()))
}

/// The range of a heterogeneous job's ids.
pub(super) fn component_ids(row: &Row) -> Option<String> {
    let first = row.job.number;
    let last = first + u64::from(row.allocation.het_job_size.saturating_sub(1));
    row.component().map(|_| format!("{first}-{last}"))
}

/// A job's user and primary group, as this host knows them.
#[derive(Clone, Debug)]
pub struct Owner {
    /// The user's id.
    pub uid: u32,
    /// The group's id.
    pub gid: u32,
    /// The group's name, or else its id.
    pub group: String,
}

/// `None` if this host does not know the job's user.
pub fn owner(row: &Row) -> Option<Owner> {
    thread_local!(static CACHE: RefCell<BTreeMap<String, Option<Owner>>> = RefCell::default());
    let name = &row.job.spec.user;
    let look_up = || {
        let user = uzers::get_user_by_name(name)?;
        let gid = user.primary_group_id();
        let group = uzers::get_group_by_gid(gid).map(|it| it.name().to_string_lossy().into_owned());
        Some(Owner {
            uid: user.uid(),
            gid,
            group: group.unwrap_or_else(|| gid.to_string()),
        })
    };
    CACHE.with_borrow_mut(|cache| cache.entry(name.clone()).or_insert_with(look_up).clone())
}

fn user_and_id(row: &Row) -> Value {
    let user = &row.job.spec.user;
    owner(row).map_or_else(|| text(user), |it| text(format!("{user}({})", it.uid)))
}

pub(super) fn mail_user(row: &Row) -> Value {
    let spec = &row.job.spec;
    match spec.mail.as_ref().map(|it| it.recipients.as_str()) {
        None => Missing,
        Some("") => text(&spec.user),
        Some(recipients) => text(recipients),
    }
}

pub(super) fn mail_type(row: &Row) -> Value {
    let Some(mail) = &row.job.spec.mail else {
        return Missing;
    };
    let name = |it: MailEvent| it.as_str_name().trim_start_matches("MAIL_EVENT_");
    let names = mail.events().map(name);
    let names: Vec<&str> = names
        .chain(mail.per_element.then_some("ARRAY_TASKS"))
        .collect();
    optional(names.join(","))
}

pub(super) fn is_allocated(row: &Row) -> bool {
    !row.is_pending() && row.element.attempt > 0
}

pub(super) fn nodes(row: &Row) -> Value {
    text(hostlist::compress(&row.allocation.nodes))
}

pub(super) fn expected_nodes(row: &Row) -> Value {
    row.expected
        .as_ref()
        .map_or(Missing, |it| text(hostlist::compress(&it.nodes)))
}

pub(super) fn raised_signal(row: &Row) -> Option<String> {
    let number = row.exit().1;
    (row.reason() == "RaisedSignal")
        .then(|| format!("RaisedSignal:{number}({})", signal::description(number)))
}

fn full_reason(row: &Row) -> String {
    raised_signal(row).unwrap_or_else(|| row.reason().to_owned())
}

fn nodes_or_reason(row: &Row) -> Value {
    match row.state().1 {
        "PD" | "F" | "TO" | "OOM" | "DL" => text(["(", &full_reason(row), ")"].concat()),
        "R" if row.reason() == "NodeDown" => text("(NodeDown)"),
        _ => nodes(row),
    }
}

pub(super) fn excluded_nodes(row: &Row) -> String {
    let tests = row.job.spec.constraints.iter().flat_map(|it| &it.nodes);
    let lists = tests.filter_map(|it| it.strip_prefix("node!="));
    hostlist::compress(&lists.flat_map(|it| it.split('|')).collect::<Vec<_>>())
}

/// The conditions of a blocked job.
pub(super) fn dependency(row: &Row) -> Value {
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
            let status = if summary.failed_dependencies.contains(&position) {
                "(failed)"
            } else if summary.open_dependencies.contains(&position) {
                "(unfulfilled)"
            } else {
                ""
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
pub(super) fn system_comment(row: &Row) -> Value {
    match row.reason() {
        "JobLaunchFailure" | "RaisedSignal" | "OutOfMemory" => optional(&row.element.message),
        _ => Missing,
    }
}

/// Slurm has a pseudo-signal for a job that ran out of memory.
pub(super) fn shown_exit(row: &Row) -> (u32, u32) {
    if row.element.state() == JobState::OutOfMemory {
        (0, 125)
    } else {
        row.exit()
    }
}

pub(super) fn exit(row: &Row) -> Value {
    let (code, signal) = shown_exit(row);
    text(format!("{code}:{signal}"))
}

pub(super) fn derived_exit(row: &Row) -> Value {
    let (code, signal) = row.derived_exit();
    text(format!("{code}:{signal}"))
}

fn requeue(row: &Row) -> Value {
    private(
        row,
        number(row.job.spec.ends.as_ref().is_none_or(|it| !it.no_requeue)),
    )
}

/// The value as given, unless the priority, which is coarser, has been changed since.
pub(super) fn nice(row: &Row) -> i64 {
    let priority = row.job.spec.priority;
    let given = row
        .job
        .request
        .recorded
        .get("nice")
        .filter(|it| values::nice(it) == Ok(priority));
    given
        .and_then(|it| it.parse().ok())
        .unwrap_or(-100 * i64::from(priority))
}

pub(super) fn preempted_ms(row: &Row) -> u64 {
    if row.element.state() == JobState::Evicted {
        row.ended_ms()
    } else {
        0
    }
}

/// A job that waits is considered all the time.
pub(super) fn evaluated_ms(row: &Row) -> u64 {
    if row.may_have_claim() {
        row.job.now_ms
    } else {
        row.element.started_ms.max(row.job.summary.submitted_ms)
    }
}

fn submitted(row: &Row) -> Value {
    Time(
        row.step
            .as_ref()
            .map_or(row.job.summary.submitted_ms, |_| row.element.started_ms),
    )
}

pub(super) fn expected_start(row: &Row) -> u64 {
    if let Some(expected) = &row.expected {
        expected.start_ms
    } else if row.reason() == "BeginTime" {
        condition(row, |it| it.begin_ms)
    } else {
        row.element.started_ms
    }
}

pub(super) fn expected_end(row: &Row) -> Value {
    Time(match (expected_start(row), row.allocation.time_limit_ms) {
        (start @ 1.., limit @ 1..) if row.is_active() => start
            .saturating_add(limit)
            .saturating_add(row.allocation.suspended_ms),
        _ => row.ended_ms(),
    })
}

pub(super) fn elapsed(row: &Row, per_second: u64, value: fn(u64) -> Value) -> Value {
    row.elapsed_seconds()
        .map_or(Missing, |it| value(it.saturating_mul(per_second)))
}

pub(super) fn limit(row: &Row, value: impl FnOnce(u64) -> Value) -> Value {
    let ms = row.allocation.time_limit_ms;
    of_job(row, if ms == 0 { Unlimited } else { value(ms) })
}

fn time_left(row: &Row) -> Value {
    limit(row, |ms| {
        row.elapsed_seconds()
            .map_or(Missing, |it| Span(ms.saturating_sub(it * 1_000)))
    })
}

fn max_nodes(row: &Row) -> Value {
    let requested = if row.is_pending() {
        row.job.request.max_nodes
    } else {
        0
    };
    number(requested.max(row.allocation.node_count))
}

pub(super) fn disk_bytes(row: &Row) -> u64 {
    row.job.spec.shape.as_ref().map_or(0, |it| it.disk_bytes)
}

pub(super) fn cpus_per_task(row: &Row) -> u64 {
    row.job
        .spec
        .slurm
        .as_ref()
        .map_or(row.cpus(), |it| it.cpus_per_task.max(1).into())
}

pub(super) fn min_cpus(row: &Row) -> u64 {
    let request = &row.job.request;
    let for_tasks = cpus_per_task(row) * u64::from(request.tasks_per_node.max(1));
    for_tasks.max(request.min_cpus_per_node.into())
}

fn switches(row: &Row) -> Value {
    let (max, seconds) = (
        row.job.spec.max_switches,
        row.job.spec.switch_wait_ms / 1000,
    );
    let (hours, minutes) = (seconds / 3600, seconds / 60 % 60);
    match max {
        0 => Missing,
        _ => text(format!("{max}@{hours:02}:{minutes:02}:{:02}", seconds % 60)),
    }
}

fn min_memory(row: &Row) -> Value {
    bytes(row, min_memory_bytes(row))
}

pub(super) fn min_memory_bytes(row: &Row) -> u64 {
    let requested = row.job.spec.slurm.as_ref();
    let requested = requested.map(|it| it.memory_per_node_bytes.unwrap_or(it.memory_per_cpu_bytes));
    requested.unwrap_or(row.allocation.memory_bytes)
}

pub(crate) fn license_counts(row: &Row) -> impl Iterator<Item = (&str, u64)> {
    let counted = row.job.spec.shape.iter().flat_map(|it| &it.counted);
    counted.filter_map(|it| Some((it.kind.strip_prefix("count/")?, it.amount?)))
}

pub(super) fn licenses(row: &Row) -> Value {
    let named = license_counts(row).map(|(name, count)| format!("{name}:{count}"));
    optional(named.collect::<Vec<_>>().join(","))
}

pub(super) fn allocated_licenses(row: &Row) -> Value {
    if is_allocated(row) {
        licenses(row)
    } else {
        Missing
    }
}

const GPU: &str = "gres/gpu";

fn typed_gpu(row: &Row) -> String {
    match row.job.gpu_type() {
        "" => GPU.to_owned(),
        model => format!("{GPU}:{model}"),
    }
}

pub(super) fn cpus_per_gpu(row: &Row) -> Option<String> {
    let cpus = row.job.request.cpus_per_gpu;
    (cpus > 0).then(|| format!("{}:{cpus}", GPU))
}

pub(super) fn memory_per_gpu(row: &Row) -> Option<String> {
    let mebibytes = row.job.request.memory_per_gpu_bytes >> 20;
    (mebibytes > 0).then(|| format!("{}:{mebibytes}", GPU))
}

pub(super) fn gres(row: &Row, count: u64) -> Option<String> {
    (count > 0).then(|| format!("{}:{count}", typed_gpu(row)))
}

pub(super) fn tres_per_task(row: &Row) -> Option<String> {
    let (cpus, gpus) = (row.job.request.cpus_per_task, row.job.request.gpus_per_task);
    let cpus = (cpus > 0).then(|| format!("cpu={cpus}"));
    let gpus = (gpus > 0).then(|| format!("{}={gpus}", typed_gpu(row)));
    cpus.into_iter().chain(gpus).reduce(|a, b| a + "," + &b)
}

pub(super) fn gpus_per_node(row: &Row) -> Option<String> {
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

/// The trackable resources.
pub(super) fn tres(row: &Row) -> Vec<String> {
    let all = &row.allocation;
    let mut parts = vec![
        format!("cpu={}", row.cpus()),
        format!(
            "mem={}",
            size(all.memory_bytes, row.unit.filter(|_| all.memory_bytes > 0))
        ),
        format!("node={}", all.node_count),
        format!("billing={}", row.billing()),
        format!("gres/gpu={}", all.gpu_milli.div_ceil(1_000)),
    ];
    parts.retain(|it| !it.ends_with("=0"));
    parts
}

/// What a row that has not ended counts against limits: `queued`, `jobs` and TRES, in Slurm's units.
pub fn counted(row: &Row) -> Vec<(String, u64)> {
    let (all, mut amounts) = (
        &row.allocation,
        vec![("queued".to_owned(), row.members.len() as u64)],
    );
    if row.is_running() {
        let gpus = all.gpu_milli.div_ceil(1_000);
        let held = [
            ("jobs", 1),
            ("cpu", row.cpus()),
            ("mem", all.memory_bytes >> 20),
            ("node", all.node_count.into()),
            ("gres/gpu", gpus),
        ];
        amounts.extend(held.map(|it| (it.0.to_owned(), it.1)));
        amounts.push((format!("gres/gpu:{}", row.job.request.gpu_type), gpus));
        amounts.extend(license_counts(row).map(|it| (format!("license/{}", it.0), it.1)));
    }
    amounts
}

pub(super) fn command(row: &Row) -> Value {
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

/// Slurm names no error file if errors go to the output file.
fn pattern(row: &Row, is_error: bool) -> Option<&String> {
    let files = row.job.spec.files.as_ref()?;
    Some(if is_error {
        &files.error
    } else {
        &files.output
    })
    .filter(|it| !it.is_empty() && row.step.is_none())
}

fn absolute(row: &Row, name: &str) -> Value {
    text(
        Path::new(&row.job.spec.working_directory)
            .join(name)
            .to_string_lossy(),
    )
}

/// As in Slurm, the default is shown without a directory.
pub(super) fn output_pattern(row: &Row, is_error: bool) -> Value {
    match pattern(row, is_error).map(String::as_str) {
        None => Missing,
        Some(default @ ("slurm-%j.out" | "slurm-%A_%a.out")) => text(default),
        Some(given) => absolute(row, given),
    }
}

fn listed_output(row: &Row, is_error: bool) -> Value {
    if row.expands_patterns {
        output_file(row, is_error)
    } else {
        output_pattern(row, is_error)
    }
}

/// A record that has an output file also has the key for the error file.
fn error_file(row: &Row) -> Value {
    match (pattern(row, true), pattern(row, false)) {
        (None, Some(_)) => text(""),
        _ => output_file(row, true),
    }
}

pub(super) fn output_file(row: &Row, is_error: bool) -> Value {
    let (job, spec) = (&row.job, &row.job.spec);
    let Some(pattern) = pattern(row, is_error) else {
        return Missing;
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
    absolute(row, &name)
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
