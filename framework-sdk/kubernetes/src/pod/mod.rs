//! Translates a pod into a task, and the task's state back into a pod status.
//!
//! ```text
//! shape_of      the resources that the pod's claim asks for
//! task_of       the task to launch; it holds no secrets, since it enters the Raft log
//! references_of the objects that the pod refers to; Gatherer fetches them
//! payload_of    files, variables and registry logins, sent directly to the agent
//! status_of     the pod's status, from the agent's and the master's reports
//! ```
//!
//! Everything except [`Gatherer`] is a pure function.

mod accounted;
pub(crate) mod checkpoint;
mod credential;
mod device;
mod environment;
mod ephemeral;
mod events;
pub(crate) mod fields;
mod gather;
mod network;
mod objects;
mod outcome;
mod payload;
mod pinning;
mod probes;
mod quantity;
mod resources;
mod security;
mod single_flight;
mod size;
mod status;
mod sysctls;
mod task;
mod trust;
mod volumes;

pub(crate) use self::accounted::Accounted;
pub use self::credential::Credential;
pub(crate) use self::credential::{algorithm_of, certificates_of};
pub(crate) use self::device::{class_of, resource_of};
pub use self::events::{PodEvent, events_of};
pub(crate) use self::gather::AUTHORITY;
pub use self::gather::Gatherer;
pub(crate) use self::network::{collide, host_ports};
pub use self::objects::{Objects, References, Source, Token, TokenSpec, references_of};
pub use self::payload::{Missing, payload_of};
pub(crate) use self::pinning::annotation;
pub(crate) use self::quantity::{milli, whole};
pub(crate) use self::resources::requests_of;
pub use self::resources::{Qos, qos_of, shape_of};
pub(crate) use self::size::{ResizeState, TargetSize, target_size};
pub(crate) use self::status::RESTARTS;
pub use self::status::{StatusInputs, status_of};
pub(crate) use self::sysctls::forbidden_sysctls;
pub use self::task::task_of;
pub(crate) use self::task::{NAMESPACE, POD, set_name};
pub(crate) use self::task::{refusal, unsupported};

/// The properties of a pod's node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeInfo {
    /// Its name in Kubernetes.
    pub name: String,
    /// Its addresses; the first is the main one.
    pub addresses: Vec<String>,
    /// The node's capacity, which the downward API reports for a container without limits.
    pub cpu_milli: u64,
    /// See `cpu_milli`.
    pub memory_bytes: u64,
    /// See `cpu_milli`.
    pub disk_bytes: u64,
    /// The cluster's DNS servers. If empty, pods use the node's.
    pub cluster_dns: Vec<String>,
    /// The cluster's DNS domain; empty means `cluster.local`.
    pub cluster_domain: String,
}

/// A pod field that is invalid or unsupported.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {why}")]
pub struct Obstacle {
    /// The path in the pod's manifest, such as `spec.containers[0].volumeDevices`.
    pub field: String,
    /// The problem, and its fix if there is one.
    pub why: String,
}

impl Obstacle {
    fn new(field: impl Into<String>, why: impl Into<String>) -> Self {
        Self {
            field: field.into(),
            why: why.into(),
        }
    }
}
