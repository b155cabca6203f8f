//! The fields of `sacct` and `sstat`.

use std::sync::LazyLock;

use mete_proto::batch::v1::JobState;

use super::format::Value::{self, Missing, Span, Time};
use super::format::{Field, absent, field, number, optional, size, text};
use super::job::Row;
use super::job_fields::{
    JOB, bytes, derived_exit, elapsed, exit, id, is_allocated, licenses, limit, nodes, of_job, tres,
};
use crate::time;

/// The fields of `sacct`.
pub static ACCOUNTING: LazyLock<Vec<Field<Row>>> =
    LazyLock::new(|| [JOB, RECORD, USAGE, LATER].concat());

/// The fields of `sstat`.
pub static STATISTICS: LazyLock<Vec<Field<Row>>> = LazyLock::new(|| {
    [
        RUNNING,
        USAGE,
        &[
            field("", "", "AllocTRES%10", sorted_tres),
            absent("", "", "SLUID%14", ""),
        ],
    ]
    .concat()
});

#[rustfmt::skip]
const LATER: &[Field<Row>] = &[
    field("", "", "Planned%10", |it| waited(it, 1_000, Span)),
    field("", "", "PlannedCPU%10", |it| waited(it, it.cpus() * 1_000, Span)),
    field("", "", "PlannedCPURAW%13", |it| waited(it, it.cpus(), number)),
    field("", "", "Licenses%10", |it| of_job(it, licenses(it))),
    field("", "", "QOSREQ%10", |it| of_job(it, text(&it.job.request.qos))),
    field("", "", "ReqReservation%20", |it| of_job(it, text(&it.job.spec.reservation))),
    field("", "", "StdIn%20", |it| of_job(it, text("/dev/null"))),
    absent("", "", "Extra%14 FailedNode%8 OriginalSLUID%14 SegmentSize%11 SLUID%14", ""),
];

#[rustfmt::skip]
const RECORD: &[Field<Row>] = &[
    field("", "", "State%10", |it| text(it.accounting_state().0)),
    field("", "", "ExitCode%8", accounting_exit),
    field("", "", "DerivedExitCode%15", |it| of_job(it, derived_exit(it))),
    field("", "", "Start%19", |it| if it.is_active() || is_allocated(it) { Time(it.element.started_ms) } else { text("None") }),
    field("", "", "End%19", |it| Time(it.ended_ms())),
    field("", "", "ElapsedRaw%10", |it| elapsed(it, 1, number)),
    field("", "", "CPUTime%10", |it| elapsed(it, it.allocation.cpu_milli, Span)),
    field("", "", "CPUTimeRAW%10", |it| elapsed(it, it.allocation.cpu_milli, |ms| number(ms / 1_000))),
    field("", "", "TimelimitRaw%10", |it| limit(it, |ms| number(ms.div_ceil(60_000)))),
    field("", "", "Suspended%10", |it| Span(it.allocation.suspended_ms)),
    field("", "", "Reserved%10", |it| waited(it, 1_000, Span)),
    field("", "", "ResvCPU%10", |it| waited(it, it.cpus() * 1_000, Span)),
    field("", "", "ResvCPURAW%10", |it| waited(it, it.cpus(), number)),
    field("", "", "TotalCPU%10", cpu_used),
    field("", "", "NodeList%15", |it| if is_allocated(it) { nodes(it) } else { text("None assigned") }),
    field("", "", "AllocCPUS%10 NCPUS%10", |it| number(if is_allocated(it) { it.cpus() } else { 0 })),
    field("", "", "AllocNodes%10", |it| number(if is_allocated(it) { it.allocation.node_count } else { 0 })),
    field("", "", "ReqMem%10", |it| of_job(it, bytes(it, it.allocation.memory_bytes))),
    field("", "", "AllocTRES%10", |it| if is_allocated(it) { sorted_tres(it) } else { Missing }),
    field("", "", "ReqTRES%10", |it| of_job(it, sorted_tres(it))),

    absent("", "", "SystemCPU%10 UserCPU%10", "00:00:00"),
    absent("", "", "AdminComment%15 BlockID%16 Container%19 DBIndex%10 Flags%19 Layout%9 McsLabel%12", ""),
    absent("", "", "QOSRAW%6 ReservationId%8 SubmitLine%20 WCKeyID%10 AveDiskRead%14 AveDiskWrite%14", ""),
];

#[rustfmt::skip]
const RUNNING: &[Field<Row>] = &[
    field("", "", "JobID%-12", id),
    field("", "", "Nodelist%20", nodes),
    absent("", "", "Pids%20 AveDiskRead%12 AveDiskWrite%12", ""),
];

/// mete measures a step on each node and not each task, so only a single task has a minimum.
#[rustfmt::skip]
const USAGE: &[Field<Row>] = &[
    field("", "", "NTasks%8", |it| it.step.as_ref().map_or(Missing, |_| number(it.allocation.tasks))),
    field("", "", "MaxRSS%10", memory_peak),
    field("", "", "AveRSS%10", |it| average(it).1.map_or(Missing, |peak| bytes(it, peak))),
    field("", "", "AveCPU%10", |it| average(it).0.map_or(Missing, Span)),
    field("", "", "MinCPU%10", |it| of_only_task(it, total(it).0.map_or(Missing, Span))),
    field("", "", "MaxRSSNode%10", |it| total(it).1.map_or(Missing, |_| only_node(it))),
    field("", "", "MaxRSSTask%10", |it| of_only_task(it, total(it).1.map_or(Missing, |_| number(0)))),
    field("", "", "MinCPUNode%10", |it| total(it).0.map_or(Missing, |_| only_node(it))),
    field("", "", "MinCPUTask%10", |it| of_only_task(it, total(it).0.map_or(Missing, |_| number(0)))),
    field("", "", "TRESUsageInTot%14", |it| tres_usage(it, total(it))),
    field("", "", "TRESUsageInAve%14", |it| tres_usage(it, average(it))),
    field("", "", "TRESUsageInMax%14", |it| tres_usage(it, maximum(it))),
    field("", "", "TRESUsageInMin%14", |it| of_only_task(it, tres_usage(it, total(it)))),

    absent("", "", "ReqCPUFreq%10 ReqCPUFreqGov%13 ReqCPUFreqMax%13 ReqCPUFreqMin%13", "Unknown"),
    absent("", "", "AveCPUFreq%10 AvePages%10 AveVMSize%10 ConsumedEnergy%14 ConsumedEnergyRaw%17", ""),
    absent("", "", "MaxDiskRead%12 MaxDiskReadNode%15 MaxDiskReadTask%15", ""),
    absent("", "", "MaxDiskWrite%12 MaxDiskWriteNode%16 MaxDiskWriteTask%16", ""),
    absent("", "", "MaxPages%8 MaxPagesNode%12 MaxPagesTask%14 MaxVMSize%10 MaxVMSizeNode%14 MaxVMSizeTask%14", ""),
    absent("", "", "TRESUsageInMaxNode%18 TRESUsageInMaxTask%18 TRESUsageInMinNode%18 TRESUsageInMinTask%18", ""),
    absent("", "", "TRESUsageOutAve%15 TRESUsageOutMax%15 TRESUsageOutMin%15 TRESUsageOutTot%15", ""),
    absent("", "", "TRESUsageOutMaxNode%19 TRESUsageOutMaxTask%19 TRESUsageOutMinNode%19 TRESUsageOutMinTask%19", ""),
];

/// For a job that was stopped, `sacct` has the script's status only in the batch step.
pub(super) fn hides_exit(row: &Row) -> bool {
    matches!(row.element.state(), JobState::Cancelled | JobState::Timeout) && row.step.is_none()
}

fn accounting_exit(row: &Row) -> Value {
    if hides_exit(row) {
        text("0:0")
    } else {
        exit(row)
    }
}

fn waited(row: &Row, per_second: u64, value: fn(u64) -> Value) -> Value {
    let seconds = row.waited_seconds(row.eligible_ms());
    of_job(row, value(seconds.saturating_mul(per_second)))
}

fn sorted_tres(row: &Row) -> Value {
    let mut parts = tres(row);
    parts.sort();
    text(parts.join(","))
}

fn cpu_used(row: &Row) -> Value {
    match row.usage().cpu_ms.unwrap_or(0) {
        ms @ 1..3_600_000 => text(format!("{}.{:03}", &time::clock(ms)[3..], ms % 1_000)),
        ms => Span(ms),
    }
}

/// A job without a script has no batch step to show its peak.
fn memory_peak(row: &Row) -> Value {
    let peak = row.usage().task_memory_bytes;
    if peak > 0 && (row.step.is_some() || row.job.is_interactive()) {
        bytes(row, peak)
    } else {
        Missing
    }
}

/// CPU time and memory, where they are known.
pub(super) type Amounts = (Option<u64>, Option<u64>);

/// What all tasks of a step used.
pub(super) fn total(row: &Row) -> Amounts {
    row.step.as_ref().map_or((None, None), |it| {
        let memory = it.usage.memory_bytes;
        (it.usage.cpu_ms, (memory > 0).then_some(memory))
    })
}

pub(super) fn average(row: &Row) -> Amounts {
    let (cpu, memory) = total(row);
    let tasks = u64::from(row.allocation.tasks.max(1));
    (cpu.map(|it| it / tasks), memory.map(|it| it / tasks))
}

pub(super) fn maximum(row: &Row) -> Amounts {
    let (cpu, memory) = total(row);
    (
        cpu.filter(|_| row.allocation.tasks == 1),
        memory.map(|_| row.usage().task_memory_bytes),
    )
}

fn of_only_task(row: &Row, value: Value) -> Value {
    if row.allocation.tasks == 1 {
        value
    } else {
        Missing
    }
}

fn only_node(row: &Row) -> Value {
    match &row.allocation.nodes[..] {
        [node] => text(node),
        _ => Missing,
    }
}

fn tres_usage(row: &Row, (cpu, memory): Amounts) -> Value {
    let cpu = cpu.map(|it| format!("cpu={}", time::clock(it)));
    let memory = memory.map(|it| format!("mem={}", size(it, row.unit)));
    optional(cpu.into_iter().chain(memory).collect::<Vec<_>>().join(","))
}
