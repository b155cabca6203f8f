//! Tasks that are containers: run by the node's container runtime (containerd) through the
//! published Container Runtime Interface, with the promises of any runtime of mete.
//!
//! What each run is granted holds before the first instruction of its containers: they are created
//! in control groups that the agent has made, with the run's limits. What is asked of the runtime
//! is written down first, so a later agent process goes on where this one was, and a runtime that
//! is away or begins anew ends nothing. Only what carries this agent's label is ever touched.
//!
//! ```text
//! plan      a launch as what is asked of the container runtime
//! record    what is written down of a run
//! run       one run from beginning to end; ready, images, begin, watch, finish: its parts
//! life      one container from beginning to end; probes, actions (tls): what is tried at it
//! files     volumes, and what a container sees of them; supplies: those that the framework sends
//! claims    devices that DRA drivers prepare for a run
//! states    how containers are, as it is told; board: to whoever watches
//! listing   what the runtime has, asked again and again for all runs together
//! runtime   the verbs
//! sessions  commands beside a container, its input and output, its ports; stream: their frames
//! progress  how far the fetch of an image has come; retry: backoff for pulls and sandboxes
//! clock     how long a run may take, also while no agent is there
//! line      the connection for starts, which outlives the agent; heirs: who does
//! guests    who joins a run that goes on, and how long it may take
//! groups    what only groups of containers have: supplies, tunnels, use
//! client    the calls, each with a deadline; api: their messages
//! ```
//!
//! It does not know why a run has these cores, who owns it, or what a broker is.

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

/// Where containerd listens unless it is told otherwise.
const USUAL_SOCKET: &str = "/run/containerd/containerd.sock";

/// Which container runtime runs tasks that are containers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Socket {
    /// containerd's own, if the agent is root; it may begin later than the agent.
    #[default]
    Usual,
    /// None.
    Off,
    /// The one that listens there.
    At(PathBuf),
}

impl Socket {
    /// Where to call it, if there is to be one.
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

    /// Says whether nothing listens there and nobody has said that something should.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        match self {
            Self::Off => true,
            Self::At(_) => false,
            Self::Usual => !Path::new(USUAL_SOCKET).exists(),
        }
    }
}
