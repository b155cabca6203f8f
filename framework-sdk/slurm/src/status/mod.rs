//! Presents jobs and nodes in Slurm's terms, for `squeue`, `sacct`, `scancel`, `sinfo` and
//! `scontrol`. Nothing here calls the cluster.

pub mod accounting_fields;
pub mod cluster;
pub mod config;
pub mod format;
pub mod job;
pub mod job_fields;
pub mod json;
pub mod limits;
pub mod node;
pub mod partition;
pub mod placement;
pub mod rules;
pub mod select;
mod signal;
pub mod step;
pub mod step_fields;

/// How long `squeue --states` lists an ended job that is not asked for by id or name.
pub const MIN_JOB_AGE_SECONDS: u64 = 300;

/// The release that the commands report.
pub const RELEASE: &str = "25.11.0";

/// One more than the highest index of an array that starts at 0.
pub const MAX_ARRAY_SIZE: usize = mete_jobs::array::MAX_ELEMENTS;
