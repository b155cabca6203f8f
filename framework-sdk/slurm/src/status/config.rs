//! The settings that `scontrol show config` lists: every one of Slurm's, with mete's behaviour
//! in Slurm's terms or else the value of a feature that is turned off.

use mete_model::policy::{Key, Rules};

use super::{MAX_ARRAY_SIZE, MIN_JOB_AGE_SECONDS, cluster};
use crate::time;

/// Programs read these to learn what the cluster can do.
const FIXED: &str = "AccountingStorageEnforce=associations,limits,qos \
    AccountingStorageTRES=cpu,mem,energy,node,billing,fs/disk,vmem,pages,gres/gpu \
    AccountingStorageType=accounting_storage/slurmdbd AccountingStoreFlags=job_comment \
    BOOT_TIME=Unknown CpuFreqDef=Unknown DefMemPerNode=UNLIMITED EnforcePartLimits=ANY \
    GresTypes=gpu HASH_VAL=Match HealthCheckNodeState=ANY JobAcctGatherType=jobacct_gather/cgroup \
    LogTimeFormat=iso8601_ms MaxJobId=4294967293 MaxMemPerNode=UNLIMITED MaxNodeCount=4294967293 \
    MaxStepCount=4294967293 MaxTasksPerNode=65533 MpiDefault=pmix PreemptExemptTime=00:00:00 \
    PreemptType=preempt/qos PriorityType=priority/multifactor PrivateData=none \
    ProctrackType=proctrack/cgroup PropagateResourceLimits=CORE,FSIZE,NOFILE,STACK \
    ReturnToService=2 SchedulerType=sched/backfill SelectType=select/cons_tres \
    SelectTypeParameters=CR_CPU_MEMORY SlurmctldDebug=info SlurmdDebug=info SrunPortRange=0-0 \
    SuspendTime=INFINITE TaskPlugin=task/cgroup,task/affinity TmpFS=/tmp \
    TopologyPlugin=topology/flat";

/// Placeholders, and the settings that have them.
#[rustfmt::skip]
const ABSENT: [(&str, &str); 11] = [
    ("(null)", "AccountingStorageBackupHost AccountingStorageExternalHost AccountingStorageHost \
        AccountingStorageParameters AcctGatherEnergyType AcctGatherFilesystemType \
        AcctGatherInterconnectType AcctGatherProfileType AuthAltParameters AuthAltTypes AuthInfo \
        AuthType BcastExclude BcastParameters BurstBufferType CertgenParameters CertgenType \
        CertmgrParameters CertmgrType CliFilterParameters CliFilterPlugins CommunicationParameters \
        CpuFreqGovernors CredType DataParserParameters DebugFlags DependencyParameters \
        FederationParameters GpuFreqDef HashPlugin HealthCheckProgram HttpParserType \
        InteractiveStepOptions JobAcctGatherParams JobCompHost JobCompLoc JobCompParams \
        JobCompType JobCompUser JobSubmitPlugins LaunchParameters Licenses MailDomain MailProg \
        MCSParameters MCSPlugin MetricsType MpiParams NamespaceType NodeFeaturesPlugins PluginDir \
        PlugStackConfig PreemptParameters PrEpParameters PrEpPlugins PriorityFlags \
        PriorityParameters PrioritySiteFactorParameters PrioritySiteFactorPlugin \
        PriorityWeightTRES PrologFlags PropagateResourceLimitsExcept RebootProgram ReconfigFlags \
        RequeueExit RequeueExitHold ResumeFailProgram ResumeProgram ResvEpilog ResvProlog \
        SchedulerParameters ScronParameters SLURM_CONF SlurmctldAddr SlurmctldLogFile \
        SlurmctldParameters SlurmctldPidFile SlurmctldPrimaryOffProg SlurmctldPrimaryOnProg \
        SlurmctldSyslogDebug SlurmdLogFile SlurmdParameters SlurmdPidFile SlurmdSpoolDir \
        SlurmdSyslogDebug SlurmdUser SlurmSchedLogFile SlurmUser SrunEpilog SrunProlog \
        StateSaveLocation SuspendExcNodes SuspendExcParts SuspendExcStates SuspendProgram \
        SwitchParameters SwitchType TaskEpilog TaskPluginParam TaskProlog TLSParameters TLSType \
        TopologyParam UnkillableStepProgram UrlParserType X11Parameters"),
    ("0", "AccountingStoragePort EioTimeout GroupUpdateForce JobAcctGatherFrequency JobCompPort \
        MaxBatchRequeue MaxDBDMsgs NEXT_JOB_ID PriorityWeightAge PriorityWeightAssoc \
        PriorityWeightFairShare PriorityWeightJobSize PriorityWeightPartition PriorityWeightQOS \
        PrologEpilogTimeout PropagatePrioProcess SlurmctldPort SlurmdPort SlurmSchedLogLevel \
        TreeWidth"),
    ("0 sec", "AcctGatherNodeFreq BatchStartTimeout CompleteWait GroupUpdateTime \
        HealthCheckInterval InactiveLimit MessageTimeout ResumeTimeout SchedulerTimeSlice \
        SlurmctldTimeout SlurmdTimeout SuspendTimeout TCPTimeout UnkillableStepTimeout WaitTime"),
    ("no", "AllowSpecResourcesUsage DisableRootJobs MULTIPLE_SLURMD PriorityFavorSmall TrackWCKey \
        UsePam"),
    ("0 min", "OverTimeLimit ResvOverRun"),
    ("0 nodes/min", "ResumeRate SuspendRate"),
    ("0 usec", "EpilogMsgTime"),
    ("0 percent", "VSizeFactor"),
    ("00:00:00", "PriorityCalcPeriod PriorityMaxAge"),
    ("1", "FairShareDampeningFactor"),
    ("NONE", "PriorityUsageResetPeriod"),
];

/// The settings that come from the cluster.
#[derive(Clone, Debug, Default)]
pub struct Site {
    /// The size of the queue.
    pub max_jobs: u64,
    /// The time between SIGTERM and SIGKILL.
    pub kill_wait_ms: u64,
    /// The half-life of recorded usage.
    pub half_life_ms: Option<u64>,
    /// The masters' addresses.
    pub masters: Vec<String>,
    /// The `[cluster]` table of its policy.
    pub rules: Rules,
}

/// The names and values of all settings, sorted by name.
pub fn settings(site: &Site) -> Vec<(String, String)> {
    let switch = |key, default| u8::from(site.rules.flag(key).unwrap_or(default)).to_string();
    let suspends = site.rules.flag(Key::Suspend) != Some(false);
    let own = [
        (
            "PreemptMode",
            if suspends { "SUSPEND" } else { "REQUEUE" }.to_owned(),
        ),
        (
            "JobDefaults",
            super::partition::job_defaults(&site.rules).unwrap_or("(null)".to_owned()),
        ),
        (
            "FirstJobId",
            site.rules.number(Key::FirstJobId).unwrap_or(1).to_string(),
        ),
        ("JobFileAppend", switch(Key::AppendOutput, false)),
        ("JobRequeue", switch(Key::Requeue, true)),
        ("KillOnBadExit", switch(Key::KillOnBadExit, false)),
        ("ClusterName", cluster::name().to_owned()),
        ("KillWait", format!("{} sec", site.kill_wait_ms / 1_000)),
        ("MaxArraySize", MAX_ARRAY_SIZE.to_string()),
        ("MaxJobCount", site.max_jobs.to_string()),
        ("MinJobAge", format!("{MIN_JOB_AGE_SECONDS} sec")),
        ("SLURM_VERSION", super::RELEASE.to_owned()),
    ];
    let fixed = FIXED.split(' ').filter_map(|it| it.split_once('='));
    let half_life = site
        .half_life_ms
        .map(|it| ("PriorityDecayHalfLife", time::clock(it)));
    let absent = ABSENT
        .into_iter()
        .flat_map(|(value, names)| names.split(' ').map(move |name| (name, value)));
    let hosts = site.masters.iter().enumerate().map(|(at, address)| {
        let host = address.rsplit_once(':').map_or(&**address, |it| it.0);
        (format!("SlurmctldHost[{at}]"), host.to_owned())
    });
    let all = fixed
        .chain(absent)
        .map(|it| (it.0, it.1.to_owned()))
        .chain(own)
        .chain(half_life);
    let mut all: Vec<_> = all.map(|it| (it.0.to_owned(), it.1)).chain(hosts).collect();
    all.sort_by_cached_key(|it| it.0.to_lowercase());
    all
}
