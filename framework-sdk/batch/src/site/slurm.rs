//! The site's settings for jobs from Slurm's commands.

use std::collections::BTreeMap;
use std::time::Duration;

use mete_jobs::limits::KILL_WAIT;
use mete_proto::batch::v1::{JobSpec, PartitionsResponse};

/// How Slurm's commands and their jobs behave.
#[derive(Clone, Debug)]
pub struct SlurmSettings {
    /// The time between SIGTERM and SIGKILL for a job that states none.
    pub kill_wait: Duration,
    /// `salloc` without a command opens its shell on the job's first node.
    pub interactive_step: bool,
    /// The site's names of GPU types, each with a model or a part of a product name.
    pub gpu_types: BTreeMap<String, String>,
}

impl Default for SlurmSettings {
    fn default() -> Self {
        Self {
            kill_wait: KILL_WAIT,
            interactive_step: false,
            gpu_types: BTreeMap::new(),
        }
    }
}

impl SlurmSettings {
    fn kill_wait_ms(&self) -> u64 {
        u64::try_from(self.kill_wait.as_millis()).unwrap_or(u64::MAX)
    }

    /// Writes them into a new job, which keeps them if the site changes its own.
    pub(crate) fn stamp(&self, spec: &mut JobSpec) {
        if spec.slurm.is_some() && spec.kill_grace_ms == 0 {
            spec.kill_grace_ms = self.kill_wait_ms();
        }
    }

    /// Adds what the commands need to know.
    pub(crate) fn describe(&self, names: PartitionsResponse) -> PartitionsResponse {
        PartitionsResponse {
            kill_wait_ms: self.kill_wait_ms(),
            slurm_version: mete_proto::exec::SLURM_SERIES.to_owned(),
            interactive_step: self.interactive_step,
            ..names
        }
    }
}
