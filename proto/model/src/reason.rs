//! Stable reason codes, shared by the API, command line and SDK. Codes are only ever added.
//!
//! Each code has a page `docs/errors/<CODE>.md`, which `mete help CODE` prints. The page's first
//! line after the title is its summary in `mete help codes`. Clients decide whether to retry from
//! the code ([`Code::is_retryable`]), never from the message text.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::text::BadText;

/// The category of a reason code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The result of an API call.
    Answer,
    /// Why a run ended.
    End,
    /// Why a claim waits.
    Waiting,
    /// Why a node cannot run a task of a claim.
    Node,
    /// An error raised locally by the command line or a daemon.
    Local,
}

macro_rules! codes {
    ($($part:ident { $($(#[$doc:meta])* $name:ident $text:literal;)* })*) => {
        /// A stable reason code.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Code {$($(
            $(#[$doc])*
            $name,
        )*)*}

        impl Code {
            /// All reason codes.
            pub const ALL: &[Self] = &[$($(Self::$name,)*)*];

            /// Returns the name used on the wire, in output and in the documentation.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self {$($(Self::$name => $text,)*)*}
            }

            /// Returns the code's category.
            #[must_use]
            pub fn part(self) -> Part {
                match self {$($(Self::$name => Part::$part,)*)*}
            }
        }
    };
}

codes! {
    Answer {
        /// The operation succeeded.
        Ok "OK";
        /// The call reached a master that is not the leader.
        NotLeader "NOT_LEADER";
        /// The masters have no leader.
        NoLeader "NO_LEADER";
        /// A newer process has subscribed under the same framework name.
        StaleIncarnation "STALE_INCARNATION";
        /// The cluster was restored from a backup after this framework process subscribed.
        Restored "RESTORED";
        /// The framework was removed and its tasks were killed.
        TornDown "TORN_DOWN";
        /// The master does not permit this call, and changed nothing.
        Denied "DENIED";
        /// The request has one or more invalid fields.
        Invalid "INVALID";
        /// The master or agent cannot take the request right now.
        Busy "BUSY";
        /// An earlier numbered call from this framework has not arrived.
        CallGap "CALL_GAP";
        /// The demand update's version is not newer than the stored one.
        StaleDemand "STALE_DEMAND";
        /// The master no longer has the changes that a watch asked for.
        Compacted "COMPACTED";
        /// The offer expired before it was accepted.
        OfferExpired "OFFER_EXPIRED";
        /// The leader withdrew the offer before it was accepted.
        OfferRescinded "OFFER_RESCINDED";
        /// The requested cores or devices are already granted to another task.
        NamesTaken "NAMES_TAKEN";
        /// The resources for a launch are no longer free.
        NotEnough "NOT_ENOUGH";
        /// The launch names cores or devices that the node no longer has.
        StaleEpoch "STALE_EPOCH";
        /// The launch exceeds its offer or its claim.
        NotOffered "NOT_OFFERED";
        /// The node cannot accept tasks.
        AgentUnavailable "AGENT_UNAVAILABLE";
        /// A run with this task id and attempt number already exists.
        AlreadyExists "ALREADY_EXISTS";
        /// An accept combined offers that cannot be used together.
        BundleSplit "BUNDLE_SPLIT";
        /// This launch was refused because another one in the same call was.
        NotAlone "NOT_ALONE";
        /// The data changed after the caller read it, so the master wrote nothing.
        Conflict "CONFLICT";
        /// The write would exceed the size limit of the framework's store.
        StoreFull "STORE_FULL";
        /// The run or job has already ended.
        AlreadyTerminal "ALREADY_TERMINAL";
        /// No object has this name or id.
        NotFound "NOT_FOUND";
        /// The name or prefix matches more than one object.
        Ambiguous "AMBIGUOUS";
        /// The role, node name or master address is still in use.
        InUse "IN_USE";
        /// The change would leave the masters without a responsive majority.
        QuorumLoss "QUORUM_LOSS";
        /// This master is no longer a member of its cluster, so it exits.
        MasterRemoved "MASTER_REMOVED";
        /// The call may or may not have taken effect.
        Unknown "UNKNOWN";
        /// The requested feature is not available.
        Unsupported "UNSUPPORTED";
    }
    End {
        /// The task's main process exited with a non-zero code.
        ExitCode "EXIT_CODE";
        /// The task's main process was killed by a signal that mete did not send.
        Signal "SIGNAL";
        /// The agent could not execute the command of a task or an exec session.
        ExecFailed "EXEC_FAILED";
        /// The task ended, but its exit status is unknown.
        ExitUnknown "EXIT_UNKNOWN";
        /// The agent could not set up a task or an exec session.
        PrepareFailed "PREPARE_FAILED";
        /// The task did not start within its launch timeout.
        LaunchTimeout "LAUNCH_TIMEOUT";
        /// The task exceeded its time limit.
        TimeLimit "TIME_LIMIT";
        /// The task exceeded its memory limit, and at least one of its processes was killed.
        OutOfMemory "OUT_OF_MEMORY";
        /// The node ran out of memory, and the kernel killed this task.
        NodeOutOfMemory "NODE_OUT_OF_MEMORY";
        /// The task's supervisor process died.
        SupervisorLost "SUPERVISOR_LOST";
        /// The task's framework killed it, for example to cancel a job.
        KilledByFramework "KILLED_BY_FRAMEWORK";
        /// An operator killed the task with `mete task kill`.
        KilledByOperator "KILLED_BY_OPERATOR";
        /// The master killed the task because its framework was torn down.
        KilledByTeardown "KILLED_BY_TEARDOWN";
        /// The run was lost because its agent did not return.
        AgentGone "AGENT_GONE";
        /// The run was lost because an operator removed its node.
        GoneByOperator "GONE_BY_OPERATOR";
        /// The run was lost because its node rebooted.
        NodeRebooted "NODE_REBOOTED";
        /// The run was lost because its node returned with an empty state directory.
        AgentWiped "AGENT_WIPED";
        /// The run was lost because its agent reconnected with no record of it.
        NotOnNode "NOT_ON_NODE";
        /// The launch was committed but never reached the agent.
        NeverStarted "NEVER_STARTED";
        /// The agent refused to start the task because its disk is nearly full.
        DiskPressure "DISK_PRESSURE";
        /// A granted device is missing or has failed.
        DeviceGone "DEVICE_GONE";
    }
    Waiting {
        /// No node could run the claim, even in an empty cluster.
        Infeasible "INFEASIBLE";
        /// The leader has made an offer for the claim and awaits the framework's reply.
        Offered "OFFERED";
        /// The claim is waiting because free resources are fragmented.
        NoShape "NO_SHAPE";
        /// The claim is waiting because the cluster has too few free resources.
        NoCapacity "NO_CAPACITY";
        /// Another claim is ahead in the queue.
        Order "ORDER";
        /// The framework is disconnected or has paused its offers.
        FrameworkAway "FRAMEWORK_AWAY";
        /// The claim is waiting because its framework declined every node that fits.
        Declined "DECLINED";
        /// The claim is waiting because no node is ready.
        NoAgents "NO_AGENTS";
        /// The leader has not evaluated the claim yet.
        NotDecided "NOT_DECIDED";
        /// The object is not waiting for resources.
        NothingWaits "NOTHING_WAITS";
    }
    Node {
        /// The node has too little free CPU for one task.
        CpuShort "CPU_SHORT";
        /// The node has too little free memory for one task.
        MemoryShort "MEMORY_SHORT";
        /// The node has too little free disk space for one task.
        DiskShort "DISK_SHORT";
        /// The node has too few free exclusive cores for one task.
        CoresShort "CORES_SHORT";
        /// The node has too few free devices of the requested class for one task.
        DeviceShort "DEVICE_SHORT";
        /// The node has no device of the requested class.
        NoDevice "NO_DEVICE";
        /// The node could not fit one task of the claim even if it were empty.
        TooSmall "TOO_SMALL";
        /// The node is not accepting tasks, or the task is not running.
        NotReady "NOT_READY";
        /// The claim's framework declined this node.
        NodeDeclined "NODE_DECLINED";
    }
    Local {
        /// No cluster is configured.
        NoContext "NO_CONTEXT";
        /// None of the configured masters could be reached.
        Unreachable "UNREACHABLE";
        /// A flag, setting or value is invalid.
        Usage "USAGE";
        /// Another process is already listening on the address.
        AddressInUse "ADDRESS_IN_USE";
        /// The daemon refused to listen on a non-loopback address.
        NotLoopback "NOT_LOOPBACK";
        /// The daemon cannot use its state directory.
        StateDirectory "STATE_DIRECTORY";
        /// Another process is using the state directory.
        StateLocked "STATE_LOCKED";
        /// The master's stored data is corrupt, so it refuses to start.
        StoreDamaged "STORE_DAMAGED";
        /// The backup is truncated or corrupt.
        SnapshotDamaged "SNAPSHOT_DAMAGED";
        /// The file is not a mete backup, or needs a newer release.
        SnapshotForeign "SNAPSHOT_FOREIGN";
        /// The disk that holds a master's state directory is full or nearly full.
        DiskFull "DISK_FULL";
        /// The agent's share of the machine conflicts with another agent's.
        PartTaken "PART_TAKEN";
        /// The command ran, but `--check` found a problem.
        CheckFailed "CHECK_FAILED";
        /// The command stopped waiting because its timeout expired.
        TimedOut "TIMED_OUT";
        /// A file could not be read or written.
        File "FILE";
        /// mete hit an unexpected error, probably a bug.
        Internal "INTERNAL";
        /// A master's state is inconsistent or differs from another master's.
        StateBroken "STATE_BROKEN";
    }
    Answer {
        /// The launch would leave a gang with fewer live tasks than its minimum.
        GangBelowMinimum "GANG_BELOW_MINIMUM";
        /// The launch names a run that cannot be replaced now.
        NotReplaceable "NOT_REPLACEABLE";
    }
    End {
        /// The run was stopped because another run of the same task was kept.
        Replaced "REPLACED";
        /// The task was stopped because its node lost contact with the leader.
        OutOfContact "OUT_OF_CONTACT";
    }
    Waiting {
        /// The job is running as many elements as its throttle allows.
        Throttled "THROTTLED";
        /// Another task would exceed the limit of the role or one of its ancestors.
        QuotaLimit "QUOTA_LIMIT";
        /// The claim is waiting for its role's fair share.
        FairWait "FAIR_WAIT";
        /// The claim is waiting because its role has its share and cannot borrow more.
        QuotaBorrowExhausted "QUOTA_BORROW_EXHAUSTED";
    }
    Answer {
        /// The node is being drained and accepts no new tasks.
        AgentDraining "AGENT_DRAINING";
        /// The requested resources are currently offered to another framework.
        NamesOffered "NAMES_OFFERED";
    }
    End {
        /// The task was preempted.
        Evicted "EVICTED";
    }
    Waiting {
        /// Preemption has freed resources for the claim, and they are being held.
        Earmarked "EARMARKED";
        /// The claim is waiting for preemption to free resources.
        Reclaiming "RECLAIMING";
        /// The claim is waiting for tasks that are about to end.
        Ending "ENDING";
        /// The claim is waiting because the only preemption victims are too large.
        LumpBlocked "LUMP_BLOCKED";
    }
    Node {
        /// A placement constraint excludes the node.
        Constrained "CONSTRAINED";
        /// The node has a taint that the claim does not tolerate.
        Tainted "TAINTED";
        /// The node has too few free huge pages of the requested size for one task.
        PagesShort "PAGES_SHORT";
        /// The node has enough free resources, but not with the requested alignment.
        NotAligned "NOT_ALIGNED";
    }
    End {
        /// The task used more huge pages than it was granted.
        HugePagesExhausted "HUGE_PAGES_EXHAUSTED";
        /// The job did not finish, or could not have finished, by its `--deadline`.
        Deadline "DEADLINE";
    }
    Waiting {
        /// The job is on hold, or the pod has scheduling gates.
        Held "HELD";
        /// The job is waiting for its `--begin` time.
        BeginTime "BEGIN_TIME";
        /// The job is waiting for other jobs, or its dependency can no longer be met.
        Dependency "DEPENDENCY";
    }
    Answer {
        /// Two agents have the same identity.
        DuplicateAgent "DUPLICATE_AGENT";
    }
    End {
        /// The job's node is unreachable, so the outcome of its run is unknown.
        NodeUnreachable "NODE_UNREACHABLE";
    }
    Local {
        /// The task's log is incomplete.
        LogIncomplete "LOG_INCOMPLETE";
    }
    Node {
        /// The node has too few free ports for one task, or a requested port is taken.
        PortsShort "PORTS_SHORT";
    }
    End {
        /// The task's processes cannot be killed, or its start hangs.
        TaskStuck "TASK_STUCK";
    }
    Waiting {
        /// The queue is held after a restore from a backup.
        QueueHeld "QUEUE_HELD";
        /// The job would exceed a cap of the site policy.
        Capped "CAPPED";
        /// Starts that used to work fail on every node.
        StartsFailing "STARTS_FAILING";
    }
    Answer {
        /// The site policy or the site's submit hook refuses the job or the change.
        Policy "POLICY";
        /// The site's submit hook failed or did not answer in time.
        HookFailed "HOOK_FAILED";
        /// The job has left the queue, and the history database cannot be read.
        HistoryUnavailable "HISTORY_UNAVAILABLE";
    }
    Node {
        /// The node keeps its remaining CPU or memory for its free GPUs.
        KeptForGpus "KEPT_FOR_GPUS";
        /// The task's GPUs have been idle for longer than the site allows.
        GpuIdle "GPU_IDLE";
    }
    Waiting {
        /// It would not end before a maintenance window of the nodes that it needs.
        Maintenance "MAINTENANCE";
        /// It waits for its booking, or would be in the way of another's.
        Booking "BOOKING";
    }
    // A code's position is public API, so new ones go here, at the end.
    Node {
        /// The task is frozen, and has lent its CPUs and GPUs to other work.
        Suspended "SUSPENDED";
    }
}

impl Code {
    /// Returns whether the same call may be retried unchanged.
    #[must_use]
    pub fn is_retryable(self) -> bool {
        matches!(
            self,
            Self::NotLeader | Self::NoLeader | Self::Busy | Self::CallGap | Self::Unknown
        )
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for Code {
    type Err = BadText;

    fn from_str(text: &str) -> Result<Self, BadText> {
        Self::ALL
            .iter()
            .copied()
            .find(|code| code.as_str() == text)
            .ok_or_else(|| BadText::new("code", text, "one of the codes in docs/errors"))
    }
}

impl Serialize for Code {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for Code {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_names_are_unique_and_parse() {
        let mut texts: Vec<&str> = Code::ALL.iter().map(|code| code.as_str()).collect();
        for code in Code::ALL {
            assert_eq!(code.as_str().parse(), Ok(*code));
        }
        texts.sort_unstable();
        let before = texts.len();
        texts.dedup();
        assert_eq!(texts.len(), before, "two codes share a text");
    }
}
