//! Exclusive cores are spread as requested, and stay exclusive when CPUs go offline or the topology
//! is read differently.

use std::process::Command;

use rustix::process::Signal;

use super::{AGENT, Cluster, Offline, kinds};
use crate::support::{holds, until};

#[test]
#[ignore = "needs the virtual machine"]
fn offline_fallback_avoids_exclusive_cores() {
    let Some(cluster) = Cluster::with_containers() else {
        return;
    };
    let other = cluster.idle("--cores 4 --align numa");
    assert_eq!(other.status("Cpus_allowed_list"), "4-7");
    let shared = cluster.idle("--cpus 0.5");
    assert_eq!(shared.status("Cpus_allowed_list"), "2-3");
    for kind in kinds() {
        let job = cluster.idle(&format!("--cores 1 {kind}"));
        assert_eq!(job.cpus(), [2].into());

        // Without the agent's help, it falls back to the reserved core.
        cluster.site.signal(AGENT, Signal::STOP);
        let offline = Offline::new(job.cpus());
        job.wait_for("Cpus_allowed_list", "0-1");
        cluster.site.signal(AGENT, Signal::CONT);
        job.wait_for("Cpus_allowed_list", "3");
        cluster.wait_for_explanation(&job, "exclusive CPU 2 is offline");
        let why = cluster.site.mete(&["why", "job", &job.id]).done();
        assert!(why.contains("DEVICE_GONE"), "{why}");

        drop(offline);
        job.wait_for("Cpus_allowed_list", "2");
        cluster.wait_for_explanation(&job, "its command has been running");
        cluster.cancel(&[&job]);
    }
}

#[test]
#[ignore = "needs the virtual machine"]
fn job_ends_without_fallback_cpu() {
    let flags = ["--cpus", "4-7", "--memory", "1GiB", "--containers", "off"];
    let cluster = Cluster::start(Cluster::site(), &flags, None);
    let other = cluster.idle("--cores 3");
    let job = cluster.idle("--cores 1");

    let _offline = Offline::new(job.cpus());

    cluster.wait_for_explanation(&job, "no CPU is shared");
    assert!(!job.directory.join("cwd").exists());
    assert_eq!(other.cpus().len(), 3);
}

#[test]
#[ignore = "needs the virtual machine"]
fn spreads_two_cpus_over_both_sockets() {
    let cluster = Cluster::start(Cluster::site(), &["--containers", "off"], None);
    for expected in [[2, 4], [3, 5]] {
        let job = cluster.idle("--cores 2 --spread-cores socket");
        assert_eq!(job.cpus(), expected.into());
    }
}

/// Hides a folder of sysfs until it is dropped.
struct Hidden(String);

impl Hidden {
    fn new(folder: &str) -> Self {
        let path = format!("/sys/devices/system/{folder}");
        let status = Command::new("mount")
            .args(["-t", "tmpfs", "none", &path])
            .status();
        assert!(status.expect("mount").success());
        Self(path)
    }
}

impl Drop for Hidden {
    fn drop(&mut self) {
        let _best_effort = Command::new("umount").args(["-l", &self.0]).status();
    }
}

#[test]
#[ignore = "needs the virtual machine"]
fn jobs_survive_topology_change() {
    let site = Cluster::site();
    let hidden = ["node", "cpu/cpu0/topology", "cpu/cpu1/topology"].map(Hidden::new);
    let mut cluster = Cluster::start(site, &["--containers", "off"], None);
    // CPU 1 turns out to be part of the reserved core, and node 0 to have only 32 pages.
    let pinned = cluster.idle("--cores 1 --memory 64MiB");
    assert_eq!(pinned.cpus(), [1].into());
    let paged = cluster.idle("--memory 64MiB --pages 2MiB=48");
    let aligned = ["submit", "--cores=4", "--align=numa", "--", "true"];
    let aligned = cluster.site.mete(&aligned).done();
    until("the alignment to be refused", || {
        let why = cluster.site.mete(&["why", "job", &aligned]);
        holds(why.stdout.contains("numa topology is unknown"), || {
            why.to_string()
        })
    });

    cluster.site.kill(AGENT);
    drop(hidden);
    cluster.site.restart(AGENT);

    cluster.site.mete(&["batch", "wait", &aligned]).done();
    assert_eq!(pinned.cpus(), [1].into());
    paged.wait_for("Mems_allowed_list", "0-1");
    cluster.wait_for_explanation(&pinned, "its command has been running");
}
