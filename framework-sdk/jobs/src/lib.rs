//! What clients of the batch framework need: job specs built from flags, job files and scripts, the
//! syntax of arrays, dependencies and file name patterns, and a connection to the service.
//!
//! The server, `mete-batch`, builds on this crate. Nothing here prints.

pub mod allocation;
pub mod amounts;
pub mod array;
pub mod checkpoint;
pub mod client;
pub mod dependency;
pub mod limits;
pub mod pattern;
pub mod slurm_variables;
pub mod step_helper;
pub mod submit;
