//! Huge pages come from the NUMA node on which they were granted.

use rustix::process::{Pid, Signal, kill_process};

use super::{Cluster, Job, kinds};
use crate::support::{holds, until};

/// A job with a grant of 2 MiB pages, and the file for them. Dropping it frees the pages.
struct Owner {
    job: Job,
    file: String,
}

impl Owner {
    /// Starts a job that waits, and then allocates its pages while it runs on this CPU.
    fn start(cluster: &Cluster, flags: &str, pages: u32, cpu: u32) -> Self {
        let file = format!("/dev/hugepages/{}", uuid::Uuid::new_v4());
        let allocate = format!("busybox fallocate -l {} {file}", pages << 21);
        let script = format!("$MARKED sleep 3600; busybox taskset -c {cpu} {allocate}; sleep 3600");
        let job = cluster.submit(&format!("{flags} --pages 2MiB={pages}"), &script);
        Self { job, file }
    }

    /// Lets the job allocate, and waits until each node has this many free pages.
    fn allocate(&self, expected: [&str; 2]) {
        let name = self.job.directory.file_name();
        let pid = name.and_then(|name| Pid::from_raw(name.to_str()?.parse().ok()?));
        kill_process(pid.expect("a process id"), Signal::KILL).expect("it waits");
        until(&format!("{expected:?} free pages"), || {
            let free = [0, 1].map(|node| {
                let pool = format!("/sys/devices/system/node/node{node}/hugepages");
                let free = std::fs::read_to_string(pool + "/hugepages-2048kB/free_hugepages");
                free.expect("a pool").trim().to_owned()
            });
            holds(free == expected, || format!("{free:?}"))
        });
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        let _never_made = std::fs::remove_file(&self.file);
    }
}

const ALIGNED: &str = "--cores 1 --align numa --memory 64MiB";

#[test]
#[ignore = "needs the virtual machine"]
fn pages_come_from_granted_node() {
    let Some(cluster) = Cluster::with_containers() else {
        return;
    };
    // Only node 1 has a gigantic page, so the core must be there too.
    let script = "fallocate -l 1G /dev/hugepages1G/page && rm /dev/hugepages1G/page";
    let script = format!("{script} && exec $MARKED sleep 3600");
    let job = cluster.submit(&format!("{ALIGNED} --pages 1GiB=1"), &script);
    assert_eq!(job.status("Mems_allowed_list"), "1");
    assert_eq!(job.cpus(), [4].into());
    cluster.cancel(&[&job]);

    for kind in kinds() {
        // It is granted the pages of node 0, and allocates them on a CPU of node 1.
        let first = Owner::start(&cluster, &kind, 32, 7);
        let aligned = Owner::start(&cluster, &format!("{ALIGNED} {kind}"), 32, 4);
        first.allocate(["0", "32"]);
        aligned.allocate(["0", "0"]);
        for owner in [&first, &aligned] {
            std::fs::remove_file(&owner.file).expect("it has pages");
        }
        cluster.cancel(&[&first.job, &aligned.job]);
    }

    // A grant of 32 + 16 pages that takes 16 + 32 leaves the other job's pages on node 0.
    let spanning = Owner::start(&cluster, "", 48, 7);
    let aligned = Owner::start(&cluster, ALIGNED, 16, 4);
    spanning.allocate(["16", "0"]);
    aligned.allocate(["0", "0"]);
    cluster.wait_for_explanation(&aligned.job, "NUMA nodes 0-1");
}
