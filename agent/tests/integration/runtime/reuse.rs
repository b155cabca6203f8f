//! Tests that a shim supervises one run after another, and that no run sees anything of the last.

use mete_agent::device::NodeEdit;
use mete_agent::runtime::identity::ProcessStat;
use mete_agent::runtime::{Ending, Gate, Runtime, TaskUser};
use mete_test_support::skip;

use crate::runtime::devices::device;
use crate::runtime::head_start::{expect, link_of};
use crate::runtime::node::{
    Groups, Node, both, kill, named, nobody, own_view, run_record, wait_for,
};

#[test]
fn reused_shim_is_clean() {
    const DIRTY: &str = "ulimit -n 99; i=0; while [ $i -lt 100000 ]; do i=$((i + 1)); done; \
        if [ $VIEW = true ]; then touch /tmp/left /dev/left /dev/shm/left && ipcmk -Q; fi";
    const CLEAN: &str = "set -ex; test -z \"$SECRET\"; test $(ulimit -n) = 1024; \
        if [ $VIEW = true ]; then test $PPID = 0; test $(wc -l < /proc/sysvipc/msg) = 1; \
        for at in /tmp /dev /dev/shm; do test ! -e $at/left; done; fi";
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let view = (groups != Groups::OnlyV1 && own_view()).to_string();
        let shim_of = |task: &str| run_record(&directory, &named(&directory, task)).shim_pid;
        // On a loaded machine, an idle shim can expire before the next run.
        for round in 0..20 {
            let (first, second) = (format!("dirty{round}"), format!("clean{round}"));
            let (mut dirty, mut clean) = (node.launch(&first, DIRTY), node.launch(&second, CLEAN));
            for launch in [&mut dirty, &mut clean] {
                launch.environment.insert("VIEW".to_owned(), view.clone());
            }
            dirty
                .environment
                .insert("SECRET".to_owned(), "1".to_owned());
            // A gated process is forked, while the other one shares the shim's memory.
            dirty.gate = Gate::Wait;
            let run = node.prepare(dirty);
            node.runtime.start(&run, Default::default());
            let dirty = node.end_of(&run).await;
            assert_eq!(dirty.ending, Ending::Code(0), "{}", node.output(&first));

            let clean = node.finish(clean).await;
            assert_eq!(clean.ending, Ending::Code(0), "{}", node.output(&second));
            assert!(
                clean.stats.cpu_ns < dirty.stats.cpu_ns,
                "{clean:?} {dirty:?}"
            );
            if shim_of(&first) == shim_of(&second) {
                let shim = shim_of(&second);
                kill(shim);
                let stat = || ProcessStat::read("/proc".as_ref(), shim);
                let threads =
                    || std::fs::read_dir(format!("/proc/{shim}/task")).map_or(0, Iterator::count);
                wait_for("the idle shim dies", || {
                    threads() <= 1 && stat().is_none_or(|it| it.state == 'Z')
                })
                .await;
                return assert_eq!(node.run("next", "exit 3").await.ending, Ending::Code(3));
            }
        }
        panic!("no shim was reused");
    });
}

#[test]
fn next_user_inherits_nothing() {
    check_next_user(false);
}

#[test]
fn next_user_inherits_nothing_in_prepared_namespaces() {
    check_next_user(true);
}

fn check_next_user(has_head_start: bool) {
    // It ends at its process limit, and leaves those processes behind.
    const FIRST: &str = "set -e; : < /dev/granted; touch /tmp/left /dev/shm/left; ipcmk -Q; \
        head -c 20M /dev/zero > /dev/shm/left; while :; do sleep 600 & done";
    const SECOND: &str = "set -ex; test $(id -u) = 65533; test $(ls /proc | grep -c '^[0-9]') -le 5; \
        for it in /dev/granted /tmp/left /dev/shm/left; do test ! -e $it; done; \
        test $(wc -l < /proc/sysvipc/msg) = 1; readlink /proc/self/ns/mnt; \
        for i in $(seq 20); do sleep 600 & done";
    both(async |groups, directory| {
        let Some(device) = device().filter(|_| groups == Groups::With) else {
            return;
        };
        if !own_view() {
            return skip("namespaces need root");
        }
        let mut node = Node::open(&directory, groups);
        let shim_of = |task: &str| run_record(&directory, &named(&directory, task)).shim_pid;
        for round in 0..20 {
            let names = ["first", "second"].map(|it| format!("{it}{round}"));
            let (mut first, mut second) = (
                node.launch(&names[0], FIRST),
                node.launch(&names[1], SECOND),
            );
            for (launch, uid, pids) in [(&mut first, 65_534, 8), (&mut second, 65_533, 100)] {
                launch.user = Some(TaskUser { uid, ..nobody(&[]) });
                launch.working_directory = "/".into();
                launch.limits.pids = Some(pids);
                launch.limits.memory_bytes = Some(64 << 20);
            }
            first.edits.nodes.push(NodeEdit {
                host: device.clone(),
                task: "/dev/granted".into(),
                access: "rw".to_owned(),
            });
            let first = node.finish(first).await.stats;
            assert!(first.pids_limit_hits > 0, "{}", node.output(&names[0]));
            assert!(first.memory_peak_bytes >= 20 << 20, "{first:?}");

            let mut prepared = None;
            if has_head_start {
                prepared = expect(&node, &second).await;
            }
            let second = node.finish(second).await;
            assert_eq!(second.ending, Ending::Code(0), "{}", node.output(&names[1]));
            assert_eq!(second.stats.pids_limit_hits, 0);
            assert!(second.stats.memory_peak_bytes < 20 << 20, "{second:?}");
            let was_prepared =
                prepared.is_some_and(|it| node.output(&names[1]).contains(&link_of(&it)));
            if shim_of(&names[0]) == shim_of(&names[1]) && was_prepared == has_head_start {
                return;
            }
        }
        panic!("no shim was reused");
    });
}

#[test]
#[expect(unsafe_code, reason = "no safe wrapper of keyctl exists")]
fn user_does_not_get_the_agents_keyring() {
    // SAFETY: the name is a C string. Only this thread and those that it starts join the keyring.
    let joined = unsafe {
        let join = libc::KEYCTL_JOIN_SESSION_KEYRING;
        libc::syscall(libc::SYS_keyctl, join, c"agents-keyring".as_ptr())
    };
    if joined < 0 || !rustix::process::geteuid().is_root() {
        return skip("two users' keyrings need root and keyctl");
    }
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let mut launch = node.launch("keys", "cat /proc/keys");
        launch.user = Some(nobody(&[]));
        launch.working_directory = "/".into();
        assert_eq!(node.finish(launch).await.ending, Ending::Code(0));
        let keys = node.output("keys");
        assert!(!keys.contains("agents-keyring"), "{keys}");
        // Its one entry is the user's own keyring.
        assert!(keys.contains(" _ses: 1"), "{keys}");
    });
}
