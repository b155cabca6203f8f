//! Tests that a shim supervises one run after another, and that no run sees anything of the last.

use mete_agent::runtime::identity::ProcessStat;
use mete_agent::runtime::{Ending, Gate, Runtime};

use crate::runtime::node::{Groups, Node, both, kill, named, own_view, run_record, wait_for};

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
