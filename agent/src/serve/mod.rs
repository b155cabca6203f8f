//! What an agent serves to others: logs, its ledger and sessions at running tasks, straight to
//! those who ask; who has which device, as a kubelet would say it.

pub mod authority;
pub mod node_api;
pub mod podlogs;
pub mod podresources;

mod groups;
mod refusal;
mod sessions;
