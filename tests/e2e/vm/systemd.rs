//! The agent as a systemd service, with the unit from the manual.

use std::collections::BTreeMap;
use std::process::Command;

use super::{AGENT, Cluster, Job};
use crate::support::{METE, holds, until};

const UNIT: &str = "mete-agent.service";
const PROGRAM: &str = "/usr/local/bin/mete";

fn run(program: &str, args: &[&str]) {
    let output = Command::new(program).args(args).output().expect(program);
    assert!(output.status.success(), "{program} {args:?}: {output:?}");
}

fn systemctl(args: &str) {
    run("systemctl", &Vec::from_iter(args.split(' ')));
}

/// A cluster whose agent is a service; dropping it stops the service.
struct Service(Cluster);

impl Service {
    /// Starts the manual's unit with these additional settings.
    fn start(state: &str, settings: &str) -> Self {
        let manual = include_str!("../../../docs/operate/install.md");
        let unit = manual.split("```ini\n").nth(1).expect("a unit");
        let unit = unit.split("```").next().expect("its end");
        let mut site = Cluster::site();
        site.start_master();
        let (master, node, log) = (site.address(), site.node(AGENT), site.arg("logs/agent"));
        let flags = format!("--master {master} --name {node} --state-dir {state} --containers off");
        let unit = unit.replace("agent start", &format!("agent start {flags}"));
        let extra = format!("{settings}\nStandardOutput=append:{log}\n");
        let unit = format!("[Unit]\nDefaultDependencies=no\n{unit}{extra}");
        // Not a link, whose target other users might not reach.
        std::fs::File::create(PROGRAM).expect("a mount point");
        run("mount", &["--bind", METE, PROGRAM]);
        site.clears_up(state.as_ref());
        std::fs::write(format!("/run/systemd/system/{UNIT}"), unit).expect("writable");
        systemctl("daemon-reload");
        systemctl(&format!("start {UNIT}"));
        site.start_batch();
        Self(Cluster {
            _containerd: None,
            site,
        })
    }

    /// Waits until the agent has registered this many times.
    fn wait_for_registrations(&self, count: usize) {
        until("the agent to register", || {
            let log = std::fs::read_to_string(self.0.site.path("logs/agent")).unwrap_or_default();
            holds(log.matches("is registered").count() >= count, || log)
        });
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _best_effort = Command::new("systemctl").args(["stop", UNIT]).status();
        let _best_effort = Command::new("umount").args(["--lazy", PROGRAM]).status();
    }
}

/// The limits of a job, by the name of the cgroup file.
fn limits(job: &Job) -> BTreeMap<&'static str, String> {
    let cgroup = std::fs::read_to_string(job.directory.join("cgroup")).expect("the job runs");
    let cgroup = cgroup.trim().trim_start_matches("0::");
    let read = |file| {
        let text = std::fs::read_to_string(format!("/sys/fs/cgroup{cgroup}/{file}"));
        (file, text.expect(file).trim().to_owned())
    };
    let files = ["cpuset.cpus.effective", "memory.max", "pids.max"];
    files.map(read).into()
}

#[test]
#[ignore = "needs the virtual machine"]
fn a_job_keeps_running_within_its_limits_while_systemd_reloads_and_restarts_the_agent() {
    let service = Service::start("/tmp/root-agent", "");
    let cluster = &service.0;
    let job = cluster.idle("--cores 2 --whole-cores --memory 64MiB");
    let before = limits(&job);
    assert!(["2-3", "4-5", "6-7"].contains(&&*before["cpuset.cpus.effective"]));
    assert_eq!(before["memory.max"], (64 << 20).to_string());

    for (command, registrations) in [
        ("daemon-reload", 1),
        ("restart mete-agent", 2),
        ("kill --signal=KILL --kill-whom=main mete-agent", 3),
        ("stop mete-agent", 3),
        ("daemon-reload", 3),
        ("daemon-reexec", 3),
        ("start mete-agent", 4),
    ] {
        systemctl(command);
        service.wait_for_registrations(registrations);
        assert_eq!(limits(&job), before, "after {command}");
    }
    cluster.wait_for_explanation(&job, "its command has been running");
    cluster.cancel(&[&job]);
}

#[test]
#[ignore = "needs the virtual machine"]
fn an_agent_without_root_enforces_limits_in_its_delegated_cgroup() {
    let service = Service::start("/tmp/user-agent", "User=nobody");
    let flags = "--chdir / --cores 1 --memory 64MiB";
    let job = service.0.idle(flags);
    assert_eq!(job.status("Uid"), "65534");
    assert_eq!(limits(&job)["cpuset.cpus.effective"], "2");
    service.0.cancel(&[&job]);

    let args = format!("run {flags} -- dd if=/dev/zero of=/dev/null bs=200M count=1");
    let answer = service.0.site.mete(&Vec::from_iter(args.split(' ')));
    answer.says("OUT_OF_MEMORY");
}
