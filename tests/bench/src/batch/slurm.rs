//! The Slurm baseline: one node, no accounting, no cgroups and the shortest scheduling interval, so
//! that only Slurm's launch path is timed.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use mete_cli::error::{CliError, Outcome};
use mete_local_kubernetes::free_port;
use mete_model::Code;
use tokio::process::{Child, Command};

use super::spawn_daemon;
use crate::float;

/// Timeout for the node to become idle, and for the next task to end.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Each poll starts a process, which takes CPU time from Slurm.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

const SCRIPT: &str = "#!/bin/sh\ntrue\n";

/// Tasks per second; `None` where Slurm is not installed.
///
/// # Errors
/// Slurm is installed but does not work.
pub(super) async fn rate(home: &Path, tasks: u32) -> Outcome<Option<f64>> {
    let found = Command::new("slurmctld").arg("-V").output().await;
    if found.is_err() {
        return Ok(None);
    }
    let slurm = Slurm::start(&home.join("slurm")).await?;
    let script = slurm.folder.join("task.sh");
    std::fs::write(&script, SCRIPT)
        .map_err(|error| CliError::io("cannot write the job script", &error))?;
    let script = script.display().to_string();
    let array = format!("--array=0-{}", tasks.saturating_sub(1));
    let begun = Instant::now();
    slurm
        .run("sbatch", &[&array, "-o", "/dev/null", &script])
        .await?;
    let (mut left, mut last_progress) = (usize::MAX, Instant::now());
    while left > 0 {
        tokio::time::sleep(POLL_INTERVAL).await;
        let now = slurm
            .run("squeue", &["-h", "-r", "-o", "%T"])
            .await?
            .lines()
            .count();
        if now < left {
            (left, last_progress) = (now, Instant::now());
        } else if last_progress.elapsed() > TIMEOUT {
            let message = format!("Slurm makes no progress: {left} tasks are left");
            return Err(CliError::new(Code::TimedOut, message));
        }
    }
    Ok(Some(float(tasks.into()) / begun.elapsed().as_secs_f64()))
}

/// Slurm's daemons, which are killed on drop.
struct Slurm {
    folder: std::path::PathBuf,
    _daemons: [Child; 3],
}

impl Slurm {
    async fn start(folder: &Path) -> Outcome<Self> {
        let (state, spool) = (folder.join("state"), folder.join("spool"));
        for folder in [&state, &spool] {
            std::fs::create_dir_all(folder)
                .map_err(|error| CliError::io("cannot create a directory", &error))?;
        }
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname");
        let host = host.map_err(|error| CliError::io("cannot read the host name", &error))?;
        let (control, node) = (free_port()?, free_port()?);
        let text = settings(folder, host.trim(), (control, node));
        let path = folder.join("slurm.conf");
        std::fs::write(&path, text)
            .map_err(|error| CliError::io("cannot write slurm.conf", &error))?;
        let daemon = |name: &str, more: &[&str]| {
            let mut command = Command::new(name);
            command.arg("-D").arg("-f").arg(&path).args(more);
            command
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            let child = command.kill_on_drop(true).spawn();
            child.map_err(|error| CliError::io(name, &error))
        };
        let daemons = [
            start_munge(folder).await?,
            daemon("slurmctld", &[])?,
            daemon("slurmd", &["-N", host.trim()])?,
        ];
        let slurm = Self {
            folder: folder.to_owned(),
            _daemons: daemons,
        };
        let begun = Instant::now();
        // sinfo fails until the controller listens.
        while !slurm
            .run("sinfo", &["-h", "-o", "%T"])
            .await
            .is_ok_and(|it| it.contains("idle"))
        {
            if begun.elapsed() > TIMEOUT {
                let message = "the Slurm node did not become idle";
                return Err(CliError::new(Code::TimedOut, message));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(slurm)
    }

    async fn run(&self, program: &str, arguments: &[&str]) -> Outcome<String> {
        let result = Command::new(program)
            .args(arguments)
            .env("SLURM_CONF", self.folder.join("slurm.conf"))
            .output()
            .await;
        let output = result.map_err(|error| CliError::io(program, &error))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        Err(CliError::new(
            Code::Internal,
            format!("{program}: {stderr}"),
        ))
    }
}

fn settings(folder: &Path, host: &str, (control, node): (u16, u16)) -> String {
    let common = common_settings(folder, host, control);
    let folder = folder.display();
    format!(
        "{common}\
         SlurmdPort={node}\n\
         SlurmdSpoolDir={folder}/spool\n\
         SlurmdPidFile={folder}/slurmd.pid\n\
         SelectTypeParameters=CR_Core\n\
         SchedulerParameters=batch_sched_delay=0,sched_interval=1,sched_min_interval=1,\
         bf_interval=1,default_queue_depth=10000,partition_job_depth=10000\n\
         MaxArraySize=1000001\n\
         MaxJobCount=1000000\n\
         NodeName={host} NodeAddr=127.0.0.1 CPUs=16 State=UNKNOWN\n"
    )
}

/// The lines of `slurm.conf` that all benchmarks share.
pub(crate) fn common_settings(folder: &Path, host: &str, port: u16) -> String {
    let folder = folder.display();
    format!(
        "ClusterName=bench\n\
         SlurmctldHost={host}(127.0.0.1)\n\
         SlurmctldPort={port}\n\
         SlurmUser=root\n\
         AuthInfo=socket={folder}/munge.socket\n\
         StateSaveLocation={folder}/state\n\
         SlurmctldPidFile={folder}/slurmctld.pid\n\
         SlurmctldLogFile={folder}/slurmctld.log\n\
         SlurmdLogFile={folder}/slurmd.log\n\
         ProctrackType=proctrack/linuxproc\n\
         TaskPlugin=task/none\n\
         JobAcctGatherType=jobacct_gather/none\n\
         AccountingStorageType=accounting_storage/none\n\
         SelectType=select/cons_tres\n\
         SchedulerType=sched/backfill\n\
         MpiDefault=none\n\
         SlurmdParameters=config_overrides\n\
         PartitionName=all Nodes=ALL Default=YES MaxTime=INFINITE State=UP\n"
    )
}

/// Starts MUNGE with a new key. Slurm listens on all interfaces and runs jobs as root, so it must
/// authenticate its clients.
pub(crate) async fn start_munge(folder: &Path) -> Outcome<Child> {
    let file = |kind: &str| folder.join(format!("munge.{kind}"));
    let mut mungekey = Command::new("/usr/sbin/mungekey");
    mungekey.args(["--create", "--keyfile"]).arg(file("key"));
    // Without a key, munged does not start.
    let created = mungekey.status().await;
    created.map_err(|error| CliError::io("mungekey", &error))?;
    let mut munged = Command::new("/usr/sbin/munged");
    munged.args(["--foreground", "--force", "--socket"]);
    munged.arg(file("socket"));
    for kind in ["key", "pid", "seed"] {
        munged.arg(format!("--{kind}-file")).arg(file(kind));
    }
    let munged = spawn_daemon(&mut munged)?;
    let begun = Instant::now();
    while !file("socket").exists() {
        if begun.elapsed() > TIMEOUT {
            return Err(CliError::new(Code::TimedOut, "munged did not start"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(munged)
}
