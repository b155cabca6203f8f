//! The keys that the policy has no place for. In these lists, a final `*` matches any ending.

use super::limits::short_name;
use super::setting::{Outcome, Section, Setting};

/// The global keys that do not concern scheduling.
const GLOBAL: &str = "
    AccountingStorageBackupHost AccountingStorageExternalHost AccountingStorageHost
    AccountingStorageLoc AccountingStorageParameters AccountingStoragePass AccountingStoragePort
    AccountingStorageTRES AccountingStorageType AccountingStorageUser AccountingStore* AcctGather*
    Auth* Backup* BatchStartTimeout Bcast* CacheGroups Cert* CheckpointType ClusterName
    CommunicationParameters CompleteWait Control* CoreSpecPlugin CpuFreq* CredType CryptoType
    DataParserParameters DebugFlags DefaultStorage* EioTimeout EpilogMsgTime EpilogTimeout
    ExtSensors* FastSchedule FirstJobId GetEnvTimeout GpuFreqDef GresTypes GroupUpdate* HashPlugin
    HttpParserType InactiveLimit JobAcctGather* JobCheckpointDir JobComp*
    JobCredential* JobFileAppend KeepAliveTime KillOnBadExit Launch*
    LogTimeFormat MaxBatchRequeue MaxDBDMsgs MaxJobId MaxNodeCount MaxStepCount
    MemLimitEnforce MessageTimeout MetricsType MinJobAge Mpi* MsgAggregationParams
    PluginDir PrEp* PriorityCalcPeriod ProctrackType PrologEpilogTimeout PrologFlags PrologTimeout
    Propagate* RebootProgram ReconfigFlags ResumeFailProgram ResumeRate ResumeTimeout
    ReturnToService RoutePlugin SbcastParameters SchedulerAuth SchedulerPort
    SchedulerRootFilter SchedulerTimeSlice SlurmSched* SlurmUser Slurmctld* Slurmd* SrunPortRange
    StateSaveLocation SuspendExc* SuspendRate SuspendTimeout SwitchParameters SwitchType
    TCPTimeout TLS* TaskPlugin* TmpFS TrackWCKey TreeWidth Unkillable* UrlParserType
    VSizeFactor WaitTime X11Parameters";

/// Agents detect the hardware and report their addresses.
const NODE: &str = "
    BcastAddr Boards CPUs CoresPerSocket CpuBind Gres NodeAddr Port Procs RealMemory Reason Sockets
    SocketsPerBoard ThreadsPerCore TmpDisk";

const PARTITION: &str = "CpuBind ResumeTimeout SuspendTimeout";

const DATABASE: &str = "
    Classification Comment DefaultWCKey Descr Description ID Organization WCKeys";

/// The values that switch most features off.
const OFF: &str = "no 0 none false -1 00:00:00";

/// Keys, the values with which they do nothing, and why they are not carried over.
type Gap = (&'static str, &'static str, &'static str);

const NO_EQUIVALENT: &str = "mete has no equivalent";
const POWER: &str = "mete does not power nodes up or down";

const GLOBAL_GAPS: &[Gap] = &[
    (
        "JobSubmitPlugins CliFilter*",
        OFF,
        "rewrite the plugin's rules as a submit hook",
    ),
    (
        "Prolog Epilog",
        OFF,
        "set it as the agents' prolog or epilog",
    ),
    (
        "UsePAM",
        OFF,
        "jobs open no PAM session, so they get neither the limits of pam_limits nor its other effects",
    ),
    (
        "JobContainerType NamespaceType",
        OFF,
        "jobs share the node's /tmp unless the agents' settings give each its own",
    ),
    (
        "InteractiveStepOptions SallocDefaultCommand",
        OFF,
        "salloc opens the user's shell, which is on the job's first node only with slurm.interactive_step",
    ),
    ("HealthCheck*", OFF, "set up the agents' health check"),
    (
        "PrologSlurmctld EpilogSlurmctld Srun* TaskProlog TaskEpilog",
        OFF,
        "mete runs only the agents' prolog and epilog",
    ),
    ("SchedulerType", "sched/backfill", "mete always backfills"),
    (
        "SchedulerParameters",
        OFF,
        "mete's scheduler has other settings, such as a role's reserve_depth",
    ),
    (
        "PriorityWeightJobSize PriorityWeightTRES PriorityFavorSmall",
        OFF,
        "a job's size does not affect its priority",
    ),
    (
        "PriorityWeightAssoc",
        OFF,
        "give users a weight or priority instead",
    ),
    ("PriorityMaxAge", "", "age counts without a limit"),
    (
        "PriorityUsageResetPeriod",
        OFF,
        "usage decays and is never reset",
    ),
    (
        "PriorityFlags PriorityParameters PrioritySiteFactor*",
        OFF,
        "mete has one way to measure usage and order jobs",
    ),
    ("FairShareDampeningFactor", "1", NO_EQUIVALENT),
    (
        "JobRequeue",
        "1",
        "jobs are requeued unless they have --no-requeue",
    ),
    ("RequeueExit*", OFF, "set retries for each job"),
    ("MaxTasksPerNode", "512", NO_EQUIVALENT),
    (
        "PrivateData",
        OFF,
        "a secure cluster hides only other users' commands, paths and comments",
    ),
    (
        "Resv*",
        OFF,
        "the calendar runs no scripts, and jobs outlast their bookings",
    ),
    ("SuspendProgram ResumeProgram Power*", OFF, POWER),
    ("PlugStackConfig", OFF, "mete runs no SPANK plugins"),
    (
        "TopologyPlugin",
        "none topology/default topology/flat",
        NO_EQUIVALENT,
    ),
    (
        "AllowSpecResourcesUsage BurstBuffer* DependencyParameters FederationParameters MCS*
         NodeFeaturesPlugins PreemptParameters ScronParameters TopologyParam",
        OFF,
        NO_EQUIVALENT,
    ),
];

const NODE_GAPS: &[Gap] = &[
    (
        "Weight",
        "0 1",
        "placement has no preference by node weight",
    ),
    (
        "State",
        "unknown idle up",
        "nodes serve once their agents register; see `mete node deactivate`",
    ),
    (
        "CoreSpecCount CpuSpecList MemSpecLimit",
        OFF,
        "set the agents' reserved_cpus and reserved_memory",
    ),
    (
        "RestrictedCoresPerGPU TRESWeights Topology",
        OFF,
        NO_EQUIVALENT,
    ),
];

const PARTITION_GAPS: &[Gap] = &[
    ("AllocNodes", "all", "jobs can be submitted from any host"),
    (
        "Alternate",
        OFF,
        "a job can name several partitions instead",
    ),
    (
        "ExclusiveUser ExclusiveTopo",
        OFF,
        "only whole_nodes keeps other users off a job's nodes",
    ),
    ("Hidden", OFF, "every partition is listed"),
    (
        "LLN",
        OFF,
        "placement does not prefer the least loaded node",
    ),
    ("PowerDownOnIdle", OFF, POWER),
    (
        "MaxCPUsPerSocket SelectTypeParameters Topology",
        "unlimited infinite none",
        NO_EQUIVALENT,
    ),
];

/// These use the spelling of [`short_name`].
const DATABASE_GAPS: &[Gap] = &[
    (
        "GrpTRESMin* GrpCPUMin* GrpWall",
        "-1",
        "mete has no budgets of time",
    ),
    (
        "GrpTRESRunMin* GrpCPURunMin* MaxTRESRunMin* MaxTRESMin* MaxCPUMin*",
        "-1",
        "mete does not limit the product of resources and time",
    ),
    ("GrpJobsAccrue MaxJobsAccrue*", "-1", "all waiting jobs age"),
    (
        "AdminLevel Coordinator",
        OFF,
        "grant rights with `mete access`",
    ),
    ("Priority", OFF, "give users a weight or priority instead"),
    ("UsageFactor", "1", "usage counts alike under every QOS"),
    (
        "LimitFactor",
        "1 -1",
        "a QOS cannot scale the limits of roles",
    ),
    ("UsageThres* MinPrioThres*", OFF, NO_EQUIVALENT),
];

/// These occur in several sections.
const COMMON_GAPS: &[Gap] = &[
    ("OverTimeLimit", OFF, "jobs end at their time limit"),
    (
        "PreemptExemptTime",
        OFF,
        "a higher band preempts jobs of any age",
    ),
    ("SuspendTime", "-1 none infinite 0", POWER),
];

fn has_key(list: &str, key: &str) -> bool {
    list.to_lowercase()
        .split_whitespace()
        .any(|it| match it.strip_suffix('*') {
            Some(prefix) => key.starts_with(prefix),
            None => key == it,
        })
}

/// Also `none` for `mcs/none`, and `1` for `1.000000`.
fn has_value(list: &str, value: &str) -> bool {
    let value = value.to_lowercase();
    let value = if value.ends_with("/none") {
        "none"
    } else {
        &value
    };
    let is_equal =
        |it: &str| it == value || it.parse::<f64>().is_ok_and(|it| value.parse() == Ok(it));
    value.is_empty() || list.split_whitespace().any(is_equal)
}

/// The outcome of a key that no translator uses, and the reason; `None` if it is unknown.
pub(super) fn classify(setting: &Setting) -> Option<(Outcome, &'static str)> {
    let mut key = setting.key.to_lowercase();
    let (irrelevant, gaps): (&str, &[Gap]) = match setting.section {
        Section::Global => (GLOBAL, GLOBAL_GAPS),
        Section::Node => (NODE, NODE_GAPS),
        Section::Partition => (PARTITION, PARTITION_GAPS),
        Section::NodeState => ("FrontendAddr Port Reason State", &[]),
        Section::Switch => ("LinkSpeed", &[]),
        Section::Topology => ("", &[("BlockSizes", "", NO_EQUIVALENT)]),
        Section::NodeSet | Section::Parent => ("", &[]),
        Section::Cluster | Section::Account | Section::User | Section::Qos => {
            key = short_name(&key);
            (DATABASE, DATABASE_GAPS)
        }
    };
    if has_key(irrelevant, &key) {
        return Some((Outcome::Irrelevant, ""));
    }
    let (_, off, reason) = gaps
        .iter()
        .chain(COMMON_GAPS)
        .find(|it| has_key(it.0, &key))?;
    Some(if has_value(off, &setting.value) {
        (Outcome::Irrelevant, "")
    } else {
        (Outcome::NotCarried, reason)
    })
}
