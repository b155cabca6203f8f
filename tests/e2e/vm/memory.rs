//! Ordinary memory that is granted on a NUMA node is there when its task needs it.

use super::{AGENT, Cluster, Job, Offline, kinds};
use crate::support::{holds, until};

const UNALIGNED: &str = "--cores 1 --memory 600MiB";
const ALIGNED: &str = "--cores 1 --align numa --memory 560MiB";

impl Cluster {
    /// A job that has touched this much memory and keeps it: `dd` blocks on the full pipe.
    fn hold_memory(&self, flags: &str, mib: u32) -> Job {
        let script = format!("$MARKED dd if=/dev/zero bs={mib}M count=1 | sleep 3600");
        let job = self.submit(flags, &script);
        until("the job to touch its memory", || job.holds_mib(mib));
        job
    }
}

impl Job {
    fn holds_mib(&self, mib: u32) -> Result<(), String> {
        let kib: u32 = self.status("RssAnon").parse().expect("a number");
        // The kernel updates this count in batches.
        holds(kib >= (mib - 1) << 10, || format!("{kib} KiB"))
    }
}

#[test]
#[ignore = "needs the virtual machine"]
fn aligned_and_unaligned_jobs_keep_memory() {
    let Some(cluster) = Cluster::with_containers() else {
        return;
    };
    for kind in kinds() {
        // Both get a CPU of node 0, which cannot hold the memory of both.
        let first = cluster.hold_memory(&format!("{UNALIGNED} {kind}"), 520);
        assert_eq!(first.status("Mems_allowed_list"), "0-1");
        let aligned = cluster.hold_memory(&format!("{ALIGNED} {kind}"), 500);
        first.holds_mib(520).expect("it keeps its memory");
        assert_eq!(aligned.status("Mems_allowed_list"), "0");
        assert_eq!(first.status("Mems_allowed_list"), "1");

        let later = cluster.idle(&format!("--memory 600MiB {kind}"));
        assert_eq!(later.status("Mems_allowed_list"), "1");
        cluster.cancel(&[&aligned]);
        first.wait_for("Mems_allowed_list", "0-1");
        later.wait_for("Mems_allowed_list", "0-1");
        cluster.cancel(&[&first, &later]);
    }
}

#[test]
#[ignore = "needs the virtual machine"]
fn old_job_migrates_after_upgrade() {
    let mut site = Cluster::site();
    site.install_earlier(&["master", AGENT, "batch"]);
    let mut cluster = Cluster::start(site, &["--containers", "off"], None);
    let old = cluster.hold_memory(UNALIGNED, 520);
    cluster.site.upgrade(&["master", AGENT, "batch"]);
    cluster.site.wait_for_batch();
    cluster.site.wait_for_agent(AGENT);

    let aligned = cluster.hold_memory(ALIGNED, 500);
    old.holds_mib(520).expect("it keeps its memory");
    let _offline = Offline::new(old.cpus());
    old.wait_for("Cpus_allowed_list", "4-7");
    assert_eq!(aligned.cpus(), [3].into());
}
