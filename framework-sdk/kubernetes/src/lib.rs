//! The Kubernetes framework: puts the pods of a real kube-apiserver under mete's quota.
//!
//! A stock kube-scheduler places pods, and the framework's extender commits a grant before it binds.
//! Depending on the [`Mode`], the cluster's kubelets run the pods, or the agents do as virtual nodes.
//!
//! | Module | Purpose |
//! |---|---|
//! | `run`, `shared` | Chooses the backend and starts the loops; the state of both modes |
//! | `backend` | The interface from the core to a backend |
//! | `kubelet`, `virtual_node` | The backends, which only `run` names |
//! | `capacity`, `pod_cache` | Free resources per node; the pod cache |
//! | `demand`, `placement` | Declares pending pods as claims on their eligible nodes |
//! | `extender`, `bind` | Answers the kube-scheduler; commits the grant and binds |
//! | `extender_tls`, `access`, `endpoint` | TLS and authorization of the extender and kubelet API |
//! | `work_queue`, `orphans`, `patch`, `refit` | The common parts of the pod controllers |
//! | `evict`, `reclaimed`, `dra` | Preemption; the controllers of its victims; Dynamic Resource Allocation |
//! | `disruption`, `costs` | What preempting a pod costs; keeps the masters informed of it |
//! | `pod_group` | Finds a pod's gang and its minimum size |
//! | `workload` | A pod's Job or similar owner: its queue, its size, and suspending it |
//! | `units` | Translates Kubernetes' resources into the ledger's devices |
//! | `roles`, `quota` | The roles' numbers; mirrors them as ResourceQuotas |
//! | `remembered` | The settings that the framework's record keeps |
//! | `standby`, [`sidecar`] | Leader election among framework processes |
//! | [`webhook`] | Sets the scheduler of new pods where no admission policy can |
//! | [`pod`] | Translates pods to tasks, and task statuses to pod statuses |
//! | [`why`], [`manifests`], [`check`] | `mete why pod`, `mete kube manifests` and `mete kube check` |
//!
//! The framework keeps nothing on disk. Pods are in the API server, grants are in the broker, and a
//! run is named after its pod's UID, so a new process with the same name takes over everything.

#![forbid(unsafe_code)]

mod access;
mod backend;
mod bind;
mod capacity;
pub mod check;
mod config;
mod costs;
mod demand;
mod disruption;
mod dra;
mod endpoint;
mod error;
mod evict;
mod extender;
mod extender_tls;
mod kubelet;
pub mod manifests;
mod masters;
mod orphans;
mod owners;
mod ownership;
mod patch;
mod placement;
pub mod pod;
mod pod_cache;
mod pod_group;
mod quota;
mod reclaimed;
mod refit;
mod reflect;
mod remembered;
mod roles;
mod run;
mod shared;
pub mod sidecar;
mod standby;
mod units;
mod util;
mod virtual_node;
pub mod webhook;
pub mod why;
mod work_queue;
mod workload;

pub use config::{Config, Mode, PlaceholderImage};
pub use endpoint::Interface;
pub use error::Error;
pub use extender_tls::ExtenderTls;
pub use run::run;
pub use standby::stand_by;
pub use virtual_node::server;
