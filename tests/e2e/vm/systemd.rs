//! The agent as a systemd service.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use super::{AGENT, Cluster, Job, assert_guest};
use crate::support::{METE, holds, until};

const UNITS: &str = "/run/systemd/system";
const LOG: &str = "/tmp/units.log";
const PROGRAM: &str = "/usr/local/bin/mete-under-test";
const TASKS: &str = "/mete.slice/mete-tasks.service/";

/// The package's units.
const PACKAGED: [(&str, &str); 2] = [
    (
        "agent",
        include_str!("../../../src/package/systemd/mete-agent.service"),
    ),
    (
        "tasks",
        include_str!("../../../src/package/systemd/mete-tasks.service"),
    ),
];

/// Runs a script as an operator would, and returns its output.
pub(super) fn try_sh(script: &str) -> Result<String, String> {
    assert_guest();
    let mut bash = Command::new("bash");
    bash.args(["-ec", script]).current_dir("/").env_clear();
    bash.envs(std::env::vars().filter(|(name, _)| name.ends_with("_PACKAGE")));
    let output = bash
        .env("PATH", "/usr/sbin:/usr/bin")
        .output()
        .expect("bash");
    holds(output.status.success(), || format!("{script}: {output:?}"))?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[track_caller]
pub(super) fn sh(script: &str) -> String {
    try_sh(script).expect("the script succeeds")
}

pub(super) fn sh_until(script: &str) -> String {
    // Starting processes without a pause would starve the emulated machine.
    let poll = || try_sh(script).inspect_err(|_| std::thread::sleep(Duration::from_secs(1)));
    mete_test_support::wait::within(Duration::from_secs(300), "a script to succeed", poll)
}

fn systemctl(args: &str) {
    sh(&format!("systemctl {args}"));
}

/// Lets mete's units run in the guest, which has neither a full boot nor a journal. Dropping it
/// stops and deletes them.
pub(super) struct Units;

impl Units {
    pub(super) fn new() -> Self {
        let settings =
            format!("[Unit]\nDefaultDependencies=no\n[Service]\nStandardOutput=append:{LOG}");
        sh(&format!(
            "cd {UNITS}; mkdir -p mete-.service.d; echo '{settings}' >mete-.service.d/guest.conf"
        ));
        Self
    }
}

impl Drop for Units {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let report = try_sh(&format!("tail -60 {LOG}; systemctl status 'mete*' || true"));
            eprintln!("{}", report.unwrap_or_else(|error| error));
        }
        let _best_effort = try_sh(&format!(
            "set +e; systemctl stop mete-agent mete.slice; umount --lazy {PROGRAM}
             rm -r {UNITS}/mete-* {LOG} /run/mete; systemctl daemon-reload; systemctl reset-failed"
        ));
    }
}

/// Mounts a binary rather than linking it, because other users might not reach its directory.
fn install(binary: &str) {
    sh(&format!(
        "umount --lazy {PROGRAM} || touch {PROGRAM}; mount --bind '{binary}' {PROGRAM}"
    ));
}

/// A cluster whose agent is a service.
struct Service {
    _units: Units,
    cluster: Cluster,
}

impl Service {
    /// Starts these units, each with the additional settings.
    fn start(binary: &str, state: &str, units: &[(&str, &str)], settings: &str) -> Self {
        let mut site = Cluster::site();
        let guard = Units::new();
        if binary != METE {
            site.install_earlier(&["master", "batch"]);
        }
        site.start_master();
        let (master, node) = (site.address(), site.node(AGENT));
        let flags = format!("--master {master} --name {node} --state-dir {state} --containers off");
        let command = format!("{PROGRAM} agent start {flags}");
        for (name, unit) in units {
            let unit = unit.replace("/usr/bin/mete agent start", &command) + settings;
            std::fs::write(format!("{UNITS}/mete-{name}.service"), unit).expect("writable");
        }
        install(binary);
        site.add_external_state(state.as_ref());
        systemctl("daemon-reload");
        systemctl("start mete-agent");
        site.start_batch();
        let cluster = Cluster {
            _containerd: None,
            site,
        };
        Self {
            _units: guard,
            cluster,
        }
    }

    /// Waits until the agent has registered this many times.
    fn wait_for_registrations(&self, count: usize) {
        until("the agent to register", || {
            let log = std::fs::read_to_string(LOG).unwrap_or_default();
            holds(log.matches("is registered").count() >= count, || log)
        });
    }
}

/// The limits of a job, by the name of the cgroup file.
fn limits(job: &Job) -> BTreeMap<&'static str, String> {
    let cgroup = job.cgroup();
    let read = |file| {
        let text = std::fs::read_to_string(format!("/sys/fs/cgroup{cgroup}/{file}"));
        (file, text.expect(file).trim().to_owned())
    };
    let files = ["cpuset.cpus.effective", "memory.max", "pids.max"];
    files.map(read).into()
}

#[test]
#[ignore = "needs the virtual machine"]
fn limits_survive_reload_and_restart() {
    let service = Service::start(METE, "/tmp/root-agent", &PACKAGED, "");
    let cluster = &service.cluster;
    let job = cluster.idle("--cores 2 --whole-cores --memory 64MiB");
    assert!(job.cgroup().starts_with(TASKS), "{}", job.cgroup());
    sh("! systemctl restart mete-tasks");
    let before = limits(&job);
    assert!(["2-3", "4-5", "6-7"].contains(&&*before["cpuset.cpus.effective"]));
    assert_eq!(before["memory.max"], (64 << 20).to_string());

    for (command, registrations) in [
        ("daemon-reload", 1),
        ("restart mete-agent", 2),
        ("kill --signal=KILL --kill-whom=main mete-agent", 3),
        ("kill --signal=KILL --kill-whom=main mete-tasks", 3),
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
fn rootless_agent_uses_delegated_cgroup() {
    let manual = include_str!("../../../docs/reference/installation.md");
    let settings = manual.split("```ini\n").nth(1).expect("a drop-in");
    let settings = settings.split("```").next().expect("its end");
    let settings = settings
        .replace("worker", "nobody")
        .replace("mete/agent", "user-agent");
    let service = Service::start(METE, "/var/lib/user-agent", &PACKAGED, &settings);
    let flags = "--chdir / --cores 1 --memory 64MiB";
    let job = service.cluster.idle(flags);
    systemctl("restart mete-agent");
    service.wait_for_registrations(2);
    assert!(job.cgroup().starts_with(TASKS), "{}", job.cgroup());
    assert_eq!(job.status("Uid"), "65534");
    assert_eq!(limits(&job)["cpuset.cpus.effective"], "2");
    service.cluster.cancel(&[&job]);

    let args = format!("run {flags} -- dd if=/dev/zero of=/dev/null bs=200M count=1");
    let answer = service.cluster.site.mete(&Vec::from_iter(args.split(' ')));
    answer.stderr_has("OUT_OF_MEMORY");
}

#[test]
#[ignore = "needs the virtual machine"]
fn upgraded_agent_migrates_cgroup() {
    let earlier = std::env::var("METE_EARLIER").expect("an earlier release");
    let unit = "[Service]\nExecStart=/usr/bin/mete agent start\nDelegate=yes\nKillMode=process\n";
    let mut service = Service::start(&earlier, "/tmp/old-agent", &[("agent", unit)], "");
    let old = service.cluster.idle("--cpus 1 --memory 64MiB");
    // Later releases already put their tasks in the delegated unit.
    let must_move = crate::compatibility::earlier_is_first_release();
    let parent = if must_move { "/mete/" } else { TASKS };
    assert!(old.cgroup().starts_with(parent), "{}", old.cgroup());
    let top = Vec::from_iter(old.cgroup().split('/').take(3)).join("/");

    // The old agent does not meet the new master, so it registers no more often.
    systemctl("stop mete-agent");
    service.cluster.site.upgrade(&["master", "batch"]);
    install(METE);
    systemctl("start mete-agent");
    service.wait_for_registrations(2);
    service.cluster.site.wait_for_batch();
    let cluster = &service.cluster;
    let pinned = cluster.idle("--cores 2");
    assert!(old.cpus().is_disjoint(&pinned.cpus()));
    cluster.cancel(&[&old, &pinned]);
    if !must_move {
        return;
    }

    systemctl("stop mete-agent");
    sh_until(&format!(
        "! grep 'populated 1' /sys/fs/cgroup{top}/cgroup.events"
    ));
    systemctl("start mete-agent");
    service.wait_for_registrations(3);
    let new = cluster.idle("--cpus 1");
    systemctl("restart mete-agent");
    service.wait_for_registrations(4);
    assert!(new.cgroup().starts_with(TASKS), "{}", new.cgroup());
    sh(&format!("test ! -e /sys/fs/cgroup{top}"));
    cluster.cancel(&[&new]);
}
