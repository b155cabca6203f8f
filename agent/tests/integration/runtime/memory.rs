//! Tests whose fault a lack of memory is, and limits and peaks without a memory controller.

use mete_agent::cgroup::{CgroupName, Controller, Isolation, Limits, PartLimits};
use mete_agent::runtime::{Ending, OutOfMemory};

use crate::node::{BOOT, agent_name};
use crate::runtime::node::{Groups, Node, both, isolation, wait_for};

/// A script whose `dd` keeps so many MiB for ever.
fn hold(mib: u32) -> String {
    format!(
        "dd if=/dev/zero bs={mib}M count=1 | {{ head -c1 >/dev/null; echo holds; sleep 1000; }}"
    )
}

#[test]
fn task_without_request_has_highest_oom_score() {
    let own = std::fs::read_to_string("/proc/self/oom_score_adj").expect("procfs");
    let own = own.trim().parse::<i32>().expect("a number").max(0);
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        // In this order, because the second may get the shim of the first.
        for (task, request, score) in [("none", None, 1000), ("some", Some(64 << 20), own)] {
            let mut launch = node.launch(task, "cat /proc/self/oom_score_adj");
            launch.limits.memory_bytes = request;
            node.finish(launch).await;
            assert_eq!(node.output(task), format!("{score}\n"), "{groups:?}");
        }
    });
}

#[test]
fn full_cache_does_not_make_a_kill_the_tasks_fault() {
    both(async |groups, directory| {
        let part = PartLimits {
            memory_bytes: Some(128 << 20),
            ..PartLimits::default()
        };
        if groups != Groups::With {
            return;
        }
        let small = Isolation::probe("/proc".as_ref(), None, &agent_name(&directory), part);
        if small.serves(Controller::Memory).is_none() {
            return mete_test_support::skip("a small node needs the memory controller");
        }
        let mut node = Node::open_on(&directory, small, BOOT, false);
        let script = "echo 1000 >/proc/self/oom_score_adj; truncate -s 200M f; cat f >/dev/null";
        let mut victim = node.launch("victim", &format!("{script}; sleep 1; {}", hold(32)));
        victim.limits.memory_bytes = Some(64 << 20);
        let victim = node.start(victim).await;
        wait_for("the memory", || node.output("victim").contains("holds")).await;

        let mut hog = node.launch("hog", "dd if=/dev/zero of=/dev/null bs=110M count=1");
        hog.limits.memory_bytes = Some(120 << 20);
        node.finish(hog).await;

        // Although the kernel may have killed only `dd`.
        let ended = node.end_of(&victim).await;
        let cause = ended.stats.out_of_memory();
        assert_eq!(cause, Some(OutOfMemory::Node), "{ended:?}");
    });
}

#[test]
fn memory_limit_holds_with_or_without_controller() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        // No process alone is over the limit, and the script ends when one is killed.
        let dd = "{ dd if=/dev/zero bs=40M count=1; kill $$; } | sleep 1000";
        let mut launch = node.launch("over", &format!("{dd} & {dd} & {dd} & wait"));
        launch.limits.memory_bytes = Some(64 << 20);
        let ended = node.finish(launch).await;
        let cause = ended.stats.out_of_memory();
        assert_eq!(cause, Some(OutOfMemory::OwnLimit), "{groups:?}: {ended:?}");
        assert!(ended.stats.memory_peak_bytes > 60 << 20, "{ended:?}");
    });
}

/// Maps 200 MiB of a file, and shares 60 MiB with forks and with a `vfork` that waits for a FIFO.
/// It then lives for longer than the interval between samples.
const SHARING: &str = "
import mmap, os, time
data = b'x' * (60 << 20)
with open('file', 'w+b') as file:
    file.truncate(200 << 20)
    mapped = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
    mapped.find(b'x')
os.mkfifo('fifo')
for _ in range(4):
    if os.fork() == 0:
        time.sleep(5)
        os.open('fifo', os.O_WRONLY)
        os._exit(0)
os.posix_spawn('/bin/true', ['true'], {}, file_actions=[(os.POSIX_SPAWN_OPEN, 0, 'fifo', os.O_RDONLY, 0)])
";

#[test]
fn shared_pages_count_once_and_mapped_files_not_at_all() {
    both(async |groups, directory| {
        if rustix::fs::statfs(&directory).is_ok_and(|it| it.f_type == libc::TMPFS_MAGIC) {
            return mete_test_support::skip("mapped files: temporary files are on a tmpfs");
        }
        let mut node = Node::open(&directory, groups);
        let mut launch = node.launch("sharing", "");
        launch.command = ["python3", "-c", SHARING].map(str::to_owned).to_vec();
        launch.limits.memory_bytes = Some(100 << 20);
        let ended = node.finish(launch).await;
        let output = node.output("sharing");
        assert_eq!(ended.ending, Ending::Code(0), "{groups:?}: {output}");
        let mib = ended.stats.memory_peak_bytes >> 20;
        assert!((60..90).contains(&mib), "{groups:?}: {mib} MiB");
    });
}

#[test]
fn kernel_kill_is_noticed_without_controller() {
    both(async |groups, directory| {
        let host = isolation(Groups::With, &agent_name(&directory));
        if groups != Groups::Without || host.serves(Controller::Memory).is_none() {
            return;
        }
        // A cgroup that the agent does not know stands for the machine.
        let limits = Limits {
            memory_bytes: Some(32 << 20),
            ..Limits::default()
        };
        let (group, run) = ("machine", "main");
        let small = host.create(CgroupName { group, run }, &limits);
        let small = small.expect("a cgroup");
        let v1 = small.v1.get(&Controller::Memory).map(|it| &it.directory);
        let at = v1.or(small.v2.as_ref()).expect("a directory").display();
        let script = format!(
            "sleep 1; echo 0 >{at}/cgroup.procs; exec dd if=/dev/zero of=/dev/null bs=64M count=1"
        );
        let ended = Node::open(&directory, groups).run("victim", &script).await;
        host.remove(&small).expect("empty");
        let cause = ended.stats.out_of_memory();
        assert_eq!(cause, Some(OutOfMemory::Node), "{ended:?}");
    });
}
