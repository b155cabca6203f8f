//! A private Slurm cluster for `bench queue`, with the default scheduler settings and no accounting
//! database. All its jobs are root's, because Slurm needs real accounts.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use mete_cli::error::{CliError, Outcome};
use mete_local_kubernetes::free_port;
use mete_model::Code;
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::task::JoinSet;

use super::jobs::{Job, Workload};
use super::{NODE_CPUS, NODE_MEMORY_MIB, Queue};
use crate::batch::slurm::{common_settings, start_munge};
use crate::batch::spawn_daemon;
use crate::policy::until;
use crate::site::{MAX_JOBS, output};
use crate::{ScratchDir, note, resident_mib_of, terminate};

/// The `sbatch` commands that fill the queue at a time.
const CLIENTS: usize = 8;

const PROGRAMS: [&str; 7] = [
    "slurmctld",
    "slurmd",
    "sbatch",
    "squeue",
    "munged",
    "mungekey",
    "unshare",
];

/// Its daemons and jobs end when it is dropped.
pub(super) struct Slurm {
    controller: Option<Child>,
    daemons: Vec<Child>,
    port: u16,
    home: ScratchDir,
}

/// Not from `PATH`, where mete's links may come first.
fn find(name: &str) -> Option<PathBuf> {
    let paths = ["/usr/sbin", "/usr/bin"].map(|it| Path::new(it).join(name));
    paths.into_iter().find(|it| it.exists())
}

impl Slurm {
    pub(super) async fn start(nodes: u32) -> Outcome<Self> {
        if let Some(name) = PROGRAMS.into_iter().find(|it| find(it).is_none()) {
            let message = format!(
                "--slurm needs {name} in /usr/sbin or /usr/bin; install slurm-wlm and munge"
            );
            return Err(CliError::new(Code::Unsupported, message));
        }
        if !rustix::process::geteuid().is_root() {
            return Err(CliError::new(Code::Unsupported, "--slurm needs root"));
        }
        let mut slurm = Self {
            controller: None,
            daemons: Vec::new(),
            port: free_port()?,
            home: ScratchDir::make()?,
        };
        slurm.configure(nodes)?;
        slurm.daemons.push(start_munge(&slurm.home.0).await?);
        slurm.resume().await?;
        for number in 1..=nodes {
            // The PID namespace ends a node's jobs with it.
            let mut slurmd = slurm.command("unshare");
            slurmd.args(["--pid", "--mount-proc", "--kill-child"]);
            slurmd
                .args(find("slurmd"))
                .args(["-D", "-N", &format!("n{number}")]);
            slurm.daemons.push(spawn_daemon(&mut slurmd)?);
        }
        Ok(slurm)
    }

    fn configure(&self, nodes: u32) -> Outcome {
        let home = self.home.0.display();
        let mut text = common_settings(&self.home.0, "localhost", self.port);
        let _infallible = write!(
            text,
            "SlurmdSpoolDir={home}/spool-%n\n\
             SlurmdPidFile={home}/%n.pid\n\
             SelectTypeParameters=CR_Core_Memory\n\
             MaxJobCount={MAX_JOBS}\n\
             MessageTimeout=60\n\
             NodeName=DEFAULT CPUs={NODE_CPUS} RealMemory={NODE_MEMORY_MIB}\n"
        );
        for number in 1..=nodes {
            let port = free_port()?;
            let _infallible = writeln!(text, "NodeName=n{number} NodeAddr=127.0.0.1 Port={port}");
        }
        std::fs::write(self.home.0.join("slurm.conf"), text)
            .map_err(|error| CliError::io("cannot write slurm.conf", &error))
    }

    /// Fills the nodes, and then the queue.
    pub(super) async fn fill(&self, workload: &Workload, size: Queue) -> Outcome {
        note(&format!("submitting {} jobs to Slurm", size.jobs));
        self.submit_all(workload, (0..size.nodes).map(|_| Job::FILLER))
            .await?;
        let all_run = async || {
            let running = output(self.command("squeue").args(["-h", "-t", "running"])).await?;
            Ok(running.lines().count() == size.nodes as usize)
        };
        until("Slurm's nodes did not fill", all_run).await?;
        self.submit_all(workload, (0..size.jobs).map(Job::nth))
            .await
    }

    async fn submit_all(
        &self,
        workload: &Workload,
        mut jobs: impl Iterator<Item = Job>,
    ) -> Outcome {
        let mut calls = JoinSet::new();
        loop {
            for job in jobs.by_ref().take(CLIENTS - calls.len()) {
                let mut sbatch = workload.arguments(self.command("sbatch"), job);
                calls.spawn(async move { output(&mut sbatch).await });
            }
            let Some(reply) = calls.join_next().await else {
                return Ok(());
            };
            reply.map_err(|error| CliError::new(Code::Internal, error.to_string()))??;
        }
    }

    /// Stops the controller with SIGTERM, on which it saves its state.
    pub(super) async fn stop(&mut self) -> Outcome {
        match self.controller.take() {
            Some(mut controller) => terminate(&mut controller).await,
            None => Ok(()),
        }
    }

    /// Starts the controller, and waits until it listens: a command that is refused sleeps a second.
    pub(super) async fn resume(&mut self) -> Outcome {
        self.controller = Some(spawn_daemon(self.command("slurmctld").arg("-D"))?);
        let listens = async || Ok(TcpStream::connect(("127.0.0.1", self.port)).await.is_ok());
        until("slurmctld did not start", listens).await
    }

    /// The controller's resident memory.
    pub(super) fn resident_mib(&self) -> u64 {
        let pid = self.controller.as_ref().and_then(Child::id);
        pid.map_or(0, resident_mib_of)
    }

    /// One of [`PROGRAMS`]. It inherits no variables.
    pub(super) fn command(&self, name: &str) -> Command {
        let mut command = Command::new(find(name).unwrap_or_else(|| name.into()));
        command.env_clear().current_dir(&self.home.0);
        command.env("SLURM_CONF", self.home.0.join("slurm.conf"));
        command
    }
}
