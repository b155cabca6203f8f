//! Kills, freezes and restarts the agent and the container runtime while tasks start and end.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use mete_agent::runtime::contact::{self, ContactFile};
use mete_agent::runtime::session::Sessions;
use mete_agent::runtime::{Ending, FoundState, Gate, RunName, Runtime, RuntimeEvent};
use mete_test_support::containers::{Containerd, IMAGE};
use mete_test_support::has_kernel;
use rand::{RngExt, SeedableRng};
use rand_pcg::Pcg64;

use crate::containers::node::{Node, both, is_running, single, wait_for};
use crate::node::{Agent, BOOT, agent_name, shell, short_or_long};

/// The containers that each agent starts.
const EACH: usize = 3;

/// Starts an agent that launches `count` containers, numbered from `first`.
fn start_agent(directory: &Path, containerd: &Containerd, first: usize, count: usize) -> Agent {
    Agent::spawn([
        "containers".to_owned(),
        directory.display().to_string(),
        containerd.socket().display().to_string(),
        agent_name(directory),
        first.to_string(),
        count.to_string(),
    ])
}

#[test]
fn kills_lose_no_container() {
    let kills = short_or_long(8, 100);
    let seed = mete_test_support::seed();
    both(async |containerd, directory| {
        let (mut rng, mut started) = (Pcg64::seed_from_u64(seed), 0);
        std::fs::create_dir(directory.join("work")).expect("writable");
        for round in 0..kills {
            let agent = start_agent(directory, containerd, started, EACH);
            started += EACH;
            tokio::time::sleep(Duration::from_millis(rng.random_range(0..900))).await;
            if round % 2 == 0 {
                containerd.kill();
                tokio::time::sleep(Duration::from_millis(rng.random_range(0..100))).await;
                containerd.begin();
            }
            drop(agent);
        }
        // An agent that starts nothing and finishes the remaining runs.
        let _agent = start_agent(directory, containerd, started, 0);
        let left = || {
            let runs = std::fs::read_dir(directory.join("runs")).expect("readable");
            let runs = runs.flatten().filter(|entry| entry.path().is_dir());
            runs.count()
        };
        // Wait as long as there is progress.
        let mut before = left();
        while before > 0 {
            wait_for("one more run is over and forgotten", || left() < before).await;
            before = left();
        }
        wait_for("nothing is left", || containerd.containers().is_empty()).await;
        check(directory, started);
    });
}

/// Checks that each run ran at most once and that its true end was reported.
fn check(directory: &Path, started: usize) {
    let text = std::fs::read_to_string(directory.join("ends")).expect("some ended");
    let mut ends: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for line in text.lines() {
        let (run, how) = line.split_once(' ').expect("a run and how");
        ends.entry(run).or_default().push(how);
    }
    let (mut ran, mut seen) = (0, 0);
    for number in 0..started {
        let name = format!("task-{number}");
        let run = RunName::for_run(&directory.to_string_lossy(), &name, 1);
        let traces = std::fs::read_to_string(directory.join("work").join(number.to_string()));
        let traces = traces.unwrap_or_default().lines().count();
        let reported = ends.get(run.as_str()).cloned().unwrap_or_default();
        assert!(traces <= 1, "{name} ran {traces} times: {reported:?}");
        if traces == 1 {
            ran += 1;
            assert!(
                !reported.is_empty(),
                "{name} ran and nobody says how it ended"
            );
            let wanted = format!("Code({})", number % 100);
            seen += usize::from(reported.contains(&wanted.as_str()));
            // An exit goes unobserved while the container runtime is down.
            let is_right = |how: &&str| **how == *wanted || **how == *"Unknown";
            assert!(reported.iter().all(is_right), "{name}: {reported:?}");
        }
    }
    eprintln!("of {started} containers {ran} ran, and the end of {seen} was seen");
    assert!(seen > 0, "of {started} {ran} ran");
}

#[test]
fn runs_survive_runtime_outage() {
    both(async |containerd, directory| {
        let mut node = Node::open(directory, containerd);
        let script = "trap 'echo told; exit 0' TERM; echo up; while true; do sleep 0.05; done";
        let mut runs = Vec::new();
        for task in ["hangs", "away", "back"] {
            let run = node.start(node.launch(task, single(script))).await;
            wait_for("its trap is set", || node.output(task, "main") == "up\n").await;
            runs.push(run);
        }
        let [hangs, down, back] = runs.as_slice() else {
            panic!("three")
        };
        containerd.kill();
        node.stop(down, 10_000);
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert!(
            node.ended.is_empty(),
            "its end is told when nothing of it is left"
        );
        containerd.begin();
        let ended = node.end_of(down).await;
        // Only the kernel observed its exit.
        let may_miss = !has_kernel(6, 15) && ended.ending == Ending::Unknown;
        assert!(ended.ending == Ending::Code(0) || may_miss, "{ended:?}");
        assert!(ended.stop_asked && !ended.forced, "{ended:?}");

        containerd.freeze(true);
        tokio::time::sleep(Duration::from_secs(1)).await;
        node.stop(hangs, 1_000);
        tokio::time::sleep(Duration::from_secs(1)).await;
        containerd.freeze(false);
        assert!(node.end_of(hangs).await.stop_asked);
        assert!(!node.ended.contains_key(back), "nobody asked for its end");
        assert_eq!(node.end(back, 10_000).await.ending, Ending::Code(0));
    });
}

/// The runs that a restarted agent finds.
fn find(node: &Node, run: &RunName) {
    let found = node.runtime.list().expect("readable");
    let states: Vec<_> = found
        .iter()
        .map(|found| (&found.run, &found.state))
        .collect();
    assert_eq!(states, [(run, &FoundState::Alive)]);
    node.runtime.adopt(run);
}

#[test]
fn placeholder_exit_code_is_ignored() {
    both(async |containerd, directory| {
        let (mut node, background) = Node::killable(directory, containerd);
        let run = node.start(node.launch("lost", single("sleep 600"))).await;
        drop((node, background));

        // containerd cannot load a paused container, so its state is unknown after the restart.
        let filter = r#"labels."io.cri-containerd.kind"==container"#;
        let id = containerd.containers_matching(&[filter]).remove(0);
        containerd.ctr(&["tasks", "pause", &id]);
        containerd.kill();
        containerd.begin();
        containerd.ctr(&["tasks", "resume", &id]);
        containerd.ctr(&["tasks", "delete", "--force", &id]);

        let mut node = Node::open(directory, containerd);
        node.runtime.list().expect("readable");
        node.runtime.adopt(&run);
        assert_eq!(node.end_of(&run).await.ending, Ending::Unknown);
    });
}

#[test]
fn restart_adopts_run_and_ends_execs() {
    both(async |containerd, directory| {
        let (mut node, background) = Node::killable(directory, containerd);
        let script = "trap 'exit 5' TERM; echo up; while true; do sleep 0.05; done";
        let run = node.start(node.launch("back", single(script))).await;
        wait_for("its trap is set", || node.output("back", "main") == "up\n").await;
        let exec_command = format!("sleep {}", 2_000_000 + std::process::id());
        let exec = shell(&format!("{exec_command}; true"));
        let _wanted = node.runtime.exec(&run, exec).await.expect("it runs");
        wait_for("the command is there", || is_running(&exec_command)).await;
        containerd.ctr(&["images", "remove", "--sync", IMAGE]);
        drop(background);

        // Its settings name another runtime by now.
        let mut node = Node::at(directory, directory.join("another.sock"));
        find(&node, &run);
        node.started(&run).await;
        wait_for("the command has ended", || !is_running(&exec_command)).await;
        let ended = node.end(&run, 10_000).await;
        assert_eq!(ended.ending, Ending::Code(5), "{ended:?}");
        assert!(ended.stop_asked && !ended.forced, "{ended:?}");
    });
}

#[test]
fn deadlines_apply_without_agent() {
    both(async |containerd, directory| {
        let (mut node, background) = Node::killable(directory, containerd);
        let contact = ContactFile::below(directory, BOOT.to_owned());
        contact.write(contact::now()).expect("room");
        let own = directory.to_string_lossy();
        let mut runs = Vec::new();
        for (task, [limit, silent], trap) in [
            ("long", [6_000, 0], "exit 4"),
            ("silent", [0, 6_000], "exit 5"),
            // It has to be ended by force.
            ("deaf", [6_000, 0], ""),
            ("endless", [0, 0], "exit 6"),
            // So does this one, whose stop was requested earlier.
            ("stopped", [0, 0], ""),
        ] {
            let script =
                format!("trap '{trap}' TERM; : {own}/{task}; while true; do sleep 0.05; done");
            let mut launch = node.launch(task, single(&script));
            (launch.time_limit_ms, launch.stop_if_silent_ms) = (limit, silent);
            launch.kill_grace_ms = 500;
            runs.push(launch.run.clone());
            node.runtime.prepare(launch);
        }
        let mut waited_for: BTreeSet<_> = runs.iter().cloned().collect();
        while !waited_for.is_empty() {
            if let RuntimeEvent::Started { run, .. } = node.event().await {
                waited_for.remove(&run);
            }
        }
        assert!(node.ended.is_empty(), "{:?}", node.ended);
        let stopped = runs.last().expect("one");
        node.stop(stopped, 3_000);
        let is_expected = |event: &RuntimeEvent| matches!(event, RuntimeEvent::Stopping { .. });
        node.until(is_expected).await;
        drop((node, background));
        for task in ["long", "silent", "deaf", "stopped"] {
            wait_for("it has ended", || !is_running(&format!("{own}/{task}"))).await;
        }
        assert!(
            is_running(&format!("{own}/endless")),
            "nobody ends this one"
        );

        let mut node = Node::open(directory, containerd);
        node.runtime.list().expect("readable");
        runs.iter().for_each(|run| node.runtime.adopt(run));
        let [long, silent, ignores_term, endless, stopped] = runs.as_slice() else {
            panic!("five")
        };
        let ended = node.end_of(long).await;
        assert_eq!(ended.ending, Ending::Code(4), "{ended:?}");
        assert!(ended.time_limit && !ended.out_of_contact, "{ended:?}");
        let ended = node.end_of(silent).await;
        assert_eq!(ended.ending, Ending::Code(5), "{ended:?}");
        assert!(ended.out_of_contact && !ended.time_limit, "{ended:?}");
        let ended = node.end_of(ignores_term).await;
        assert!(ended.time_limit && ended.stop_asked, "{ended:?}");
        let ended = node.end_of(stopped).await;
        assert!(ended.stop_asked && !ended.time_limit, "{ended:?}");
        assert!(!node.ended.contains_key(endless));
        assert_eq!(node.end(endless, 10_000).await.ending, Ending::Code(6));
    });
}

#[test]
fn exit_survives_kill_during_cleanup() {
    both(async |containerd, directory| {
        let (mut node, background) = Node::killable(directory, containerd);
        let mut launch = node.launch("cleared", single("exit 7"));
        launch.gate = Gate::Wait;
        let run = node.prepare(launch);
        node.until(|event| matches!(event, RuntimeEvent::Prepared { .. }))
            .await;
        // Blocks the write of the final record.
        let last = directory.join("runs").join(run.as_str()).join("end");
        std::fs::create_dir(&last).expect("writable");
        node.runtime.start(&run, [].into());
        assert_eq!(node.end_of(&run).await.ending, Ending::Code(7));
        drop(background);
        std::fs::remove_dir(&last).expect("nothing is in it");

        let mut node = Node::open(directory, containerd);
        find(&node, &run);
        let ended = node.end_of(&run).await;
        assert_eq!(ended.ending, Ending::Code(7), "{ended:?}");
        assert!(ended.started_ms > 0 && !ended.stop_asked, "{ended:?}");
    });
}
