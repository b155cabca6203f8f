//! Process management interface (PMI) servers, through which the tasks of a step become the ranks
//! of one MPI program.
//!
//! Each node of a step runs a [`Server`] for its own tasks. It speaks PMI-1 and PMI-2 (MPICH and
//! its derivatives) and passes PMIx clients (Open MPI) to the node's libpmix. The [`Hub`] in `srun`
//! completes barriers across nodes and ends the step when a rank fails. The caller carries
//! [`Message`]s between the two, in order.
//!
//! Every mode except `none` offers all protocols, because an MPI library that does not find its own
//! runs each task as a separate program of one rank.

mod hub;
mod pmi;
mod pmix;
mod server;
mod wire;

use std::str::FromStr;

pub use hub::{Action, Hub};
use serde::{Deserialize, Serialize};
pub use server::Server;
use uuid::Uuid;

/// The output of `srun --mpi=list`.
pub const LIST: &str = "MPI plugin types are...\n\tnone\n\tpmi2\n\tpmix\n";

/// The value of `--mpi`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// No PMI server.
    None,
    /// Tasks also inherit a connected socket, named by `PMI_FD`.
    Pmi2,
    /// Tasks connect to a loopback port, which also works below a wrapper that closes descriptors.
    #[default]
    Pmix,
}

impl FromStr for Mode {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "none" => Ok(Self::None),
            "pmi2" => Ok(Self::Pmi2),
            "pmix" | "pmix_v2" | "pmix_v3" | "pmix_v4" | "pmix_v5" => Ok(Self::Pmix),
            _ => Err(format!("invalid MPI type '{text}': use none, pmi2 or pmix")),
        }
    }
}

/// What the hub and all servers of a step must agree on.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Plan {
    mode: Mode,
    nodes: Vec<(String, Vec<u32>)>,
    /// Names the step in all protocols. It is random, because it also admits PMIx clients.
    namespace: String,
    /// Names the step where other users can see it.
    public_name: String,
    /// The tasks take themselves for root, as in a container that remaps its user.
    #[serde(default)]
    pub appears_as_root: bool,
}

impl Plan {
    /// Takes the name and the ranks of each node of the step.
    #[must_use]
    pub fn new(mode: Mode, nodes: Vec<(String, Vec<u32>)>) -> Self {
        Self {
            mode,
            nodes,
            namespace: format!("mete.{}", Uuid::new_v4().simple()),
            public_name: format!("mete-step-{}", Uuid::new_v4()),
            appears_as_root: false,
        }
    }

    fn size(&self) -> usize {
        self.nodes.iter().map(|(_, ranks)| ranks.len()).sum()
    }
}

/// A message between a server and the hub.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Message(Event);

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Event {
    Initialized {
        rank: u32,
    },
    Finalized {
        rank: u32,
    },
    Exited {
        rank: u32,
        code: u8,
    },
    Abort {
        code: u8,
        reason: String,
    },
    /// To the hub, the data of one node's ranks. From the hub, that of all nodes, concatenated.
    Fence {
        id: FenceId,
        data: Vec<u8>,
    },
}

impl Event {
    /// The low byte of `status` becomes the exit code, as with exit(3).
    fn aborted_by(rank: u32, status: i32) -> Self {
        Self::Abort {
            code: status.to_le_bytes()[0],
            reason: format!("task {rank} called MPI_Abort with code {status}"),
        }
    }
}

/// Identifies a fence: a barrier that also exchanges data.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
enum FenceId {
    Pmi,
    /// The participating ranks, sorted; empty for all.
    Pmix(Vec<u32>),
}

/// A server's part of the step and its channel to the hub.
struct Node {
    plan: Plan,
    name: String,
    ranks: Vec<u32>,
    to_hub: Box<dyn Fn(Message) + Send + Sync>,
}

impl Node {
    fn send(&self, event: Event) {
        (self.to_hub)(Message(event));
    }

    fn fail(&self, reason: &str) {
        let reason = format!("{}: {reason}", self.name);
        self.send(Event::Abort { code: 1, reason });
    }
}
