//! Containers under a runtime that uses the systemd cgroup driver.

use mete_test_support::containers::{Containerd, IMAGE, Release};
use rustix::process::Signal;

use super::systemd::{sh, sh_until};
use super::{AGENT, Cluster, Job};

/// The values of these control files in the job's pod cgroup.
fn pod_limits(job: &Job, files: &str) -> String {
    let scope = job.cgroup();
    assert!(
        scope.starts_with("/mete.slice/") && scope.ends_with(".scope"),
        "{scope}"
    );
    sh(&format!("cd /sys/fs/cgroup{scope}/..; paste -d, {files}"))
}

#[test]
#[ignore = "needs the virtual machine"]
fn container_limits_hold_under_systemd() {
    let site = Cluster::site();
    let Some(mut containerd) = Containerd::start(Release::Packaged, &site.path("containerd"))
    else {
        return;
    };
    containerd.use_systemd_cgroups();
    let socket = containerd.socket().display().to_string();
    let mut cluster = Cluster::start(site, &["--containers", &socket], Some(containerd));
    let image = format!("--image {IMAGE} --memory 64MiB");
    let shared = cluster.idle(&format!(
        "{image} --cpus 0.5 --cpu-limit 1.5 --pids-limit 90"
    ));
    assert_eq!(shared.status("Cpus_allowed_list"), "2-7");
    let pinned = cluster.idle(&format!("{image} --cores 4 --align numa --pages 2MiB=2"));
    let check = || {
        assert_eq!(shared.status("Cpus_allowed_list"), "2-3");
        assert_eq!(pinned.status("Cpus_allowed_list"), "4-7");
        assert_eq!(pinned.status("Mems_allowed_list"), "1");
        assert_eq!(pod_limits(&pinned, "hugetlb.2MB.max"), "4194304");
        let limits = pod_limits(&shared, "memory.max cpu.max pids.max ../cpu.weight");
        assert_eq!(limits, "67108864,150000 100000,90,50");
    };
    check();

    // The limits must hold without the agent's repairs.
    cluster.site.signal(AGENT, Signal::STOP);
    sh("systemctl daemon-reload");
    check();
    cluster.site.kill(AGENT);
    cluster.site.restart(AGENT);
    cluster.site.wait_for_agent(AGENT);
    check();
    cluster.cancel(&[&pinned]);
    shared.wait_for("Cpus_allowed_list", "2-7");

    let process = cluster.idle("--cpus 2");
    sh_until("grep -x 25 /sys/fs/cgroup/mete.slice/mete-*.slice/cpu.weight");
    let run = format!("run {image} -- dd if=/dev/zero of=/dev/null bs=200M count=1");
    cluster.site.cli(&run).stderr_has("OUT_OF_MEMORY");
    cluster.cancel(&[&shared, &process]);
    sh_until("! { systemctl list-units; ls /run/systemd/system.control; } | grep 'mete-.*-t\\.'");
}
