//! The keys that the policy has no place for. In these lists, a final `*` matches any ending.

use super::limits::short_name;
use super::setting::{Outcome, Section, Setting};

/// The global keys that users do not notice, unless a list of gaps has them.
const GLOBAL: &str = "
    AccountingStorageBackupHost AccountingStorageExternalHost AccountingStorageHost
    AccountingStorageLoc AccountingStorageParameters AccountingStoragePass AccountingStoragePort
    AccountingStorageTRES AccountingStorageType AccountingStorageUser AccountingStore* AcctGather*
    Auth* Backup* BatchStartTimeout Bcast* CacheGroups Cert* CommunicationParameters CompleteWait
    Control* CoreSpecPlugin CpuFreqGovernors CredType CryptoType DataParserParameters DebugFlags
    DefaultStorage* EioTimeout EpilogMsgTime ExtSensors* FastSchedule GetEnvTimeout GresTypes
    GroupUpdate* HashPlugin HttpParserType JobAcctGather* JobCheckpointDir JobComp* JobCredential*
    KeepAliveTime Launch* LogTimeFormat MaxDBDMsgs MaxNodeCount MessageTimeout MetricsType
    MsgAggregationParams PluginDir PrEp* PriorityCalcPeriod ProctrackType PrologFlags ReconfigFlags
    ResumeFailProgram ResumeRate ResumeTimeout RoutePlugin SbcastParameters SchedulerAuth
    SchedulerPort SchedulerRootFilter SchedulerTimeSlice SlurmSched* SlurmUser Slurmctld* Slurmd*
    SrunPortRange StateSaveLocation SuspendExc* SuspendRate SuspendTimeout SwitchParameters
    TCPTimeout TLS* TreeWidth Unkillable* UrlParserType X11Parameters";

/// Agents detect the hardware and report their addresses.
const NODE: &str = "
    BcastAddr Boards CPUs CoresPerSocket Gres NodeAddr Port Procs RealMemory Reason Sockets
    SocketsPerBoard ThreadsPerCore TmpDisk";

const PARTITION: &str = "ResumeTimeout SuspendTimeout";

const DATABASE: &str = "
    Classification Comment Descr Description ID Organization WCKeys";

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
        "PrologSlurmctld EpilogSlurmctld SrunProlog SrunEpilog TaskProlog TaskEpilog",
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
        "PriorityParameters PrioritySiteFactor*",
        OFF,
        "mete has one way to measure usage and order jobs",
    ),
    ("FairShareDampeningFactor", "1", "past usage counts in full"),
    ("RequeueExit*", OFF, "set retries for each job"),
    (
        "MaxTasksPerNode",
        "512",
        "jobs may put more tasks on a node",
    ),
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
        "GrpWall",
        "-1",
        "a budget counts billed time, so the sum of run times has no limit",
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
    ("DefaultWCKey", "", "jobs have a wckey only with --wckey"),
    (
        "LimitFactor",
        "1 -1",
        "a QOS cannot scale the limits of roles",
    ),
    ("UsageThres* MinPrioThres*", OFF, NO_EQUIVALENT),
];

/// Keys that do not affect scheduling, but what jobs do or what users see of them.
#[rustfmt::skip]
const JOB_GAPS: &[Gap] = &[
    ("AccountingStoreFlags", "job_comment", "the history keeps a job's comment, but not its script or environment"),
    ("AcctGatherEnergyType AcctGatherProfileType", OFF, "sacct shows no energy, and --profile is ignored"),
    ("CheckpointType", OFF, "jobs must save their own state"),
    ("CpuBind TaskPluginParam", OFF, "tasks are bound to CPUs only with -c or --cpu-bind"),
    ("CpuFreqDef GpuFreqDef", OFF, "jobs run at the frequencies that their nodes have"),
    ("InactiveLimit", OFF, "the job of an srun or salloc ends when that command is gone, not after this time"),
    ("JobAcctGatherParams MemLimitEnforce", OFF, "a job is killed when its cgroup exceeds the memory that it has asked for"),
    ("JobCompType", OFF, "no log or script learns of ended jobs; read the job history"),
    ("MaxBatchRequeue", "5", "mete has its own bound on the attempts of a job that fails to start"),
    ("MaxJobId", "67043328", "job ids never wrap around"),
    ("MaxStepCount", "40000", "jobs may have more steps"),
    ("MinJobAge", "300", "squeue lists ended jobs for 300 seconds"),
    ("MpiDefault", "none pmi2 pmix pmix_v3 pmix_v4 pmix_v5", "srun offers only PMI-1, PMI-2 and PMIx"),
    ("MpiParams", OFF, "steps get no reserved ports"),
    ("PrologEpilogTimeout PrologTimeout EpilogTimeout", "", "the agents' own timeout applies, after which the script has failed"),
    ("PropagatePrioProcess", OFF, "tasks do not inherit the submitter's nice value"),
    ("PropagateResourceLimits*", "", "jobs inherit the submitter's CORE, FSIZE, NOFILE and STACK limits, unless --propagate names others"),
    ("RebootProgram", OFF, "--reboot is ignored"),
    ("ReturnToService", "2", "a lost node takes jobs again as soon as its agent is back"),
    ("SlurmdTimeout", "", "a job with several nodes loses its attempt when one of their hosts has not answered for five minutes"),
    ("SwitchType", OFF, "jobs get no network resources from this plugin"),
    ("TaskPlugin", "", "the agents' settings decide how jobs are confined, and tasks are bound to CPUs only with -c or --cpu-bind"),
    ("TmpFS", "/tmp", "--tmp counts the disk space that the agent offers, not this directory's"),
    ("TrackWCKey", OFF, "usage is not reported by wckey"),
    ("UnkillableStepProgram", OFF, "no program runs for a task that cannot be killed"),
    ("VSizeFactor", OFF, "virtual memory has no limit"),
    ("WaitTime", OFF, "a step goes on after its first task has ended, unless it has --wait or SLURM_WAIT"),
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
    let mut gaps = gaps.iter().chain(JOB_GAPS).chain(COMMON_GAPS);
    let Some((_, off, reason)) = gaps.find(|it| has_key(it.0, &key)) else {
        return has_key(irrelevant, &key).then_some((Outcome::Irrelevant, ""));
    };
    Some(if has_value(off, &setting.value) {
        (Outcome::Irrelevant, "")
    } else {
        (Outcome::NotCarried, reason)
    })
}
