//! The settings that `scontrol show config` lists: every one of Slurm's, with mete's behaviour
//! in Slurm's terms or else the value of a feature that is turned off.

use mete_jobs::slurm_version::SlurmVersion;
use mete_model::policy::{Key, Rules};

use super::{MAX_ARRAY_SIZE, MIN_JOB_AGE_SECONDS, cluster};
use crate::time;

/// Programs read these to learn what the cluster can do.
const FIXED: &str = "AccountingStorageEnforce=associations,limits,qos \
    AccountingStorageTRES=cpu,mem,energy,node,billing,fs/disk,vmem,pages,gres/gpu \
    AccountingStorageType=accounting_storage/slurmdbd AccountingStorageUser=N/A \
    AccountingStoreFlags=job_comment AcctGatherEnergyType=acct_gather_energy/none \
    AcctGatherFilesystemType=acct_gather_filesystem/none \
    AcctGatherInterconnectType=acct_gather_interconnect/none \
    AcctGatherProfileType=acct_gather_profile/none BOOT_TIME=Unknown \
    CoreSpecPlugin=core_spec/none CpuFreqDef=Unknown DefMemPerNode=UNLIMITED \
    EnforcePartLimits=ANY ExtSensorsType=ext_sensors/none GresTypes=gpu \
    HASH_VAL=Match HealthCheckNodeState=ANY JobAcctGatherType=jobacct_gather/cgroup \
    JobCompType=jobcomp/none JobContainerType=job_container/none \
    LaunchType=launch/slurm LogTimeFormat=iso8601_ms MaxJobId=4294967293 MaxMemPerNode=UNLIMITED \
    MaxNodeCount=4294967293 MaxStepCount=4294967293 MaxTasksPerNode=65533 MCSPlugin=mcs/none \
    MpiDefault=pmix PreemptExemptTime=00:00:00 PreemptMode=REQUEUE PreemptType=preempt/qos \
    PriorityType=priority/multifactor PrivateData=none ProctrackType=proctrack/cgroup \
    PropagateResourceLimits=CORE,FSIZE,NOFILE,STACK ReturnToService=2 RoutePlugin=route/default \
    SchedulerType=sched/backfill SelectType=select/cons_tres SelectTypeParameters=CR_CPU_MEMORY \
    SlurmctldDebug=info SlurmdDebug=info SrunPortRange=0-0 SuspendTime=INFINITE \
    SwitchType=switch/none TaskPlugin=task/cgroup,task/affinity TmpFS=/tmp \
    TopologyPlugin=topology/none";

/// Placeholders, and the settings that have them.
#[rustfmt::skip]
const ABSENT: [(&str, &str); 8] = [
    ("(null)", "AccountingStorageBackupHost AccountingStorageExternalHost AccountingStorageHost \
        AccountingStorageParameters AuthAltParameters AuthAltTypes AuthInfo AuthType BcastExclude \
        BcastParameters BurstBufferType CliFilterPlugins CommunicationParameters CpuFreqGovernors \
        CredType DebugFlags DependencyParameters Epilog EpilogSlurmctld FederationParameters \
        GpuFreqDef HealthCheckProgram InteractiveStepOptions JobAcctGatherParams JobCompHost \
        JobCompLoc JobCompUser JobCredentialPrivateKey JobCredentialPublicCertificate \
        JobSubmitPlugins LaunchParameters Licenses MailDomain MailProg MCSParameters MpiParams \
        NodeFeaturesPlugins PluginDir PlugStackConfig PowerParameters PowerPlugin PrEpParameters \
        PrEpPlugins PriorityParameters PrioritySiteFactorParameters PrioritySiteFactorPlugin Prolog \
        PrologFlags PrologSlurmctld PropagateResourceLimitsExcept RebootProgram ReconfigFlags \
        RequeueExit RequeueExitHold ResumeFailProgram ResumeProgram ResvEpilog ResvProlog \
        SchedulerParameters ScronParameters SLURM_CONF SlurmctldAddr SlurmctldLogFile \
        SlurmctldParameters SlurmctldPidFile SlurmctldPlugstack SlurmctldPrimaryOffProg \
        SlurmctldPrimaryOnProg SlurmctldSyslogDebug SlurmdLogFile SlurmdParameters SlurmdPidFile \
        SlurmdSpoolDir SlurmdSyslogDebug SlurmdUser SlurmSchedLogFile SlurmUser SrunEpilog \
        SrunProlog StateSaveLocation SuspendExcNodes SuspendExcParts SuspendProgram \
        SwitchParameters TaskEpilog TaskPluginParam TaskProlog TopologyParam UnkillableStepProgram \
        X11Parameters"),
    ("0", "AccountingStoragePort EioTimeout GroupUpdateForce JobAcctGatherFrequency JobCompPort \
        MaxDBDMsgs NEXT_JOB_ID PrologEpilogTimeout PropagatePrioProcess \
        SlurmctldPort SlurmdPort SlurmSchedLogLevel TreeWidth"),
    ("0 sec", "AcctGatherNodeFreq BatchStartTimeout CompleteWait ExtSensorsFreq GetEnvTimeout \
        GroupUpdateTime HealthCheckInterval InactiveLimit MessageTimeout ResumeTimeout \
        SchedulerTimeSlice SlurmctldTimeout SlurmdTimeout SuspendTimeout TCPTimeout \
        UnkillableStepTimeout WaitTime"),
    ("No", "AllowSpecResourcesUsage DisableRootJobs MULTIPLE_SLURMD TrackWCKey UsePam"),
    ("0 min", "OverTimeLimit ResvOverRun"),
    ("0 nodes/min", "ResumeRate SuspendRate"),
    ("0 usec", "EpilogMsgTime"),
    ("0 percent", "VSizeFactor"),
];

/// The settings of 22.05 that 25.11 does not list.
const REMOVED: &str = "AccountingStorageUser CoreSpecPlugin Epilog EpilogSlurmctld ExtSensorsFreq \
    ExtSensorsType GetEnvTimeout JobContainerType JobCredentialPrivateKey \
    JobCredentialPublicCertificate LaunchType PowerParameters PowerPlugin Prolog PrologSlurmctld \
    RoutePlugin SlurmctldPlugstack";

/// Like [`ABSENT`], for the settings that only 25.11 lists.
#[rustfmt::skip]
const ADDED: [(&str, &str); 6] = [
    ("(null)", "CertgenParameters CertgenType CertmgrParameters CertmgrType CliFilterParameters \
        DataParserParameters HashPlugin HttpParserType JobCompParams MetricsType NamespaceType \
        PreemptParameters PriorityFlags PriorityWeightTRES SuspendExcStates TLSParameters TLSType \
        UrlParserType"),
    ("0", "MaxBatchRequeue PriorityWeightAge PriorityWeightAssoc PriorityWeightFairShare \
        PriorityWeightJobSize PriorityWeightPartition PriorityWeightQOS"),
    ("00:00:00", "PriorityCalcPeriod PriorityMaxAge"),
    ("1", "FairShareDampeningFactor"),
    ("no", "PriorityFavorSmall"),
    ("NONE", "PriorityUsageResetPeriod"),
];

/// A setting of 22.05 as 25.11 lists it.
fn in_25_11<'a>((name, value): (&'a str, &'a str)) -> Option<(&'a str, &'a str)> {
    let value = match value {
        "No" => "no",
        "topology/none" => "topology/flat",
        plugin if plugin.ends_with("/none") => "(null)",
        same => same,
    };
    REMOVED
        .split(' ')
        .all(|it| it != name)
        .then_some((name, value))
}

/// The settings that come from the cluster.
#[derive(Clone, Debug, Default)]
pub struct Site {
    /// The release that it follows.
    pub version: SlurmVersion,
    /// The size of the queue.
    pub max_jobs: u64,
    /// The time between SIGTERM and SIGKILL.
    pub kill_wait_ms: u64,
    /// The half-life of recorded usage. Only 25.11 lists it.
    pub half_life_ms: Option<u64>,
    /// The masters' addresses.
    pub masters: Vec<String>,
    /// The `[cluster]` table of its policy.
    pub rules: Rules,
}

/// The names and values of all settings, sorted by name.
pub fn settings(site: &Site) -> Vec<(String, String)> {
    let switch = |key, default| u8::from(site.rules.flag(key).unwrap_or(default)).to_string();
    let own = [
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
        ("SLURM_VERSION", site.version.release().to_owned()),
    ];
    let fixed = FIXED.split(' ').filter_map(|it| it.split_once('='));
    let is_new = site.version >= SlurmVersion::V2511;
    let half_life = site
        .half_life_ms
        .map(|it| ("PriorityDecayHalfLife", time::clock(it)));
    let absent = ABSENT
        .into_iter()
        .chain(ADDED.into_iter().filter(|_| is_new))
        .flat_map(|(value, names)| names.split(' ').map(move |name| (name, value)));
    let hosts = site.masters.iter().enumerate().map(|(at, address)| {
        let host = address.rsplit_once(':').map_or(&**address, |it| it.0);
        (format!("SlurmctldHost[{at}]"), host.to_owned())
    });
    let all = fixed
        .chain(absent)
        .filter_map(|it| if is_new { in_25_11(it) } else { Some(it) })
        .map(|it| (it.0, it.1.to_owned()))
        .chain(own)
        .chain(half_life);
    let mut all: Vec<_> = all.map(|it| (it.0.to_owned(), it.1)).chain(hosts).collect();
    all.sort_by_cached_key(|it| it.0.to_lowercase());
    all
}
