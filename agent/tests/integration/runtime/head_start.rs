//! Tests what a quiet node prepares before a run's launch.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use mete_agent::runtime::identity::ProcessStat;
use mete_agent::runtime::{Ending, Launch, RunName, Runtime};
use mete_test_support::skip;
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_change, unmount,
};
use tokio::time::timeout;

use crate::runtime::node::{Groups, Node, both, own_view, records_of, wait_for};

/// How many hierarchies have a cgroup of this run.
fn cgroups_named(run: &RunName) -> usize {
    let pattern = format!("{}.main", run.as_str());
    let found = Command::new("find")
        .args(["/sys/fs/cgroup", "-name", &pattern])
        .output();
    String::from_utf8_lossy(&found.expect("find").stdout)
        .lines()
        .count()
}

#[test]
fn expected_run_gets_the_limits_of_its_launch() {
    both(async |groups, directory| {
        if groups == Groups::Without {
            return;
        }
        let mut node = Node::open(&directory, groups);
        let mut launch = node.launch("late", "for i in $(seq 20); do sleep 600 & done");
        node.runtime
            .expect(launch.run.clone(), launch.limits.clone(), false);
        wait_for("its cgroups", || cgroups_named(&launch.run) > 0).await;

        launch.limits.pids = Some(8);
        let run = launch.run.clone();
        let ended = node.finish(launch).await;
        assert!(ended.stats.pids_limit_hits > 0, "{ended:?}");
        assert_eq!(cgroups_named(&run), 0);
    });
}

#[test]
fn expected_run_that_never_starts_leaves_nothing() {
    for is_launched in [false, true] {
        both(async |groups, directory| {
            if groups == Groups::Without {
                return;
            }
            let mut node = Node::open(&directory, groups);
            let mut launch = node.launch("never", "true");
            let run = launch.run.clone();
            node.runtime
                .expect(run.clone(), launch.limits.clone(), false);
            wait_for("its cgroups", || cgroups_named(&run) > 0).await;
            if is_launched {
                launch.command.clear();
                let ending = node.finish(launch).await.ending;
                assert!(matches!(ending, Ending::ExecFailed { .. }), "{ending:?}");
            } else {
                node.runtime.forget(&run);
            }
            let records = records_of(&directory, &run);
            let is_gone = || cgroups_named(&run) == 0 && !records.path().exists();
            wait_for("their removal", is_gone).await;
        });
    }
}

#[test]
fn restart_undoes_head_start() {
    both(async |groups, directory| {
        if groups == Groups::Without {
            return;
        }
        // Like a killed agent, it never launches the run and never cleans up.
        let earlier = Node::open(&directory, groups);
        let launch = earlier.launch("cut", "exit 3");
        let run = launch.run.clone();
        (earlier.runtime).expect(run.clone(), launch.limits.clone(), false);
        wait_for("its cgroups", || cgroups_named(&run) > 0).await;
        drop(earlier);

        let mut node = Node::open(&directory, groups);
        let is_gone = || {
            let found = node.runtime.list().expect("the runs");
            found.iter().for_each(|it| node.runtime.forget(&it.run));
            found.is_empty() && cgroups_named(&run) == 0
        };
        wait_for("their removal", is_gone).await;
        assert_eq!(node.finish(launch).await.ending, Ending::Code(3));
    });
}

/// The mount namespace of an init process that a shim of this test has started.
fn blank() -> Option<File> {
    let parent = |pid| Some(ProcessStat::read("/proc".as_ref(), pid)?.parent);
    let own = Path::new("/proc/self/ns/mnt").metadata().expect("procfs");
    let entries = std::fs::read_dir("/proc").expect("procfs").flatten();
    entries
        .filter_map(|it| it.file_name().to_str()?.parse().ok())
        .filter(|pid| parent(*pid).and_then(parent) == Some(std::process::id()))
        .filter_map(|pid| File::open(format!("/proc/{pid}/ns/mnt")).ok())
        .find(|it| it.metadata().is_ok_and(|it| it.ino() != own.ino()))
}

/// Announces a launch, and returns the namespace that was prepared for it, unless that expired unseen.
pub(super) async fn expect(node: &Node, launch: &Launch) -> Option<File> {
    let found = std::cell::OnceCell::new();
    node.runtime
        .expect(launch.run.clone(), launch.limits.clone(), false);
    let exists = || blank().is_some_and(|it| found.set(it).is_ok());
    let _missed = timeout(Duration::from_secs(2), wait_for("its namespaces", exists)).await;
    found.into_inner()
}

/// How `readlink /proc/self/ns/mnt` names a namespace.
pub(super) fn link_of(namespace: &File) -> String {
    format!("mnt:[{}]", namespace.metadata().expect("open").ino())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expected_run_gets_the_prepared_namespaces() {
    if !own_view() {
        return skip("namespaces need root");
    }
    // On a loaded machine, they can expire before the launch, or another test can mount something.
    for _ in 0..20 {
        let directory = tempfile::tempdir().expect("a directory");
        let mut node = Node::open(directory.path(), Groups::Without);
        let launch = node.launch("task", "test $PPID = 0 && readlink /proc/self/ns/mnt");
        let prepared = expect(&node, &launch).await;
        assert_eq!(node.finish(launch).await.ending, Ending::Code(0));
        if prepared.is_some_and(|it| node.output("task").contains(&link_of(&it))) {
            return;
        }
    }
    panic!("no run got them");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expected_run_sees_a_later_mount() {
    if !own_view() {
        return skip("namespaces need root");
    }
    let tmpfs = |at: &Path| {
        std::fs::create_dir(at).expect("a mount point");
        mount("tmpfs", at, "tmpfs", MountFlags::empty(), None).expect("mount");
    };
    let directory = tempfile::tempdir().expect("a directory");
    let data = directory.path().join("data");
    tmpfs(&data);
    mount_change(&data, MountPropagationFlags::PRIVATE).expect("no propagation");
    let mut node = Node::open(directory.path(), Groups::Without);
    let launch = node.launch("task", "test -e ../data/late/file");
    expect(&node, &launch).await;

    tmpfs(&data.join("late"));
    std::fs::write(data.join("late/file"), "").expect("a file");
    let ending = node.finish(launch).await.ending;
    unmount(&data, UnmountFlags::DETACH).expect("unmount");
    assert_eq!(ending, Ending::Code(0));
}
