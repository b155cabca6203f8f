//! The fields of a running step in `squeue --steps` and `scontrol show step`.

use super::cluster;
use super::format::Value::{Missing, Span, Time};
use super::format::{Field, absent, field, number, text};
use super::job::Row;
use super::job_fields::{
    array_job_id, elapsed, gpus_per_node, gres, id, name, nodes, or_na, owner, tres,
};

/// The fields of a running step.
#[rustfmt::skip]
pub const STEP: &[Field<Row>] = &[
    field("%i StepID", "STEPID", "", id),
    field("JobID", "JOB_ID", "", |it| number(it.numeric_id())),
    field("ArrayJobID", "ARRAY_JOB_ID", "", |it| it.indices().map_or(number(0), |_| array_job_id(it))),
    field("ArrayTaskID", "ARRAY_TASK_ID", "", |it| or_na(it.indices())),
    field("%j StepName", "NAME", "", name),
    field("StepState", "STATE", "", |it| text(it.accounting_state().0)),
    field("Cluster", "CLUSTER", "", |_| text(cluster::name())),
    field("%P Partition", "PARTITION", "", |it| text(it.partition())),
    field("%u UserName", "USER", "", |it| text(&it.job.spec.user)),
    field("%U UserID", "UID", "", |it| owner(it).map_or(Missing, |it| number(it.uid))),
    field("%S StartTime", "START_TIME", "", |it| Time(it.element.started_ms)),
    field("%M TimeUsed", "TIME", "", |it| elapsed(it, 1_000, Span)),
    field("%N Nodes", "NODELIST", "", nodes),
    field("%A NumTasks", "TASKS", "", |it| number(it.allocation.tasks)),
    field("NumNodes", "NODES", "", |it| number(it.allocation.node_count)),
    field("NumCPUs", "NUM_CPUS", "", |it| number(it.cpus())),
    // Slurm's headers.
    field("%b tres-per-node", "TRES_PER_JOB", "", |it| gpus_per_node(it).map_or(Missing, text)),
    field("tres-per-step tres-per-job", "TRES_PER_STEP", "", |it| gres(it, it.allocation.gpu_milli / 1_000).map_or(Missing, text)),

    absent("%l TimeLimit", "TIME_LIMIT", "", "UNLIMITED"),
    absent("Container", "CONTAINER", "", "(null)"),
    absent("ContainerID", "CONTAINERID", "", "(null)"),
    absent("CPUFreq", "CPU_FREQ", "", "Unknown-Unknown:Unknown"),
    absent("cpus-per-tres", "CPUS_PER_TRES", "", "(null)"),
    absent("mem-per-tres", "MEM_PER_TRES", "", "(null)"),
    absent("Network", "NETWORK", "", "(null)"),
    absent("ResvPort ResvPorts", "RESERVED_PORTS", "", "(null)"),
    absent("StdErr", "STDERR", "", ""),
    absent("StdIn", "STDIN", "", ""),
    absent("StdOut", "STDOUT", "", ""),
    absent("tres-bind", "TRES_BIND", "", "(null)"),
    absent("tres-freq", "TRES_FREQ", "", "(null)"),
    absent("tres-per-socket", "TRES_PER_SOCKET", "", "(null)"),
    absent("tres-per-task", "TRES_PER_TASK", "", "(null)"),

    // Only for `STEP_RECORD`.
    field("Tres", "", "", |it| text(tres(it).join(","))),
];

/// The template of `scontrol show step`.
pub const STEP_RECORD: &str = "
    StepId=$StepID UserId=$UserID StartTime=$StartTime TimeLimit=$TimeLimit
    State=$StepState Partition=$Partition NodeList=$Nodes
    Nodes=$NumNodes CPUs=$NumCPUs Tasks=$NumTasks Name=$StepName Network=(null)
    TRES=$Tres
    ResvPorts=(null)
    CPUFreqReq=Default Dist=Unknown
    SrunHost:Pid=(null):0
    TresPerNode=?tres-per-node";
