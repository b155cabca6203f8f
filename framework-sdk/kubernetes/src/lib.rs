//! The Kubernetes framework: pods of a real kube-apiserver run on mete's agents.
//!
//! One virtual node stands for each agent. The stock kube-scheduler places pods; its extender here
//! commits the grant before it binds. The kubelet is neither linked nor run.
//!
//! | room | what |
//! |---|---|
//! | `places` | agents as nodes, and what is free there for us |
//! | `book` | the pods that concern us |
//! | `node`, `nodes`, `leases` | Node objects and their leases |
//! | `demand` | pods that wait, as claims |
//! | `placement`, `reflect` | the nodes where the scheduler would put a pod; watched objects |
//! | `extender`, `bind` | what the kube-scheduler asks, and the commit before each binding |
//! | `lives`, `looks`, `tell` | from a run to its pod's status, from a pod's end to its run's |
//! | `resize`, `reboot` | pods that get another size, or another run on the same node |
//! | `standby` | which of several processes is at work |
//! | `supply`, `certificates` | files, variables and logins for pods, sent to their nodes |
//! | `dra` | ResourceClaims of pods, and devices of agents as ResourceSlices |
//! | `quota` | what the role of a namespace may have, as a ResourceQuota there |
//! | `evict` | pods that make room for others |
//! | `front`, `serving`, `facts` | what stands behind a node: its agent's word, its own interface |
//! | [`why`] | what holds a pod back, for `mete why pod` |
//! | [`manifests`], [`check`] | what a cluster has to be told, and whether it was |
//! | [`pod`], [`server`] | a pod as a task; the node's own interface |
//!
//! It keeps nothing on disk: the pods are in the API server, the grants in the broker, and a run is
//! named after its pod's UID. Whatever ends here goes on with the next process of the same name.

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
