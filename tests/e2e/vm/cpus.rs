//! Exclusive cores stay exclusive, also when CPUs go offline.

use rustix::process::Signal;

use super::{AGENT, Cluster, Offline, kinds};

#[test]
#[ignore = "needs the virtual machine"]
fn a_job_whose_cpu_goes_offline_stays_off_exclusive_cores_and_its_owner_is_told() {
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
fn a_job_ends_if_its_cpu_goes_offline_and_all_others_are_exclusive() {
    let flags = ["--cpus", "4-7", "--memory", "1GiB", "--containers", "off"];
    let cluster = Cluster::start(Cluster::site(), &flags, None);
    let other = cluster.idle("--cores 3");
    let job = cluster.idle("--cores 1");

    let _offline = Offline::new(job.cpus());

    cluster.wait_for_explanation(&job, "no CPU is shared");
    assert!(!job.directory.join("cwd").exists());
    assert_eq!(other.cpus().len(), 3);
}
