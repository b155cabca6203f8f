//! Runs container tasks through the Container Runtime Interface (CRI v1) of the node's runtime.
//!
//! Promises: containers are created inside cgroups that already hold the run's limits, so the grant
//! is enforced from their first instruction. Every irreversible call is recorded first, so a
//! restarted agent continues where the last one stopped. An unavailable or restarted runtime ends
//! no run. Only sandboxes and containers with this agent's label are touched.
//!
//! ```text
//! runtime     the entry point; sessions, groups, time_limit: its node API calls
//! plan        translates a launch into CRI configs; cores: divides exclusive cores
//! record      a run's files, for recovery
//! run, watch  one async task per run
//! begin       creates the sandbox and containers; ready, images, claims, retry: their inputs
//! life        restarts and hooks; probes, actions, tls: health checks
//! guests      ephemeral containers; resize: in-place resize; logs: rotation
//! finish      stops a run and cleans up
//! states      container states; board: their cache for watchers; progress: pull progress
//! files       volumes and mounts; supplies: projected files
//! listing     polls all containers; processes: finds them through cgroups
//! clock       deadlines and their watchdog; line: the connection holder; heirs: spawns both
//! client      CRI calls; api: generated types; stream: SPDY for exec and attach
//! ```

mod actions;
mod api;
mod begin;
mod board;
mod claims;
mod client;
pub(crate) mod clock;
mod cores;
mod files;
mod finish;
mod groups;
mod guests;
mod heirs;
mod images;
mod life;
pub(crate) mod line;
mod listing;
mod logs;
mod plan;
mod probes;
mod processes;
mod progress;
mod ready;
mod record;
mod resize;
mod retry;
mod run;
mod runtime;
mod sessions;
mod states;
mod stream;
mod supplies;
mod time_limit;
mod tls;
mod turns;
mod watch;

use std::path::{Path, PathBuf};

pub use self::board::{Board, Entry, last_state};
pub use self::groups::Uses;
pub use self::listing::{Answering, look};
pub use self::runtime::{CriConfig, CriRuntime};

const USUAL_SOCKET: &str = "/run/containerd/containerd.sock";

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
                is_root.then(|| USUAL_SOCKET.into())
            }
        }
    }

    /// Whether containers are off, or left at the default on a node without containerd.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        match self {
            Self::Off => true,
            Self::At(_) => false,
            Self::Usual => !Path::new(USUAL_SOCKET).exists(),
        }
    }
}
