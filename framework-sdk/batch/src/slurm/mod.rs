//! The logic of the Slurm-compatible commands and jobs.

pub mod getopt;
pub mod mpi;

/// The Slurm release that the commands report, and whose behaviour they follow.
pub const VERSION: &str = "22.05.8";

/// The commands that a link to the mete binary can name.
pub const NAMES: [&str; 10] = [
    "sbatch", "srun", "salloc", "squeue", "scancel", "sacct", "sinfo", "scontrol", "sacctmgr",
    "sshare",
];
