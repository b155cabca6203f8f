//! The agent's gRPC services: logs, the ledger, sessions and container groups for mete's clients,
//! and the kubelet's pod resources API and log layout for monitoring tools.

pub(crate) mod load;
pub mod node_api;
pub mod podlogs;
pub mod podresources;

mod access;
mod groups;
mod refusal;
mod sessions;
