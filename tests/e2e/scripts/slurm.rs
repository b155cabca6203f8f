//! Checks the expected files against a private one-node Slurm.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use super::cases::{ALL, ENVIRONMENT};
use crate::support::{free_port, holds, until, wait_for_file};

struct Slurm {
    daemons: Vec<Child>,
    directory: tempfile::TempDir,
}

impl Slurm {
    fn start() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let home = directory.path().display().to_string();
        let config = format!(
            "ClusterName=test
SlurmctldHost=localhost(127.0.0.1)
SlurmctldPort={}
SlurmdPort={}
CommunicationParameters=NoInAddrAny,NoCtldInAddrAny
AuthInfo=socket={home}/munge.socket
StateSaveLocation={home}/state
SlurmdSpoolDir={home}/spool
SlurmctldPidFile={home}/slurmctld.pid
SlurmdPidFile={home}/slurmd.pid
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
MailProg=/bin/true
NodeName=node NodeHostname=localhost NodeAddr=127.0.0.1 CPUs=16
PartitionName=all Nodes=node Default=YES
",
            free_port(),
            free_port(),
        );
        std::fs::write(directory.path().join("slurm.conf"), config).expect("a file");
        let daemons = Vec::new();
        let mut slurm = Self { daemons, directory };
        let root = slurm.directory.path().to_owned();
        slurm.run(&root, "mungekey --create --keyfile=munge.key");
        slurm.spawn(&format!(
            "munged --foreground --force --key-file={home}/munge.key --socket={home}/munge.socket \
             --pid-file={home}/munge.pid --seed-file={home}/munge.seed"
        ));
        wait_for_file(&root.join("munge.socket"));
        slurm.spawn("slurmctld -D");
        slurm.spawn("slurmd -D -N node");
        until("Slurm's node to be idle", || {
            let output = slurm.command(&root, "sinfo -h -o %t").output();
            let output = output.expect("sinfo starts");
            holds(output.stdout == b"idle\n", || format!("{output:?}"))
        });
        slurm
    }

    fn command(&self, directory: &Path, line: &str) -> Command {
        let mut words = line.split(' ');
        let mut command = Command::new(words.next().expect("a program"));
        command
            .args(words)
            .current_dir(directory)
            .stdin(Stdio::null());
        command.env("SLURM_CONF", self.directory.path().join("slurm.conf"));
        command.envs(ENVIRONMENT).env("SUBMIT", "sbatch");
        command
    }

    fn spawn(&mut self, line: &str) {
        let daemon = self.command(self.directory.path(), line).spawn();
        self.daemons.push(daemon.expect(line));
    }

    fn run(&self, directory: &Path, line: &str) -> String {
        let output = self.command(directory, line).output().expect(line);
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }
}

impl Drop for Slurm {
    fn drop(&mut self) {
        // Jobs are left only after a failure, and would outlive the daemons.
        let mut cancel = self.command(self.directory.path(), "scancel --partition=all");
        let _nothing_runs = cancel.status();
        for daemon in self.daemons.iter_mut().rev() {
            let _has_ended = (daemon.kill(), daemon.wait());
        }
    }
}

#[test]
fn slurm_writes_the_same_files() {
    let is_installed = |name| Path::new("/usr/sbin").join(name).exists();
    let has_slurm = ["slurmctld", "slurmd", "munged"]
        .into_iter()
        .all(is_installed);
    if !rustix::process::geteuid().is_root() || !has_slurm {
        return mete_test_support::skip("Slurm needs root and `cargo xtask setup --long`");
    }
    let slurm = Slurm::start();
    for case in ALL {
        let directory = case.write(slurm.directory.path());
        let job = slurm.run(&directory, "sbatch --parsable job");
        if case.is_cancelled {
            wait_for_file(&directory.join("ready"));
            slurm.run(&directory, &format!("scancel {job}"));
        }
        until(case.name, || {
            let jobs = slurm.run(&directory, "squeue -h");
            holds(jobs.is_empty(), || jobs)
        });
        case.check(&directory);
    }
}
