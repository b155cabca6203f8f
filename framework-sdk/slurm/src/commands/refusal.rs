//! Slurm's error texts for what the site policy refuses, and for an outage. Scripts and tools search for them.

use std::collections::BTreeMap;

use mete_cli::command::Client;
use mete_cli::error::CliError;
use mete_cli::output::note;
use mete_model::Code;
use mete_model::policy::{Key, Measure, ScopeKind};
use mete_model::quota::Kind;

use super::query;
use crate::status::format::escape;
use crate::status::limits;
use crate::status::partition::Terms;

pub(super) const DENIED: &str = "Access/permission denied";
const ACCOUNT: &str = "Invalid account or account/partition combination specified";
pub(super) const RESERVATION: &str = "Requested reservation is invalid";
const CLOSED: &str = "Required partition not available (inactive or drain)";
const QOS: &str = "Invalid qos specification";
const LIMIT: &str =
    "Job violates accounting/QOS policy (job submit limit, user's size and/or time limits)";

/// What Slurm says about a refusal.
pub(super) struct Wording {
    /// A line that comes before the error.
    cause: Option<String>,
    pub error: &'static str,
}

impl Wording {
    /// From the metadata of a `POLICY` refusal. `None` if Slurm has no words for it.
    pub(super) async fn of(client: &Client, metadata: &BTreeMap<String, String>) -> Option<Self> {
        let get = |key| metadata.get(key).map_or("", String::as_str);
        let (name, measure) = (get("name"), get("measure").parse::<Measure>().ok());
        let table = match get("table") {
            "partition" if get("rule") == Key::CapPerUser.name() => {
                limits::holder_of_user_cap(&query::policy(client).await.unwrap_or_default(), name)
            }
            "partition" => ScopeKind::Partition,
            "qos" => ScopeKind::Qos,
            "role" => ScopeKind::Role,
            "user" => ScopeKind::User,
            "role_user" => ScopeKind::RoleUser,
            _ => ScopeKind::Cluster,
        };
        let may_be_closed = table == ScopeKind::Partition && measure == Some(Measure::Queued);
        let (cause, error) = match get("rule") {
            "cap" | "state" if may_be_closed && is_closed(client, name).await => (None, CLOSED),
            "partition" if name.is_empty() => {
                (None, "No partition specified or system default partition")
            }
            "partition" => (
                Some(format!("invalid partition specified: {}", escape(name))),
                "Invalid partition name specified",
            ),
            "qos" => (None, QOS),
            "reservation" => (None, RESERVATION),
            "reservation_nodes" => (None, "Requested node configuration is not available"),
            "reservation_access" => (None, "Access denied to requested reservation"),
            "account" => (None, ACCOUNT),
            "operator" => (None, DENIED),
            rule => {
                let key = Key::named(rule)?;
                match plain_error(table, key, measure.as_ref()) {
                    Some(error) => (None, error),
                    None => (Some(limits::name(table, key, measure.as_ref())?), LIMIT),
                }
            }
        };
        Some(Self { cause, error })
    }

    fn of_outage(error: &CliError) -> Option<Self> {
        let error = if error.is(Code::TimedOut) || error.is(Code::Unknown) {
            "Socket timed out on send/recv operation"
        } else if error.is(Code::NotReady) || (error.is_transient() && !error.is(Code::Busy)) {
            "Unable to contact slurm controller (connect failure)"
        } else {
            return None;
        };
        Some(Self { cause: None, error })
    }
}

async fn is_closed(client: &Client, partition: &str) -> bool {
    let policy = query::policy(client).await.unwrap_or_default();
    ["DRAIN", "INACTIVE"].contains(&Terms::of(&policy, partition).state())
}

/// The error for a rule that is not a limit of Slurm's accounting.
fn plain_error(table: ScopeKind, key: Key, measure: Option<&Measure>) -> Option<&'static str> {
    use Key::{AllowGroups, AllowUsers, DenyGroups, DenyUsers, MaxJob, MaxPerNode, MinJob};
    let is_partition = table == ScopeKind::Partition;
    Some(match (key, measure) {
        (AllowUsers | AllowGroups | DenyUsers | DenyGroups, _) if is_partition => {
            "User's group not permitted to use this partition"
        }
        (Key::AllowQos | Key::DenyQos, _) => QOS,
        (AllowUsers | AllowGroups | DenyUsers | DenyGroups, _)
        | (Key::AllowRoles | Key::DenyRoles | Key::AllowPartitions, _) => {
            if table == ScopeKind::Qos {
                QOS
            } else {
                ACCOUNT
            }
        }
        (Key::UsersExtendTime | Key::AllowTolerations | Key::NeedsBooking | Key::Band, _) => DENIED,
        (Key::MaxArrayIndex, _) => "Invalid job array specification",
        (Key::MaxTime, _) if is_partition => {
            "Requested time limit is invalid (missing or exceeds some limit)"
        }
        (MinJob | MaxJob, Some(Measure::Nodes)) if is_partition => {
            "Node count specification invalid"
        }
        (MaxPerNode, Some(Measure::Resource(Kind::Cpu))) if is_partition => {
            "More processors requested than permitted"
        }
        (Key::MaxMemoryPerCpu, _) => "Memory required by task is not available",
        (MaxPerNode, Some(Measure::Resource(Kind::Memory))) if table <= ScopeKind::Partition => {
            "Memory required by task is not available"
        }
        (Key::Nodes | Key::NodeLabels, None) => "Requested nodes not in this partition",
        (Key::Nodes | Key::NodeLabels, Some(_)) => "Node count specification invalid",
        _ => return None,
    })
}

/// The error of a submission by `caller`, after `prefix`. If Slurm has a text for it, mete's
/// sentence follows on the next line.
pub(super) async fn failed(
    client: &Client,
    caller: &str,
    prefix: &str,
    mut error: CliError,
) -> CliError {
    let metadata = error.metadata.take();
    let wording = Wording::of(client, &metadata.unwrap_or_default()).await;
    if let Some(wording) = wording.or_else(|| Wording::of_outage(&error)) {
        if let Some(cause) = wording.cause {
            note(&format!("{caller}: error: {cause}"));
        }
        if wording.error == CLOSED {
            // A cap of zero comes with the advice to wait for other jobs.
            error.next.clear();
        }
        let sentence = std::mem::replace(&mut error.message, wording.error.to_owned());
        error.facts.insert(0, sentence);
    }
    error.message = format!("{prefix}: {}", error.message);
    error
}
