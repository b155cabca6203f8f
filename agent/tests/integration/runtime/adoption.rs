//! Tests recovery of runs after their agent dies, their shim dies or the machine reboots.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mete_agent::cgroup::{Controller, Isolation, TaskCgroup};
use mete_agent::runtime::records::cgroup_from_wire;
use mete_agent::runtime::{Ending, FoundState, RunName, Runtime};

use crate::event_log::settings_in;
use crate::node::agent_name;
use crate::runtime::node::{
    Groups, Node, TIMEOUT, both, isolation, kill, named, processes_with, read_log, records_of,
    run_record, start_agent, wait_for,
};

#[test]
fn restart_adopts_runs_exactly_once() {
    both(async |groups, directory| {
        let scripts = [
            "echo $$ >> runs-0; while [ ! -e finish ]; do sleep 0.02; done; exit 5",
            "echo $$ >> runs-1; exit 6",
            "echo $$ >> runs-2; kill -11 $$",
        ];
        let agent = start_agent(&directory, groups, &scripts);
        let work = directory.join("work");
        let run = |number: u32| named(&directory, &format!("task-{number}"));
        // A run has ended once its record exists and its shim has exited.
        let over = |number| {
            let records = records_of(&directory, &run(number));
            let recorded = matches!(records.exit_record(), Ok(Some(_)));
            recorded && matches!(records.is_shim_alive(), Ok(false))
        };
        // A run that the agent did not start before the kill never ends.
        let has_started = |number: u32| work.join(format!("runs-{number}")).exists();
        wait_for("all have begun", || (0..3).all(has_started)).await;
        drop(agent);
        wait_for("the others have ended", || over(1) && over(2)).await;

        let mut node = Node::open(&directory, groups);
        let found = node.runtime.list().expect("readable");

        assert_eq!(found.len(), 3, "{found:?}");
        for found in &found {
            let alive = found.run == run(0);
            let state = &found.state;
            assert_eq!(
                matches!(state, FoundState::Alive),
                alive,
                "{}: {state:?}",
                found.run
            );
        }
        // The same launch again, as a confused caller would do it: refused, nothing run.
        let mut twice = node.launch("task-1", scripts[1]);
        twice.run = run(1);
        node.runtime.prepare(twice);
        let refused = node.end_of(&run(1)).await;
        assert!(
            matches!(refused.ending, Ending::PrepareFailed { .. }),
            "{refused:?}"
        );
        node.ended.clear();
        for found in &found {
            node.runtime.adopt(&found.run);
        }
        assert_eq!(node.end_of(&run(1)).await.ending, Ending::Code(6));
        assert_eq!(node.end_of(&run(2)).await.ending, Ending::Signal(11));
        assert!(!node.ended.contains_key(&run(0)), "still running");
        std::fs::write(work.join("finish"), "").expect("writable");
        assert_eq!(node.end_of(&run(0)).await.ending, Ending::Code(5));
        for number in 0..3 {
            let text = std::fs::read_to_string(work.join(format!("runs-{number}")));
            assert_eq!(
                text.expect("written").lines().count(),
                1,
                "task {number} ran once"
            );
        }
        for number in 0..3 {
            node.runtime.forget(&run(number));
        }
        let runs = directory.join("runs");
        wait_for("records are removed", || {
            std::fs::read_dir(&runs).expect("there").next().is_none()
        })
        .await;
    });
}

#[test]
fn stop_reaches_adopted_run() {
    both(async |groups, directory| {
        let mut first = Node::open(&directory, groups);
        let run = first.start(first.launch("old", "exec sleep 4711")).await;
        let mut second = Node::open(&directory, groups);
        second.runtime.adopt(&run);

        assert_eq!(second.end(&run, 10_000).await.ending, Ending::Signal(15));
    });
}

#[test]
fn dead_shim_ends_its_run() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let script = "(setsid sh -c 'while :; do sleep 0.1; done' &); echo ready; \
                      while :; do sleep 0.1; done";
        let run = node.start(node.launch("orphan", script)).await;
        wait_for("all of it runs", || {
            node.output("orphan").contains("ready") && processes_with(run.as_str()).len() >= 3
        })
        .await;
        let shim = run_record(&directory, &run).shim_pid;

        kill(shim);

        let ended = node.end_of(&run).await;
        assert_eq!(ended.ending, Ending::SupervisorLost);
        assert_eq!(
            processes_with(run.as_str()),
            Vec::<u32>::new(),
            "{groups:?}"
        );
    });
}

#[test]
fn reboot_ends_runs_without_signals() {
    both(async |groups, directory| {
        // What it leaves in another session has no parent that would end it.
        let script = "(setsid sleep 4712 &); echo ready; exec sleep 4711";
        let agent = start_agent(&directory, groups, &[script]);
        let run = named(&directory, "task-0");
        wait_for("it runs", || {
            directory.join("logs/0/log").exists() && read_log(&directory, "0").contains("ready")
        })
        .await;
        drop(agent);
        kill(run_record(&directory, &run).shim_pid);
        wait_for("only the one without a parent is left", || {
            processes_with(run.as_str()).len() == 1
        })
        .await;

        // Without cgroups, as after a boot: nothing of ours is in any.
        let other = "99999999-2222-3333-4444-555555555555";
        let mut node = Node::open_in_boot(&directory, Groups::Without, other);
        let found = node.runtime.list().expect("readable");
        assert_eq!(found[0].state, FoundState::Lost(Ending::Rebooted));
        node.runtime.adopt(&run);

        assert_eq!(node.end_of(&run).await.ending, Ending::Rebooted);
        let left = processes_with(run.as_str());
        assert_eq!(
            left.len(),
            1,
            "a process id of another boot is a stranger's"
        );
        left.into_iter().for_each(kill);
        let groups = isolation(groups, &agent_name(&directory));
        let until = Instant::now() + TIMEOUT;
        while !remove_cgroup(&directory, &groups, &run) && Instant::now() < until {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
}

fn remove_cgroup(directory: &Path, groups: &Isolation, run: &RunName) -> bool {
    groups.remove(&cgroup_of(directory, run)).is_ok()
}

/// The cgroups of a run, as its record has them.
fn cgroup_of(directory: &Path, run: &RunName) -> TaskCgroup {
    let spec = records_of(directory, run).spec();
    cgroup_from_wire(&spec.expect("written").cgroups.unwrap_or_default())
}

#[test]
fn restart_preserves_limits() {
    both(async |groups, directory| {
        if groups == Groups::Without {
            return;
        }
        let mut first = Node::open(&directory, groups);
        let mut runs = Vec::new();
        for (number, task) in ["pinned", "plain"].into_iter().enumerate() {
            let mut launch = first.launch(task, "exec sleep 4713");
            launch.limits.cpu_milli = 300 + 400 * number as u64;
            launch.limits.memory_bytes = Some((64 + number as u64) << 20);
            launch.limits.pids = Some(20 + number as u64);
            if task == "pinned" {
                launch.cores = vec![0];
                launch.limits.cores = vec![0];
            }
            runs.push(launch.run.clone());
            first.runtime.prepare(launch);
            first.started(&runs[number]).await;
        }
        let cgroups: Vec<TaskCgroup> = runs.iter().map(|run| cgroup_of(&directory, run)).collect();
        let before = control_files(&cgroups);
        let holds = |value: &str| before.values().any(|text| text.trim() == value);
        let limited = first.isolation.serves(Controller::Memory).is_none()
            || (holds("67108864") && holds("68157440"));
        assert!(
            limited,
            "the limits are among what is compared: {before:#?}"
        );
        drop(first);

        let mut second = Node::open(&directory, groups);
        assert_eq!(second.runtime.list().expect("readable").len(), 2);
        for run in &runs {
            second.runtime.adopt(run);
        }
        // A third run must write only to its own cgroups.
        assert_eq!(second.run("new", "exit 3").await.ending, Ending::Code(3));
        let after = control_files(&cgroups);

        for (path, text) in &before {
            assert_eq!(after.get(path), Some(text), "{}", path.display());
        }
        assert_eq!(before.len(), after.len());
        for run in &runs {
            second.end(run, 0).await;
        }
    });
}

/// The current settings of these runs' cgroups and of their ancestors.
fn control_files(cgroups: &[TaskCgroup]) -> BTreeMap<PathBuf, String> {
    let own = cgroups.iter().flat_map(|cgroup| {
        let v1 = cgroup.v1.values().filter(|cgroup| cgroup.owned);
        cgroup.v2.iter().chain(v1.map(|cgroup| &cgroup.directory))
    });
    // The run's own directory, and the agent's.
    settings_in(own.flat_map(|cgroup| cgroup.ancestors().take(2)))
}
