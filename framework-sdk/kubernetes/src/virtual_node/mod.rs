//! Virtual nodes: the agents run the pods, and the framework acts as their kubelet.
//!
//! ```text
//! backend                      the interface to the core
//! schedule, advertised         filters nodes and binds pods; extended resources
//! nodes, node_object, leases   maintains Node objects and their Leases
//! node_tasks, node_info        watches each agent; its properties for pod translation
//! server                       each node's kubelet API
//! controller, status_writer    reconciles each pod with its run
//! resize, reboot               in-place resize; restart after a reboot
//! secrets, certificates        sends secrets and projected files to agents
//! ```

mod advertised;
mod backend;
mod certificates;
mod controller;
mod leases;
mod node_info;
mod node_object;
mod node_tasks;
mod nodes;
mod reboot;
mod resize;
mod schedule;
mod secrets;
pub mod server;
mod status_writer;

use std::collections::BTreeMap;
use std::sync::Arc;

use kube::Client;
use mete_sdk::node::groups::GroupState;
use mete_sdk::{Events, RunId, TaskId};
use parking_lot::Mutex;

use self::backend::Policy;
use self::leases::Leases;
use crate::backend::Backend;
use crate::config::Config;
use crate::error::Error;
use crate::pod::NodeInfo;
use crate::shared::Shared;

struct VirtualBackend {
    shared: Arc<Shared>,
    policy: Arc<Policy>,
    /// The API server's `host:port`.
    api_server: String,
    leases: Leases,
    /// By node name.
    node_info: Mutex<BTreeMap<String, NodeInfo>>,
    /// The container states that agents have reported.
    groups: Mutex<BTreeMap<RunId, GroupState>>,
}

/// Opens the broker session and creates the backend.
pub(crate) fn open(
    config: Config,
    client: Client,
    api_server: String,
) -> Result<(Arc<dyn Backend>, Events), Error> {
    let policy = Arc::new(Policy::default());
    let (shared, events) = Shared::open(config, client, policy.clone())?;
    let backend = VirtualBackend {
        shared,
        policy,
        api_server,
        leases: Leases::default(),
        node_info: Mutex::default(),
        groups: Mutex::default(),
    };
    Ok((Arc::new(backend), events))
}

impl VirtualBackend {
    fn node_info(&self, node: &str) -> Option<NodeInfo> {
        self.node_info.lock().get(node).cloned()
    }

    fn set_node_info(&self, node_info: NodeInfo) {
        self.node_info
            .lock()
            .insert(node_info.name.clone(), node_info);
    }

    /// A run's container states, if its agent has reported them.
    fn group(&self, run: &RunId) -> Option<GroupState> {
        self.groups.lock().get(run).cloned()
    }

    /// Stores an agent's container states, and returns the UID of their pod.
    fn set_group(&self, state: GroupState) -> Option<String> {
        let run = state.run.as_ref()?.run.as_ref()?;
        let run = RunId::new(TaskId::new(&run.task).ok()?, run.attempt);
        let uid = run.task.to_string();
        self.groups.lock().insert(run, state);
        Some(uid)
    }

    fn forget_groups(&self, uid: &str) {
        self.groups.lock().retain(|run, _| run.task.as_str() != uid);
    }
}
