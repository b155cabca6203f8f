//! Tests exclusive cores on the real kernel: they apply from the first instruction, are repaired
//! after drift, and never leave a shared task without a CPU.

use std::time::Duration;

use mete_agent::cgroup::{Controller, Isolation};
use mete_agent::cpu_list::parse_list;
use mete_agent::runtime::records::cgroup_from_wire;
use mete_agent::runtime::{Ending, Launch, Runtime};
use mete_test_support::skip;

use crate::node::prepare_failure;
use crate::runtime::node::{Groups, Node, both, run_record, wait_for};

/// This machine's CPUs, if it has two and enforces cpusets.
fn two_cpus(isolation: &Isolation) -> bool {
    let online = std::fs::read_to_string("/sys/devices/system/cpu/online").expect("sysfs");
    if isolation.serves(Controller::Cpuset).is_none() || online.trim() == "0" {
        skip(format_args!(
            "cpusets and two CPUs; online: {}",
            online.trim()
        ));
        return false;
    }
    true
}

fn pinned(node: &Node, task: &str, core: u32, script: &str) -> Launch {
    let mut launch = node.launch(task, script);
    launch.cores = vec![core];
    launch.limits.cores = vec![core];
    launch
}

/// The CPU affinity of a process.
fn allowed(pid: u32) -> String {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
    line.unwrap_or_default().trim().to_owned()
}

/// Whether a CPU is in a list of the kernel's, which is never empty for a process.
fn has(list: &str, cpu: u32) -> bool {
    let cpus = parse_list(list).expect("a list");
    assert!(!cpus.is_empty(), "{list:?}");
    cpus.contains(&cpu)
}

#[test]
fn core_is_exclusive_throughout() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        if groups == Groups::Without || !two_cpus(&node.isolation) {
            return;
        }
        let shared_run = node.start(node.launch("shared", "exec sleep 4711")).await;
        let shared = run_record(&directory, &shared_run);
        let machine = allowed(shared.pid);

        let script = "grep Cpus_allowed_list /proc/self/status; exec sleep 4711";
        let run = node.start(pinned(&node, "own", 1, script)).await;
        wait_for("it has said where it is", || {
            node.output("own").ends_with('\n')
        })
        .await;

        assert_eq!(
            node.output("own"),
            "Cpus_allowed_list:\t1\n",
            "its first act"
        );
        let own = run_record(&directory, &run);
        for (label, pid) in [
            ("the other task", shared.pid),
            ("its shim", shared.shim_pid),
            ("its own shim", own.shim_pid),
        ] {
            let where_to = allowed(pid);
            assert!(!has(&where_to, 1), "{label} on {where_to}, {groups:?}");
        }
        let ended = node.end(&run, 0).await;
        assert_eq!(ended.stats.throttled_ns, 0, "no quota on a core of its own");
        assert_eq!(allowed(shared.pid), machine, "what it had is shared again");
        node.end(&shared_run, 0).await;
    });
}

#[test]
fn core_stays_exclusive_after_restart() {
    both(async |groups, directory| {
        let mut first = Node::open(&directory, groups);
        if groups == Groups::Without || !two_cpus(&first.isolation) {
            return;
        }
        let launch = pinned(&first, "own", 1, "exec sleep 4711");
        let run = first.start(launch).await;
        drop(first);

        let mut second = Node::open(&directory, groups);
        assert_eq!(second.runtime.list().expect("readable").len(), 1);
        second.runtime.adopt(&run);
        let script = "grep Cpus_allowed_list /proc/self/status";
        assert_eq!(second.run("late", script).await.ending, Ending::Code(0));
        let late = second.output("late").replace("Cpus_allowed_list:", "");
        assert!(!has(&late, 1), "{groups:?}: {late}");
        let greedy = pinned(&second, "greedy", 1, "exit 0");
        let text = prepare_failure(second.finish(greedy).await);
        assert!(text.contains("another task's"), "{text}");
        second.end(&run, 0).await;
    });
}

#[test]
fn overwritten_cpuset_is_repaired() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        if groups == Groups::Without || !two_cpus(&node.isolation) {
            return;
        }
        let run = node.start(pinned(&node, "own", 1, "exec sleep 4711")).await;
        let record = run_record(&directory, &run);
        let cgroup = cgroup_from_wire(record.cgroups.as_ref().expect("it has some"));
        let v1 = cgroup.v1.get(&Controller::Cpuset).map(|at| &at.directory);
        let at = v1.or(cgroup.v2.as_ref()).expect("one of the two");
        let file = at.join("cpuset.cpus");
        std::fs::write(&file, "0").expect("root may");
        wait_for("it is written back", || {
            std::fs::read_to_string(&file).is_ok_and(|text| text.trim() == "1")
        })
        .await;
        assert_eq!(allowed(record.pid), "1");
        node.end(&run, 0).await;
    });
}

#[test]
fn protects_reserved_and_last_shared_cpus() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        if groups == Groups::Without || !two_cpus(&node.isolation) {
            return;
        }
        node.isolation.share_only([1].into());
        let launch = node.launch(
            "shared",
            "grep Cpus_allowed_list /proc/self/status; exec sleep 4711",
        );
        let shared = node.start(launch).await;
        wait_for("it has said where it is", || {
            node.output("shared").ends_with('\n')
        })
        .await;
        assert_eq!(
            node.output("shared"),
            "Cpus_allowed_list:\t1\n",
            "{groups:?}"
        );

        let refused = pinned(&node, "greedy", 1, "exit 0");
        let text = prepare_failure(node.finish(refused).await);
        assert!(text.contains("no CPU would be left"), "{text}");

        node.end(&shared, 0).await;
        let launch = pinned(&node, "alone", 1, "exec sleep 4711");
        let exclusive = node.start(launch).await;
        let text = prepare_failure(node.run("late", "exit 0").await);
        assert!(text.contains("no CPU is left"), "{text}");
        node.end(&exclusive, 0).await;
        assert_eq!(node.run("again", "exit 0").await.ending, Ending::Code(0));
    });
}

#[test]
fn memory_uses_granted_nodes() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        if groups == Groups::Without || !two_cpus(&node.isolation) {
            return;
        }
        let mut launch = node.launch("near", "grep Mems_allowed_list /proc/self/status");
        launch.limits.mems = vec![0];
        assert_eq!(node.finish(launch).await.ending, Ending::Code(0));
        assert_eq!(node.output("near"), "Mems_allowed_list:\t0\n");
    });
}

#[test]
fn cancelled_launch_frees_core() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        if groups == Groups::Without || !two_cpus(&node.isolation) {
            return;
        }
        for round in 0..50 {
            let cancelled = pinned(&node, &format!("given-up-{round}"), 1, "exec sleep 4711");
            let run = node.prepare(cancelled);
            // At another stage of its launch each time.
            tokio::time::sleep(Duration::from_micros(round * 60)).await;
            node.end(&run, 0).await;
            let launch = pinned(&node, &format!("next-{round}"), 1, "exit 0");
            let ended = node.finish(launch).await;
            assert_eq!(ended.ending, Ending::Code(0), "{round}: {ended:?}");
        }
    });
}
