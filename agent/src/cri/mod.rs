//! Runs container tasks through the Container Runtime Interface (CRI v1) of the node's runtime.
//!
//! Promises: containers are created inside cgroups that already hold the run's limits, so the grant
//! is enforced from their first instruction. Every irreversible call is recorded first, so a
//! restarted agent continues where the last one stopped. An unavailable or restarted runtime ends
//! no run. Only sandboxes and containers with this agent's label are touched.
//!
//! ```text
//! runtime      the entry point; sessions, group_api, time_limit: its node API calls
//! plan         translates a launch into CRI configs; dns
//! confine      restricts unprivileged containers
//! record       a run's files, for recovery
//! supervisor   one async task per run; composes the parts below
//! run          a run's requests and deadlines; context: its fixed handles
//! start        creates the sandbox and containers; prepare, images, dra, retry: their inputs
//! device_access  GPU driver files and RDMA limits
//! containers   restarts and hooks; probes, actions, tls: health checks
//! ephemeral    ephemeral containers; resize: in-place resize; logs: their limit
//! finish       stops a run and cleans up
//! state        spec, progress and container states; status_cache, progress: for watchers
//! volumes      volumes and mounts; supplies: projected files
//! pull         pulls with logins; image_access: who may use an image
//! image_gc     removes unused images; pulled_images: those that it may remove
//! image_report the list of images for the leader
//! listing      polls all containers; processes: finds them through cgroups
//! kubelet_pod  the exit code of a pod that a kubelet ran
//! helpers      spawns the deadline watchdog and the connection holder
//! hooks        OCI hooks; device_access: the GPU driver, which needs them
//! shutdown     ends that must outlast a shutdown of the node
//! client       CRI calls; api: generated types; spdy: streams for exec and attach
//! ```

mod actions;
mod api;
mod client;
mod confine;
pub(crate) mod connection;
mod containers;
mod context;
mod device_access;
mod dns;
mod dra;
mod ephemeral;
mod finish;
mod group_api;
mod helpers;
mod hooks;
mod image_access;
mod image_gc;
mod image_report;
mod images;
mod keyed_lock;
pub(crate) mod kubelet_pod;
mod listing;
mod logins;
mod logs;
mod plan;
mod pod;
mod prepare;
mod probes;
mod processes;
mod progress;
mod pull;
mod pulled_images;
mod record;
mod resize;
mod retry;
mod run;
mod runtime;
mod sessions;
mod shutdown;
mod spdy;
mod start;
mod state;
mod status_cache;
mod supervisor;
mod supplies;
mod time_limit;
mod tls;
mod volumes;
pub(crate) mod watchdog;

use std::path::{Path, PathBuf};

pub use self::group_api::Uses;
pub use self::listing::{RuntimeHealth, probe_health};
pub use self::runtime::{CriConfig, CriRuntime, NodeFiles};
pub use self::status_cache::{Entry, StatusCache, last_state};

const DEFAULT_SOCKET: &str = "/run/containerd/containerd.sock";

/// Which container runtime runs tasks that are containers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Socket {
    /// containerd's default socket, if the agent is root. containerd may start later.
    #[default]
    Usual,
    /// None.
    Off,
    /// The runtime at this socket.
    At(PathBuf),
}

impl Socket {
    /// The socket's path, unless containers are disabled.
    #[must_use]
    pub fn find(&self) -> Option<PathBuf> {
        match self {
            Self::Off => None,
            Self::At(socket) => Some(socket.clone()),
            Self::Usual => {
                let is_root = rustix::process::geteuid().is_root();
                is_root.then(|| DEFAULT_SOCKET.into())
            }
        }
    }

    /// Whether containers are off, or left at the default on a node without containerd.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        match self {
            Self::Off => true,
            Self::At(_) => false,
            Self::Usual => !Path::new(DEFAULT_SOCKET).exists(),
        }
    }
}
