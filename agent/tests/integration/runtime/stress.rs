//! Stress tests: oversized tasks, floods of output, process trees that resist stopping, and kills
//! at any moment.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use mete_agent::cgroup::Controller;
use mete_agent::runtime::identity::ProcessStat;
use mete_agent::runtime::{Ending, FoundState, Runtime, RuntimeEvent};

use crate::node::prepare_failure;
use crate::runtime::node::{
    Groups, Node, both, kill, left_of, named, processes_with, read_log, run_record, start_agent,
    wait_for,
};

#[test]
fn spec_may_exceed_frame_size() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let mut launch = node.launch("large", "echo ${#V0} ${#V9}; exec sleep 4711");
        for number in 0..10 {
            let value = "x".repeat(100 << 10);
            launch.environment.insert(format!("V{number}"), value);
        }
        // The shell puts the whole spec into it.
        launch.reference = vec![7; 1 << 20];
        let run = node.prepare(launch);

        // A run that is never reported as prepared would hit its launch timeout.
        node.until(|event| matches!(event, RuntimeEvent::Prepared { .. }))
            .await;
        node.started(&run).await;
        wait_for("it has spoken", || {
            node.output("large") == "102400 102400\n"
        })
        .await;
        let found = node.runtime.list().expect("readable");
        assert_eq!(
            found[0].reference.len(),
            1 << 20,
            "kept where it is looked for"
        );
        assert_eq!(node.end(&run, 10_000).await.ending, Ending::Signal(15));
    });
}

#[test]
fn oversized_spec_is_refused() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let mut launch = node.launch("huge", "exit 1");
        launch.reference = vec![7; 5 << 20];
        let ended = node.finish(launch).await;

        let Ending::ExecFailed { text, .. } = &ended.ending else {
            panic!("{ended:?}")
        };
        assert!(text.contains("4194304"), "{text}");
        assert_eq!(node.runtime.list().expect("readable"), []);
    });
}

#[test]
fn tiny_memory_limit_blames_task() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let enforced = node.isolation.serves(Controller::Memory).is_some();
        for bytes in [1, (512 << 10) - 1] {
            let mut launch = node.launch(&format!("least-{bytes}"), "exit 3");
            launch.limits.memory_bytes = Some(bytes);
            let ended = node.finish(launch).await;
            // The limit is only accounted here.
            if !enforced {
                assert_eq!(ended.ending, Ending::Code(3), "{groups:?} {bytes}");
                continue;
            }
            let Ending::MemoryTooSmall { text } = &ended.ending else {
                panic!("{groups:?} {bytes}: {ended:?}")
            };
            assert!(text.contains("524288 bytes"), "{text}");
        }
    });
}

#[test]
fn all_exit_statuses_are_exact() {
    // Signals whose default is to end a process, without those of job control.
    let signals = (1..=31).filter(|signal| ![17, 18, 19, 20, 21, 22, 23, 28].contains(signal));
    let scripts: BTreeMap<String, (String, Ending)> = (0..=255_u8)
        .map(|code| {
            (
                format!("c{code}"),
                (format!("exit {code}"), Ending::Code(code)),
            )
        })
        .chain(signals.chain([34, 64]).map(|signal: u32| {
            let script = format!("kill -{signal} $$; sleep 9");
            (format!("s{signal}"), (script, Ending::Signal(signal)))
        }))
        .collect();
    both(async |groups, directory| {
        if groups == Groups::OnlyV1 {
            // The same shim and the same waiting.
            return;
        }
        let mut node = Node::open(&directory, groups);
        for (task, (script, _)) in &scripts {
            node.runtime.prepare(node.launch(task, script));
        }
        for (task, (_, ending)) in &scripts {
            let ended = node.end_of(&named(&directory, task)).await;
            assert_eq!(&ended.ending, ending, "{task} {groups:?}");
        }
    });
}

#[test]
fn output_flood_starves_nothing() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        // The line is repeated, because the flood soon pushes it out of the log.
        let script = "yes 0123456789 & while sleep 0.2; do echo heard >&2; done";
        let mut launch = node.launch("flood", script);
        (launch.log_file_bytes, launch.log_files) = (64 << 20, 2);
        let (run, logs) = (launch.run.clone(), launch.log_directory.clone());
        node.runtime.prepare(launch);
        node.started(&run).await;
        wait_for("the quiet stream is heard", || {
            log_contains(&logs, b" stderr F heard\n")
        })
        .await;
        assert!(!left_of(&directory, &run).is_empty(), "what runs is seen");

        let ended = node.end(&run, 300).await;
        assert!(
            ended.stop_asked && ended.log_bytes_dropped == 0,
            "{ended:?}"
        );
        let stored = logs.join("log").metadata().expect("a log").blocks() * 512;
        assert!(stored < 170 << 20, "no more than asked for: {stored}");
        let left = left_of(&directory, &run);
        assert!(left.is_empty(), "{groups:?}: {left:?}");
    });
}

fn log_contains(logs: &std::path::Path, wanted: &[u8]) -> bool {
    let Ok(mut file) = std::fs::File::open(logs.join("log")) else {
        return false;
    };
    let mut bytes = Vec::new();
    drop(file.seek(SeekFrom::End(-(32 << 20))));
    drop(file.take(32 << 20).read_to_end(&mut bytes));
    bytes.windows(wanted.len()).any(|window| window == wanted)
}

#[test]
fn detached_tree_is_killed() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        // Each generation leaves its session and its parent, and cleans its environment.
        let deep = "trap '' TERM HUP INT; n=$1; if [ $n -gt 0 ]; then \
                    env -i PATH=$PATH setsid sh $0 $((n-1)) & fi; \
                    echo $n; while :; do sleep 0.1; done";
        let script = directory.join("deep");
        std::fs::write(&script, deep).expect("writable");
        let run = node.prepare(node.launch("deep", &format!("exec sh {} 8", script.display())));
        wait_for("all generations are there", || {
            node.output("deep").lines().count() == 9
        })
        .await;

        let ended = node.end(&run, 100).await;
        assert_eq!(ended.ending, Ending::Signal(9), "{ended:?}");
        let left = processes_with(&script.to_string_lossy());
        assert_eq!(left, Vec::<u32>::new(), "{groups:?}");
    });
}

#[test]
fn external_kill_is_not_a_stop() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let mut launch = node.launch("gated", "exit 1");
        launch.gate = mete_agent::runtime::Gate::Wait;
        let run = node.prepare(launch);
        let prepared = node
            .until(|event| matches!(event, RuntimeEvent::Prepared { .. }))
            .await;
        let RuntimeEvent::Prepared { pid, .. } = prepared else {
            unreachable!("waited for it")
        };

        kill(pid);

        let text = prepare_failure(node.end_of(&run).await);
        assert!(text.ends_with("signal 9"), "{text}");
    });
}

#[test]
fn no_inherited_state_or_zombies() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        for number in 0..20 {
            let script =
                "ls -l /proc/self/fd | grep -c /; grep -E '^Sig(Blk|Ign)' /proc/self/status";
            node.runtime
                .prepare(node.launch(&format!("q{number}"), script));
        }
        let mut shims = Vec::new();
        for number in 0..20 {
            let task = format!("q{number}");
            let run = named(&directory, &task);
            node.end_of(&run).await;
            let record = run_record(&directory, &run);
            shims.push((record.shim_pid, record.shim_start_ticks));
            let output = node.output(&task);
            for line in output.lines().filter(|line| line.starts_with("Sig")) {
                assert!(line.ends_with("0000000000000000"), "{output}");
            }
            // /dev/null and the directory that ls reads.
            assert_eq!(output.lines().next(), Some("2"), "{output}");
        }
        wait_for("no shim is left, dead or alive", || {
            shims.iter().all(|(pid, at)| {
                let stat = ProcessStat::read("/proc".as_ref(), *pid);
                stat.is_none_or(|stat| stat.start_ticks != *at)
            })
        })
        .await;
    });
}

/// The agent is killed repeatedly while it starts runs.
#[test]
fn runs_start_once_despite_kills() {
    const RUNS: usize = 40;
    both(async |groups, directory| {
        let scripts: Vec<String> = (0..RUNS)
            .map(|number| format!("echo $$ >> ran-{number}; exit {number}"))
            .collect();
        for round in 0..12_u64 {
            let agent = start_agent(&directory, groups, &scripts);
            // Kill it at a different moment each time.
            tokio::time::sleep(Duration::from_millis(3 + round * 7)).await;
            drop(agent);
        }
        let mut node = Node::open(&directory, groups);
        let found = node.runtime.list().expect("readable");
        let mut known: BTreeSet<_> = found.iter().map(|found| found.run.clone()).collect();
        for found in found {
            match found.state {
                FoundState::Alive | FoundState::Ended(_) => node.runtime.adopt(&found.run),
                FoundState::NeverStarted => {
                    node.runtime.forget(&found.run);
                    known.remove(&found.run);
                }
                FoundState::Lost(_) => panic!("no shim was killed: {found:?}"),
            }
        }
        let run = |number: usize| named(&directory, &format!("task-{number}"));
        let again: Vec<usize> = (0..RUNS).filter(|n| !known.contains(&run(*n))).collect();
        wait_for("what never started leaves no trace", || {
            let listed = node.runtime.list().expect("readable");
            again
                .iter()
                .all(|n| listed.iter().all(|found| found.run != run(*n)))
        })
        .await;
        for number in again {
            let mut launch = node.launch(&format!("task-{number}"), &scripts[number]);
            launch.log_directory = directory.join("logs").join(number.to_string());
            node.runtime.prepare(launch);
        }
        for (number, script) in scripts.iter().enumerate() {
            let ended = node.end_of(&run(number)).await;
            let code = u8::try_from(number).expect("small");
            assert_eq!(ended.ending, Ending::Code(code), "{script} {groups:?}");
            let traces =
                std::fs::read_to_string(directory.join("work").join(format!("ran-{number}")));
            assert_eq!(
                traces.expect("it ran").lines().count(),
                1,
                "{script} ran once"
            );
            let _readable = read_log(&directory, &number.to_string());
        }
    });
}
