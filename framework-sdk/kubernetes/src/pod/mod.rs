//! A pod as a task: what an agent is asked to run, and what it says of it as a status.
//!
//! ```text
//! shape_of      what its claim asks for
//! task_of       what is launched: nothing in it is secret, for it passes the master and its log
//! wants_of      the objects that the rest needs; [`gather`] fetches them
//! supplies_of   files, variables and logins, sent to the node itself before anything begins
//! status_of     what the node and the master say of the run, as a status of the pod
//! ```
//!
//! All of it is a function of what it is given, but for `gather`.

mod answers;
mod credential;
mod device;
mod environment;
mod gather;
mod guests;
mod life;
mod network;
mod news;
mod objects;
mod outcome;
mod pinning;
mod quantity;
mod resources;
mod security;
mod size;
mod status;
mod supplies;
mod task;
mod trust;
mod volumes;

pub use self::credential::Credential;
pub(crate) use self::credential::{algorithm_of, certificates_of};
pub(crate) use self::device::{class_of, resource_of};
pub(crate) use self::gather::AUTHORITY;
pub use self::gather::Gatherer;
pub(crate) use self::network::{collide, host_ports};
pub use self::news::{News, news_of};
pub use self::objects::{Objects, Source, Token, TokenWanted, Wants, wants_of};
pub(crate) use self::pinning::note;
pub(crate) use self::quantity::whole;
pub(crate) use self::resources::requests_of;
pub use self::resources::{Qos, qos_of, shape_of};
pub(crate) use self::size::{Sizing, Wanted, wanted};
pub(crate) use self::status::RESTARTS;
pub use self::status::{Told, status_of};
pub use self::supplies::{Missing, supplies_of};
pub use self::task::task_of;
pub(crate) use self::task::{refusal, unsupported};

/// What is known of the node that a pod runs on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeFacts {
    /// Its name in Kubernetes.
    pub name: String,
    /// Its addresses; the first is the main one.
    pub addresses: Vec<String>,
    /// What pods may use of it: thousandths of a CPU, bytes of memory and of disk. They stand for
    /// limits that a container does not have.
    pub cpu_milli: u64,
    /// See `cpu_milli`.
    pub memory_bytes: u64,
    /// See `cpu_milli`.
    pub disk_bytes: u64,
    /// Servers for names of the cluster; none = pods ask whom the node asks.
    pub cluster_dns: Vec<String>,
    /// What names of the cluster end with; empty = `cluster.local`.
    pub cluster_domain: String,
}

/// Something in a pod that cannot be done.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {why}")]
pub struct Obstacle {
    /// Where, as in the pod's manifest: `spec.containers[0].volumeDevices`.
    pub field: String,
    /// Why not, and what to do if there is something.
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
