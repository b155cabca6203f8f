//! Tests of job specs and their syntax, through the public API.

mod array;
mod dependency;
mod export;
mod job;
mod job_file;
mod moments;
mod rules;
mod script;

use mete_jobs::submit::{Roles, Submitter};

const SUBMITTER: Submitter = Submitter {
    export_all: None,
    apply_sbatch: |_, _, _, _, _| Ok(false),
    allocations: true,
    slurm_roles: || Ok(Roles::new()),
    warn: |_| {},
};
