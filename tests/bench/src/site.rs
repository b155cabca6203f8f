//! One master and a batch framework with simulated nodes, and Slurm's commands for them.

use std::process::Stdio;

use mete_cli::error::{CliError, Outcome};
use mete_model::task::FakeTask;
use mete_model::{Code, Inventory};
use tokio::process::{Child, Command};

use super::batch::{daemon, spawn_daemon};
use super::masters::{Fakes, Masters, START_DELAY};
use super::{ScratchDir, cpu_seconds_of, terminate};

/// The highest value of `queue.max_jobs`.
pub(super) const MAX_JOBS: u32 = 1_000_000;

/// Its processes end when it is dropped.
pub(super) struct Site {
    framework: Child,
    _nodes: Fakes,
    pub(super) masters: Masters,
    _home: ScratchDir,
}

impl Site {
    /// Starts `count` nodes, numbered from 1, on which every job behaves like `task`.
    pub(super) async fn start(
        count: u32,
        inventory_of: fn(u32) -> Inventory,
        task: FakeTask,
    ) -> Outcome<Self> {
        let home = ScratchDir::make()?;
        let masters = Masters::with_role(&home.0, 1, "dev").await?;
        let nodes = Fakes::start_with(&masters, count, (START_DELAY, task), inventory_of).await?;
        let site = Self {
            framework: spawn_framework(&masters)?,
            _nodes: nodes,
            masters,
            _home: home,
        };
        site.masters.client().batch().await?;
        Ok(site)
    }

    /// Stops the framework and the master with SIGTERM.
    pub(super) async fn stop(&mut self) -> Outcome {
        terminate(&mut self.framework).await?;
        self.masters.stop(0).await
    }

    /// Starts both again. The framework may not answer yet.
    pub(super) async fn resume(&mut self) -> Outcome {
        self.masters.launch(0)?;
        self.masters.settled().await?;
        self.framework = spawn_framework(&self.masters)?;
        Ok(())
    }

    /// The process ids of the master and the framework.
    pub(super) fn pids(&self) -> impl Iterator<Item = u32> {
        self.masters.pids().chain(self.framework.id())
    }

    /// Their CPU time so far.
    pub(super) fn cpu_seconds(&self) -> f64 {
        self.pids().map(cpu_seconds_of).sum()
    }

    /// A command such as `sbatch`. It inherits no variables.
    pub(super) fn command(&self, name: &str) -> Outcome<Command> {
        let mut command = Command::new(crate::mete());
        command.env_clear().envs(self.masters.environment());
        command.env("HOME", &self.masters.home);
        command.env("METE_MASTER", self.masters.addresses.join(","));
        command
            .current_dir(&self.masters.home)
            .args(["slurm", name]);
        Ok(command)
    }
}

fn spawn_framework(masters: &Masters) -> Outcome<Child> {
    let mut command = daemon("batch", masters)?;
    spawn_daemon(command.args(["--role", "dev", "--max-jobs", &MAX_JOBS.to_string()]))
}

/// Runs a command that must succeed, and returns its standard output.
pub(super) async fn output(command: &mut Command) -> Outcome<String> {
    let name = command.as_std().get_program().display().to_string();
    let result = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = result.await.map_err(|error| CliError::io(&name, &error))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let message = format!("{name}: {}", stderr.trim());
    Err(CliError::new(Code::Internal, message))
}

/// Fails unless a command has printed the expected number of jobs.
pub(super) fn check_count(command: &str, printed: usize, expected: usize) -> Outcome {
    if printed == expected {
        return Ok(());
    }
    let message = format!("{command} printed {printed} jobs instead of {expected}");
    Err(CliError::new(Code::Internal, message))
}
