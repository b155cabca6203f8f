//! Tests of job specs and their syntax, through the public API.

mod array;
mod dependency;
mod export;
mod job;
mod job_file;
mod moments;
mod rules;
mod script;

use mete_jobs::submit::Submitter;

const SUBMITTER: Submitter = Submitter {
    export_all: None,
    sbatch: |_, _, _| Err("no Slurm here".to_owned()),
    warn: |_| {},
};
