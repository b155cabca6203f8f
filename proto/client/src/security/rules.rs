//! The permission table: who may call each RPC of every mete server. An RPC that is not listed is
//! denied. Handlers then check the object of the call, such as a job's owner or a role.

use super::rights::RightsExt as _;
use super::wire::{MemberKind, Rank, Rights};

/// The callers that may make a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Anybody, also without TLS.
    Public,
    /// Anybody, over TLS. The request carries a secret.
    Encrypted,
    /// A member, even with an expired certificate.
    Renewal,
    /// Any member, user or task.
    Known,
    /// A daemon of one of these kinds.
    Daemon(&'static [MemberKind]),
    /// A running task.
    Task,
    /// A person with this rank in some role.
    Person(Rank),
    /// The same, or a framework.
    PersonOrFramework(Rank),
    /// A person with this rank for the whole cluster.
    Cluster(Rank),
    /// The same, or the agent or root of a node.
    ClusterOrNode(Rank),
}

/// Whether permitted calls enter the audit log. Refusals always do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audit {
    /// Every call.
    All,
    /// Only refusals.
    Refusals,
}

/// The rule for a request path, `/package.Service/Method`.
#[must_use]
pub fn rule(path: &str) -> Option<(Rule, Audit)> {
    use Audit::{All, Refusals};
    use MemberKind::{Agent, Framework, Master};
    use Rank::{Admin, Operator, User, Viewer};
    use Rule::{
        Cluster, ClusterOrNode, Daemon, Encrypted, Known, Person, PersonOrFramework, Public,
        Renewal, Task,
    };

    const ACCESS: &str = "mete.access.v1.AccessService";
    const ACCOUNTING: &str = "mete.admin.v1.AccountingService";
    const ADMIN: &str = "mete.admin.v1.AdminService";
    const BATCH: &str = "mete.batch.v1.BatchService";
    const FRAMEWORK: &str = "mete.framework.v1.FrameworkService";
    const GROUP: &str = "mete.node.v1.GroupService";
    const NODE: &str = "mete.node.v1.NodeService";
    const POLICY: &str = "mete.admin.v1.PolicyService";

    Some(match path.strip_prefix('/')?.split_once('/')? {
        ("grpc.health.v1.Health", "Check" | "Watch") | (ACCESS, "GetAuthority") => {
            (Public, Refusals)
        }
        (ACCESS, "Join") => (Encrypted, All),
        (ACCESS, "Renew") => (Renewal, All),
        (
            "grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection",
            "ServerReflectionInfo",
        )
        | (ACCESS, "WhoAmI")
        | (ADMIN, "GetRaft") => (Known, Refusals),

        ("mete.internal.v1.PeerService", "Exchange" | "OfferSnapshot" | "SendSnapshot") => {
            (Daemon(&[Master]), Refusals)
        }
        ("mete.agent.v1.AgentService", "Link") => (Daemon(&[Agent, Master]), Refusals),
        (ACCESS, "Review" | "ConfirmRotation") => (Daemon(&[Agent, Framework]), Refusals),
        (ACCESS, "ListBlocked")
        | ("mete.explain.v1.ExplainService", "CheckReclaim" | "CheckExtension") => {
            (Daemon(&[Framework]), Refusals)
        }
        (ADMIN, "CordonNode" | "ReclaimRuns" | "SpareRuns") => (Daemon(&[Framework]), All),
        ("mete.batch.v1.ExecutorService", "Attach") => (Task, Refusals),

        (ADMIN, "GetStatus" | "List" | "Get" | "Watch" | "GetRoleHistory" | "WatchRoles")
        | (ADMIN, "GetUtilization" | "GetCalendar")
        | ("mete.explain.v1.ExplainService", "ForecastStarts")
        | (ACCOUNTING, "GetUsage" | "ListGpus")
        | (POLICY, "GetPolicy" | "GetPolicyHistory" | "GetShares" | "GetQueueOrder")
        | ("mete.events.v1.EventService", "Watch")
        | ("mete.explain.v1.ExplainService", "Explain" | "Preview" | "CheckClaim")
        | (NODE, "Ledger" | "Load") => (PersonOrFramework(Viewer), Refusals),
        (
            BATCH,
            "List" | "Query" | "QueryAll" | "Partitions" | "Get" | "Watch" | "GetQueueStatus"
            | "EstimateStarts",
        ) => (Person(Viewer), Refusals),

        (BATCH, "Answers") => (Person(User), Refusals),
        (BATCH, "Submit" | "Cancel" | "Requeue" | "Change" | "Signal" | "RecordCheckpoint")
        | (ADMIN, "KillTasks" | "RemoveFramework") => (Person(User), All),
        (FRAMEWORK, "Subscribe" | "Teardown")
        | (NODE, "Exec" | "Attach" | "Forward" | "SetTimeLimit")
        | (GROUP, "Tunnel") => (PersonOrFramework(User), All),
        (
            FRAMEWORK,
            "Calls" | "UpdateDemand" | "Accept" | "View" | "Grant" | "Decline" | "Kill",
        )
        | (FRAMEWORK, "Suppress" | "Revive" | "UpdateFramework" | "AnswerReclaim" | "Resize")
        | (FRAMEWORK, "RecordTimeLimit" | "SetPreemptionCost" | "Acknowledge" | "Reconcile")
        | (FRAMEWORK, "StoreGet" | "StoreList" | "StoreWrite")
        | (NODE, "Logs" | "AcknowledgeLog" | "Ends" | "Steps" | "NoteWarning")
        | (GROUP, "Supply" | "Groups" | "Usage" | "Health") => (PersonOrFramework(User), Refusals),

        (ADMIN, "PlanRoles") => (Person(Operator), Refusals),
        (ADMIN, "SetRole" | "ChangeRoles" | "ApplyPlan" | "RemoveRole")
        | (POLICY, "EditPolicy") => (Person(Operator), All),
        (ADMIN, "DeactivateNode" | "ReactivateNode") => (ClusterOrNode(Operator), All),
        (ADMIN, "SetFramework" | "RescindOffers" | "CancelTicket")
        | (ADMIN, "DrainNode" | "RemoveNode" | "MoveTask")
        | (POLICY, "SetPolicy") => (Cluster(Operator), All),

        (ACCESS, "ListAccess" | "GetRotation") => (Cluster(Admin), Refusals),
        (ACCESS, "ChangeAccess" | "RotateAuthority" | "GetAuthorityKey")
        | (ADMIN, "AddMaster" | "PromoteMaster" | "RemoveMaster" | "TransferLeadership")
        | (ACCOUNTING, "SetUsageRetention")
        | (ADMIN, "SaveSnapshot" | "SyncClock") => (Cluster(Admin), All),
        _ => return None,
    })
}

impl Rule {
    /// Checks a known client, and says what it lacks.
    pub fn check(self, rights: &Rights) -> Result<(), String> {
        match self {
            Self::Public | Self::Encrypted | Self::Known | Self::Renewal => Ok(()),
            Self::Daemon(kinds) if kinds.iter().any(|kind| rights.is(*kind)) => Ok(()),
            Self::Daemon(kinds) => {
                let kinds: Vec<_> = kinds
                    .iter()
                    .copied()
                    .map(super::rights::kind_word)
                    .collect();
                Err(format!(
                    "it is not enrolled as {}; an admin can issue a token with: mete token create",
                    kinds.join(" or ")
                ))
            }
            Self::Task if rights.run.is_empty() => Err("it is not a running task".to_owned()),
            Self::Task => Ok(()),
            Self::PersonOrFramework(_) if rights.is(MemberKind::Framework) => Ok(()),
            Self::Person(rank) | Self::PersonOrFramework(rank) if rights.holds_any(rank) => Ok(()),
            Self::ClusterOrNode(_) if !rights.node.is_empty() => Ok(()),
            Self::ClusterOrNode(rank) => Self::Cluster(rank).check(rights),
            Self::Cluster(rank) if rights.holds(rank, "") => Ok(()),
            Self::Person(rank) | Self::PersonOrFramework(rank) | Self::Cluster(rank) => {
                Err(rights.lacks(rank, ""))
            }
        }
    }
}
