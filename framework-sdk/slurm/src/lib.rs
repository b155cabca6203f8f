//! Slurm's commands, options, job steps and PMI, on top of the batch framework.
//!
//! [`commands`] has the entry points. `mete submit` hands Slurm scripts to [`script`].

pub mod commands;
pub mod getopt;
pub mod import;
mod inputs;
pub(crate) mod job_option;
pub mod mpi;
pub mod options;
mod request;
pub mod script;
pub mod spec;
pub mod status;
pub mod step;
pub mod table;
pub mod time;
pub mod values;

pub use mete_proto::exec::SLURM_COMMANDS as NAMES;
