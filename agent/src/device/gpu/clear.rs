//! `mete agent clear-gpu`: forgets a GPU's past errors. A running agent notices with its next scan.

use std::path::PathBuf;

use super::{Gpu, GpuName, Setup, last_scan, supervisor};

/// Why [`clear`] has not made a GPU healthy.
#[derive(Debug, thiserror::Error)]
pub enum ClearError {
    /// The state directory is not that of the agent.
    #[error("no agent with the state directory {} has seen an NVIDIA GPU", .0.display())]
    NoAgent(PathBuf),
    /// The name matches nothing.
    #[error("this machine has no NVIDIA GPU {0}")]
    NotFound(GpuName),
    /// The agent's file cannot be written.
    #[error("cannot write to {}; run this as the agent's user", .0.display())]
    NotSaved(PathBuf),
    /// The driver still reports a fault, or does not work.
    #[error("GPU {0} is still unhealthy: {1}")]
    Unhealthy(GpuName, String),
}

/// Clears the Xid and memory errors of a GPU and its MIG instances. Returns the fault that it had.
///
/// # Errors
/// See [`ClearError`].
pub fn clear(config: Setup<'_>, name: &GpuName) -> Result<Option<String>, ClearError> {
    let directory = config.state_directory;
    if !directory.join(last_scan::FILE).exists() {
        return Err(ClearError::NoAgent(directory.to_owned()));
    }
    let mut nvidia = supervisor(config, false);
    nvidia.poll(true, Vec::new());
    if let Some(outage) = nvidia.outage() {
        return Err(ClearError::Unhealthy(name.clone(), outage));
    }
    let all = nvidia.faults.gpus().to_vec();
    let is_named = |gpu: &Gpu| name.covers(gpu, &all);
    let before = Vec::from_iter(all.iter().filter(|it| is_named(it)));
    if before.is_empty() {
        return Err(ClearError::NotFound(name.clone()));
    }
    if !nvidia.faults.clear(is_named) {
        return Err(ClearError::NotSaved(directory.to_owned()));
    }
    let mut after = nvidia.faults.gpus().iter().filter(|it| is_named(it));
    match after.find_map(Gpu::problem) {
        Some(problem) => Err(ClearError::Unhealthy(name.clone(), problem)),
        None => Ok(before.iter().find_map(|it| it.fault.clone())),
    }
}
