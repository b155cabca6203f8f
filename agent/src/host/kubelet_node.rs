//! What sharing the machine with a kubelet means for the node's labels and container tasks.

use std::path::PathBuf;

use mete_model::container::RUNTIME;
use mete_proto::kubelet::{NODE_LABEL, NRI_LABEL};
use tokio::sync::watch;

use super::hardware::Hardware;
use crate::kubelet::sharing::Sharing;

/// Why container tasks cannot use the kubelet's runtime, as "problem; remedy".
pub(super) const SHARED_RUNTIME: &str = "the kubelet uses the same container runtime and would kill \
     the containers of tasks; run a second containerd and give its socket with --containers";

#[derive(Debug)]
pub(super) struct KubeletNode {
    pub(super) sharing: watch::Receiver<Option<Sharing>>,
    /// The runtime for container tasks.
    pub(super) runtime_socket: Option<PathBuf>,
}

impl KubeletNode {
    pub(super) fn shares_runtime(&self) -> bool {
        let sharing = self.sharing.borrow();
        sharing
            .as_ref()
            .zip(self.runtime_socket.as_ref())
            .is_some_and(|(it, socket)| it.kubelet.uses_runtime(socket))
    }

    pub(super) fn label(&self, hardware: &mut Hardware) {
        let Some(sharing) = self.sharing.borrow().clone() else {
            return;
        };
        hardware.label(NODE_LABEL, sharing.kubelet.node_name);
        match sharing.pinning_problem {
            None => hardware.label(NRI_LABEL, "true".to_owned()),
            Some(_) => hardware.unlabel(NRI_LABEL),
        }
        if self.shares_runtime() {
            hardware.unlabel(RUNTIME);
        }
    }
}
