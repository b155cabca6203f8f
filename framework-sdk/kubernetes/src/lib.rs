//! The Kubernetes framework: runs the pods of a real kube-apiserver on mete's agents.
//!
//! Each agent with a container runtime appears as a virtual node. The stock kube-scheduler places
//! pods, and the framework's extender commits a grant before it binds. No kubelet is involved.
//!
//! | Module | Purpose |
//! |---|---|
//! | `run`, `shared` | Starts the loops; the state that they share |
//! | `places`, `book` | Free resources per node; the pod cache |
//! | `nodes`, `node`, `leases` | Maintains Node objects and their Leases |
//! | `demand`, `placement` | Declares pending pods as claims on their eligible nodes |
//! | `extender`, `bind` | Answers the kube-scheduler; commits the grant and binds |
//! | `lives`, `looks`, `tell` | Reconciles each pod with its run, and writes its status |
//! | `resize`, `reboot`, `evict` | In-place resize, restart after a reboot, and preemption |
//! | `supply`, `certificates` | Sends secrets and projected files to agents |
//! | `dra`, `advertised` | Dynamic Resource Allocation; extended resources |
//! | `quota` | Mirrors a role's quota as a ResourceQuota |
//! | `standby` | Leader election among framework processes |
//! | [`server`], `serving`, `front` | Each node's kubelet API |
//! | [`pod`] | Translates pods to tasks, and task statuses to pod statuses |
//! | [`why`], [`manifests`], [`check`] | `mete why pod`, `mete kube manifests` and `mete kube check` |
//!
//! The framework keeps nothing on disk. Pods are in the API server, grants are in the broker, and a
//! run is named after its pod's UID, so a new process with the same name takes over everything.

#![forbid(unsafe_code)]

mod advertised;
mod bind;
mod book;
mod certificates;
pub mod check;
mod demand;
mod dra;
mod error;
mod evict;
mod extender;
mod facts;
mod front;
mod leases;
mod lives;
mod looks;
pub mod manifests;
mod node;
mod nodes;
mod placement;
mod places;
pub mod pod;
mod quota;
mod reboot;
mod reflect;
mod resize;
mod run;
pub mod server;
mod serving;
mod shared;
mod standby;
mod supply;
mod tell;
pub mod why;

pub use error::Error;
pub use run::{Config, run};
pub use serving::Interface;
pub use standby::stand_by;
