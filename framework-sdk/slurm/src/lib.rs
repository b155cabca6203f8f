//! Slurm's commands, options, job steps and PMI, on top of the batch framework.
//!
//! [`commands`] has the entry points. [`submit`] reads `#SBATCH` lines for `mete submit`.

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
pub mod submit;
pub mod table;
pub mod time;
pub mod translate;
pub mod values;

pub use mete_proto::exec::SLURM_COMMANDS as NAMES;
