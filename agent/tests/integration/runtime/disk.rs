//! Tests disk quotas on a file system created for the purpose.

use std::os::unix::fs::MetadataExt;

use mete_agent::cgroup::{DiskLimit, EnforcementLevel, disk_enforcement};
use mete_agent::runtime::{Ending, Launch, Runtime};
use mete_test_support::QuotaDisk;

use crate::runtime::node::{Groups, Node, both, nobody};

const MIB: u64 = 1 << 20;

/// A task with a disk quota that writes 8 MiB into its directory.
fn writer(node: &Node, task: &str, mib: u64) -> Launch {
    let mut launch = node.launch(task, "dd if=/dev/zero of=big bs=64k count=128 2>&1");
    let own = node.directory.join("tasks").join(task);
    launch.working_directory = own.join("work");
    launch.limits.disk = Some(DiskLimit {
        directory: own,
        bytes: mib * MIB,
    });
    launch
}

#[test]
fn quota_applies_to_any_user() {
    both(async |groups, directory| {
        let at = directory.join("disk");
        // Quotas do not depend on cgroups.
        if groups != Groups::With {
            return;
        }
        let Some(_disk) = QuotaDisk::mount(&at, 64) else {
            return;
        };
        let row = disk_enforcement(&at);
        assert_eq!(row.level, EnforcementLevel::Enforced, "{row:?}");
        let mut node = Node::open(&at, groups);
        for (task, mib, user, fits) in [
            ("roomy", 16, None, true),
            ("root", 2, None, false),
            ("nobody", 2, Some(nobody(&[])), false),
        ] {
            let mut launch = writer(&node, task, mib);
            launch.user = user;
            let (run, big) = (launch.run.clone(), launch.working_directory.join("big"));
            node.runtime.prepare(launch);
            let ended = node.end_of(&run).await;
            let output = node.output(task);
            assert_eq!(ended.ending == Ending::Code(0), fits, "{task}: {output}");
            let taken = std::fs::metadata(big).expect("it was begun").blocks() * 512;
            assert!(
                taken <= mib * MIB && (taken == 8 * MIB) == fits,
                "{task}: {taken}"
            );
            assert!(fits || output.contains("quota"), "{task}: {output}");
        }
    });
}

#[test]
fn deleted_open_files_count() {
    both(async |groups, directory| {
        let at = directory.join("disk");
        if groups != Groups::With {
            return;
        }
        let Some(_disk) = QuotaDisk::mount(&at, 64) else {
            return;
        };
        let mut node = Node::open(&at, groups);
        let mut launch = writer(&node, "hidden", 4);
        let script = "exec 3>gone; rm gone; dd if=/dev/zero bs=64k count=48 >&3 2>/dev/null && \
                      ! dd if=/dev/zero of=more bs=64k count=48 2>/dev/null";
        launch.command = ["sh", "-c", script].map(str::to_owned).into();
        assert_eq!(node.finish(launch).await.ending, Ending::Code(0));
    });
}

#[test]
fn missing_quotas_are_reported() {
    let memory = std::path::Path::new("/dev/shm");
    if memory.is_dir() {
        let row = disk_enforcement(memory);
        assert_eq!(row.level, EnforcementLevel::AccountedOnly, "{row:?}");
        assert!(row.fix.contains("prjquota"), "{row:?}");
    }
}
