//! What mete's front ends share: the `mete` binary, Slurm's commands and the web page.
//!
//! [`command::Client`] holds the selected cluster and the [`globals`], [`error`] is the one error
//! type, and [`output`] prints. The other modules query a cluster through its public API.

pub mod claims;
pub mod client;
pub mod command;
pub mod confirm;
pub mod error;
pub mod explain;
pub mod globals;
pub mod gpus;
pub mod health;
pub mod jobs;
pub mod logs;
pub mod masters;
pub mod membership;
pub mod nodes;
pub mod objects;
pub mod output;
pub mod people;
pub mod policy;
pub mod policy_edit;
pub mod sessions;
pub mod signals;
pub mod tasks;
pub mod text_file;
pub mod tickets;
pub mod topology;
pub mod upgrade;
