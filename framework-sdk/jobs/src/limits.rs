//! The batch framework's limits and defaults that clients also check or show.

use std::time::Duration;

/// The default limit on the number of unfinished jobs.
pub const MAX_JOBS: usize = 250_000;

/// With the rest of a job, a script must fit in a task's spec.
pub const MAX_SCRIPT_BYTES: usize = 768 << 10;

/// The default time between SIGTERM and SIGKILL for a Slurm job, which is Slurm's.
pub const KILL_WAIT: Duration = Duration::from_secs(30);
