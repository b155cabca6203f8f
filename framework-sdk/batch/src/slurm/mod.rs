//! The logic of the Slurm-compatible commands and jobs.

pub mod directives;
pub mod export;
pub mod getopt;
pub mod hostlist;
mod inputs;
pub(crate) mod job_option;
pub mod mpi;
pub mod options;
pub mod pattern;
pub mod request;
pub mod script;
pub mod status;
pub mod step;
mod table;
pub mod time;
pub mod values;

/// The Slurm release that the commands report, and whose behaviour they follow.
pub const VERSION: &str = "22.05.8";

pub use mete_proto::exec::SLURM_COMMANDS as NAMES;
