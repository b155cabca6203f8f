//! Tests a run's start latency, user and limits on cores, memory and processes.

use std::time::{Duration, Instant};

use mete_agent::cgroup::{CgroupName, Controller, Limits};
use mete_agent::runtime::{Ending, OutOfMemory, Runtime};
use mete_test_support::skip;

use crate::node::short_or_long;
use crate::runtime::node::{Groups, Node, both, nobody};

#[test]
fn start_overhead_is_small() {
    both(async |groups, directory| {
        let mut node = Node::open_with_defaults(&directory, groups);
        let (mut direct, mut ours) = (Vec::new(), Vec::new());
        for number in 0..60 {
            let started_at = Instant::now();
            let status = std::process::Command::new("true").status();
            assert!(status.expect("true is there").success());
            direct.push(started_at.elapsed());

            let mut launch = node.launch(&format!("s{number}"), "");
            launch.command = vec!["true".to_owned()];
            // The same weight as the other processes here, like the direct start.
            launch.limits.cpu_milli = 10_000;
            let run = launch.run.clone();
            let started_at = Instant::now();
            node.runtime.prepare(launch);
            node.started(&run).await;
            ours.push(started_at.elapsed());
            node.end_of(&run).await;
        }
        direct.sort_unstable();
        ours.sort_unstable();
        let at = |of: &[Duration], percent: usize| of[of.len() * percent / 100];
        eprintln!(
            "{groups:?}: bare p50 {:?}, start p50 {:?} p90 {:?}",
            at(&direct, 50),
            at(&ours, 50),
            at(&ours, 90),
        );
        // Measure the machine, not its load. Under load each hand-over between agent, shim and
        // child waits to be scheduled, so only the long mode applies the strict bound.
        let over = ours[0].saturating_sub(direct[0]);
        eprintln!("{groups:?}: at best {over:?} over a bare start");
        let max = short_or_long(50, 5);
        assert!(
            over < Duration::from_millis(max),
            "{over:?} over a bare start, {groups:?}"
        );
    });
}

#[test]
fn applies_user_and_rlimits() {
    if !rustix::process::geteuid().is_root() {
        return skip("changing the user needs root");
    }
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        // Other users must be able to enter the directory.
        let open = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        std::fs::set_permissions(&directory, open).expect("ours");
        let mut launch = node.launch(
            "user",
            "id -u; id -G; ulimit -n; ulimit -c; grep NoNewPrivs /proc/$$/status; touch own",
        );
        launch.user = Some(nobody(&[1234]));
        let ended = node.finish(launch).await;

        let output = node.output("user");
        assert_eq!(ended.ending, Ending::Code(0), "{output}");
        assert_eq!(output, "65534\n65534 1234\n1024\n0\nNoNewPrivs:\t1\n");
    });
}

#[test]
fn cores_bind_with_or_without_cpuset() {
    let online = std::fs::read_to_string("/sys/devices/system/cpu/online").expect("sysfs");
    if online.trim() == "0" {
        return skip("named cores: this machine has one CPU");
    }
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let mut launch = node.launch("cores", "grep Cpus_allowed_list /proc/self/status");
        launch.cores = vec![1];
        launch.limits.cores = vec![1];
        assert_eq!(node.finish(launch).await.ending, Ending::Code(0));
        assert_eq!(
            node.output("cores"),
            "Cpus_allowed_list:\t1\n",
            "{groups:?}"
        );
    });
}

#[test]
fn memory_and_pid_limits_are_reported() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let serves = |controller| node.isolation.serves(controller).is_some();
        let (memory, pids) = (serves(Controller::Memory), serves(Controller::Pids));
        if groups == Groups::With && !(memory && pids) {
            skip(format_args!(
                "limits: memory controller {memory}, pids controller {pids}"
            ));
        }
        if memory {
            let mut launch = node.launch("memory", "tail /dev/zero; exit 9");
            launch.command = ["tail", "/dev/zero"].map(str::to_owned).to_vec();
            launch.limits.memory_bytes = Some(32 << 20);
            let ended = node.finish(launch).await;
            assert_eq!(ended.ending, Ending::Signal(9), "{ended:?}");
            assert_eq!(
                ended.stats.out_of_memory(),
                Some(OutOfMemory::OwnLimit),
                "{ended:?}"
            );
            assert!(ended.stats.memory_peak_bytes >= 30 << 20, "{ended:?}");
        }
        if pids {
            let script = "for i in 1 2 3 4 5 6 7 8; do sleep 1 & done; wait";
            let mut launch = node.launch("pids", script);
            launch.limits.pids = Some(4);
            let ended = node.finish(launch).await;
            assert!(ended.stats.pids_limit_hits > 0, "{ended:?}");
        }
        let ended = node
            .run("burn", "i=0; while [ $i -lt 20000 ]; do i=$((i+1)); done")
            .await;
        assert!(ended.stats.cpu_ns > 1_000_000, "{ended:?}");
    });
}

#[test]
fn kernel_accepts_any_cpu_amount() {
    let step = short_or_long(997, 1);
    both(async |groups, directory| {
        let node = Node::open(&directory, groups);
        if node.isolation.serves(Controller::Cpu).is_none() {
            return;
        }
        let limits = |milli| Limits {
            cpu_milli: milli,
            cpu_limit_milli: Some(milli),
            ..Limits::default()
        };
        let name = CgroupName {
            group: "amounts",
            run: "main",
        };
        let cgroup = node.isolation.create(name, &limits(1)).expect("room");
        for milli in (1..=20)
            .chain((21..=256_000).step_by(step))
            .chain([256_000])
        {
            // Written, and read back.
            let changed = node.isolation.change(&cgroup, &limits(milli));
            changed.unwrap_or_else(|error| panic!("{milli} mCPU, {groups:?}: {error}"));
        }
        node.isolation.remove(&cgroup).expect("empty");
    });
}

#[test]
fn kill_during_oom_leaves_nothing_frozen() {
    let times = short_or_long(12, 500);
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        if node.isolation.serves(Controller::Memory).is_none() {
            return;
        }
        for time in 0..times {
            let script = "for _ in 1 2 3 4; do tail /dev/zero & done; wait; exec tail /dev/zero";
            let mut launch = node.launch(&format!("hog-{time}"), script);
            launch.limits.memory_bytes = Some(16 << 20);
            let run = node.start(launch).await;
            // At another moment each time.
            tokio::time::sleep(Duration::from_millis(time * 3 % 40)).await;
            node.stop(&run, 0);
            // The end is reported once no process is left; a cgroup with a frozen one could not be
            // removed.
            let ended = node.end_of(&run).await;
            assert_eq!(ended.cgroup_left, None, "{groups:?}: {ended:?}");
        }
    });
}

#[test]
fn short_run_does_not_report_the_shims_memory() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        if node.isolation.serves(Controller::Memory).is_none() {
            return;
        }
        for number in 0..40 {
            let mut launch = node.launch(&format!("t{number}"), "");
            launch.command = vec!["true".to_owned()];
            launch.limits.memory_bytes = Some(2 << 20);
            let stats = node.finish(launch).await.stats;
            assert!(
                (1..=2 << 20).contains(&stats.memory_peak_bytes),
                "{stats:?}"
            );
        }
    });
}
