//! Tests exclusive cores on the real kernel: they apply from the first instruction, are repaired
//! after drift, and never leave a shared task without a CPU.

use std::path::Path;
use std::time::Duration;

use mete_agent::cgroup::{Controller, Isolation};
use mete_agent::cpu_list::parse_list;
use mete_agent::runtime::records::{RunDirectory, cgroup_from_wire};
use mete_agent::runtime::{Ending, Launch, RunName, Runtime, Stop};
use mete_test_support::skip;

use crate::runtime::node::{Groups, Node, both, wait_for};

const AT_ONCE: Stop = Stop {
    grace_ms: 0,
    signal: 0,
};

/// The CPUs of this machine, if there are two and something keeps tasks on theirs.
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

/// Where a process may run, as the kernel says.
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

fn record(directory: &Path, run: &RunName) -> mete_proto::internal::v1::RunRecord {
    let records = RunDirectory::of(&directory.join("runs"), run);
    records.run_record().expect("readable").expect("written")
}

#[test]
fn a_core_is_one_tasks_alone_from_its_first_instruction_to_its_end() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        if groups == Groups::Without || !two_cpus(&node.isolation) {
            return;
        }
        let shared = node.launch("shared", "exec sleep 4711");
        let shared_run = shared.run.clone();
        node.runtime.prepare(shared);
        node.started(&shared_run).await;
        let shared = record(&directory, &shared_run);
        let machine = allowed(shared.pid);

        let script = "grep Cpus_allowed_list /proc/self/status; exec sleep 4711";
        let launch = pinned(&node, "own", 1, script);
        let run = launch.run.clone();
        node.runtime.prepare(launch);
        node.started(&run).await;
        wait_for("it has said where it is", || {
            node.output("own").ends_with('\n')
        })
        .await;

        assert_eq!(
            node.output("own"),
            "Cpus_allowed_list:\t1\n",
            "its first act"
        );
        let own = record(&directory, &run);
        for (who, pid) in [
            ("the other task", shared.pid),
            ("its shim", shared.shim_pid),
            ("its own shim", own.shim_pid),
        ] {
            let where_to = allowed(pid);
            assert!(!has(&where_to, 1), "{who} on {where_to}, {groups:?}");
        }
        node.runtime.stop(&run, AT_ONCE);
        let ended = node.end_of(&run).await;
        assert_eq!(ended.facts.throttled_ns, 0, "no quota on a core of its own");
        assert_eq!(allowed(shared.pid), machine, "what it had is shared again");
        node.runtime.stop(&shared_run, AT_ONCE);
        node.end_of(&shared_run).await;
    });
}

#[test]
fn a_core_stays_its_tasks_alone_when_its_agent_comes_back() {
    both(async |groups, directory| {
        let mut first = Node::open(&directory, groups);
        if groups == Groups::Without || !two_cpus(&first.isolation) {
            return;
        }
        let launch = pinned(&first, "own", 1, "exec sleep 4711");
        let run = launch.run.clone();
        first.runtime.prepare(launch);
        first.started(&run).await;
        drop(first);

        let mut second = Node::open(&directory, groups);
        assert_eq!(second.runtime.list().expect("readable").len(), 1);
        second.runtime.adopt(&run);
        let script = "grep Cpus_allowed_list /proc/self/status";
        assert_eq!(second.run("late", script).await.ending, Ending::Code(0));
        let late = second.output("late").replace("Cpus_allowed_list:", "");
        assert!(!has(&late, 1), "{groups:?}: {late}");
        let greedy = pinned(&second, "greedy", 1, "exit 0");
        let refused = greedy.run.clone();
        second.runtime.prepare(greedy);
        let Ending::PrepareFailed { text, .. } = second.end_of(&refused).await.ending else {
            panic!("one core for two")
        };
        assert!(text.contains("another task's"), "{text}");
        second.runtime.stop(&run, AT_ONCE);
        second.end_of(&run).await;
    });
}

#[test]
fn a_cpuset_that_somebody_else_writes_is_repaired_while_the_task_runs() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        if groups == Groups::Without || !two_cpus(&node.isolation) {
            return;
        }
        let launch = pinned(&node, "own", 1, "exec sleep 4711");
        let run = launch.run.clone();
        node.runtime.prepare(launch);
        node.started(&run).await;
        let record = record(&directory, &run);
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
        node.runtime.stop(&run, AT_ONCE);
        node.end_of(&run).await;
    });
}

#[test]
fn what_is_kept_back_is_not_shared_and_the_last_shared_cpu_is_not_given_away() {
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
        let shared = launch.run.clone();
        node.runtime.prepare(launch);
        node.started(&shared).await;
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
        let run = refused.run.clone();
        node.runtime.prepare(refused);
        let Ending::PrepareFailed { text, .. } = node.end_of(&run).await.ending else {
            panic!("it was given the last shared CPU")
        };
        assert!(text.contains("no CPU would be left"), "{text}");

        node.runtime.stop(&shared, AT_ONCE);
        node.end_of(&shared).await;
        let launch = pinned(&node, "alone", 1, "exec sleep 4711");
        let alone = launch.run.clone();
        node.runtime.prepare(launch);
        node.started(&alone).await;
        let ended = node.run("late", "exit 0").await;
        let Ending::PrepareFailed { text, .. } = ended.ending else {
            panic!("it ran without a CPU of its own: {ended:?}")
        };
        assert!(text.contains("no CPU is left"), "{text}");
        node.runtime.stop(&alone, AT_ONCE);
        node.end_of(&alone).await;
        assert_eq!(node.run("again", "exit 0").await.ending, Ending::Code(0));
    });
}

#[test]
fn memory_comes_from_the_granted_nodes_only() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        if groups == Groups::Without || !two_cpus(&node.isolation) {
            return;
        }
        let mut launch = node.launch("near", "grep Mems_allowed_list /proc/self/status");
        launch.limits.mems = vec![0];
        let run = launch.run.clone();
        node.runtime.prepare(launch);
        assert_eq!(node.end_of(&run).await.ending, Ending::Code(0));
        assert_eq!(node.output("near"), "Mems_allowed_list:\t0\n");
    });
}

#[test]
fn a_core_is_free_when_the_end_of_a_launch_that_was_given_up_is_told() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        if groups == Groups::Without || !two_cpus(&node.isolation) {
            return;
        }
        for round in 0..50 {
            let given_up = pinned(&node, &format!("given-up-{round}"), 1, "exec sleep 4711");
            let run = given_up.run.clone();
            node.runtime.prepare(given_up);
            // At another stage of its launch each time.
            tokio::time::sleep(Duration::from_micros(round * 60)).await;
            node.runtime.stop(&run, AT_ONCE);
            node.end_of(&run).await;
            let next = pinned(&node, &format!("next-{round}"), 1, "exit 0");
            let run = next.run.clone();
            node.runtime.prepare(next);
            let ended = node.end_of(&run).await;
            assert_eq!(ended.ending, Ending::Code(0), "{round}: {ended:?}");
        }
    });
}
