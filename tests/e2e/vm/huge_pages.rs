//! Huge pages come from the NUMA node on which they were granted.

use super::{Cluster, Job, kinds};

impl Cluster {
    /// A job that has allocated huge pages while it ran on this CPU, and keeps them.
    fn hold_pages(&self, flags: &str, pages: u32, cpu: u32) -> (Job, HugeFile) {
        let file = HugeFile(format!("/dev/hugepages/{}", uuid::Uuid::new_v4()));
        let allocate = format!("busybox fallocate -l {} {}", pages << 21, file.0);
        let script = format!("busybox taskset -c {cpu} {allocate} && exec $MARKED sleep 3600");
        let flags = format!("{flags} --pages 2MiB={pages}");
        (self.submit(&flags, &script), file)
    }
}

/// A file in hugetlbfs; dropping it frees its pages.
struct HugeFile(String);

impl Drop for HugeFile {
    fn drop(&mut self) {
        let _never_made = std::fs::remove_file(&self.0);
    }
}

fn free_pages() -> [String; 2] {
    [0, 1].map(|node| {
        let pool = format!("/sys/devices/system/node/node{node}/hugepages/hugepages-2048kB");
        let free = std::fs::read_to_string(format!("{pool}/free_hugepages"));
        free.expect("a pool").trim().to_owned()
    })
}

#[test]
#[ignore = "needs the virtual machine"]
fn huge_pages_come_from_the_numa_node_of_the_grant() {
    let Some(cluster) = Cluster::with_containers() else {
        return;
    };
    for kind in kinds() {
        // It is granted the pages of node 0, and allocates them on a CPU of node 1.
        let (first, _file) = cluster.hold_pages(&kind, 32, 7);
        assert_eq!(free_pages(), ["0", "32"]);
        let flags = format!("--cores 1 --align numa --memory 64MiB {kind}");
        let (aligned, _file) = cluster.hold_pages(&flags, 32, 4);
        assert_eq!(free_pages(), ["0", "0"]);
        cluster.cancel(&[&first, &aligned]);
    }

    // A grant of 32 + 16 pages that takes 16 + 32 leaves the next job's pages on the other node.
    let (spanning, file) = cluster.hold_pages("", 48, 7);
    assert_eq!(free_pages(), ["16", "0"]);
    let (last, _file) = cluster.hold_pages("--cores 1 --align numa --memory 64MiB", 16, 4);
    cluster.wait_for_explanation(&last, "NUMA nodes 0-1");
    drop(file);
    cluster.cancel(&[&spanning, &last]);

    // Only node 1 has a gigantic page, so the core must be there too.
    let file = HugeFile("/dev/hugepages1G/page".to_owned());
    let script = format!("fallocate -l 1G {} && exec $MARKED sleep 3600", file.0);
    let job = cluster.submit("--cores 1 --align numa --pages 1GiB=1", &script);
    assert!(job.cpus().is_subset(&(4..8).collect()), "{:?}", job.cpus());
    assert_eq!(job.status("Mems_allowed_list"), "1");
}
