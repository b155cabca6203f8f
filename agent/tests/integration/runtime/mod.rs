//! Tests of the process runtime with real processes. This file covers starts, gates, exits and
//! kills.
//!
//! Where possible, each test runs twice: with this host's cgroups and without any. A test that
//! needs something the host lacks is reported as skipped.

mod adoption;
mod cores;
mod devices;
mod disk;
mod head_start;
mod io;
mod killed;
mod limits;
mod memory;
mod node;
mod reuse;
mod sessions;
mod stress;
mod view;

use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mete_agent::contact::BootTime;
use mete_agent::runtime::contact::{self, ContactFile};
use mete_agent::runtime::process::{ProcessConfig, ProcessRuntime};
use mete_agent::runtime::{Ending, Gate, Runtime, RuntimeEvent};

use crate::node::{BOOT, agent_name, prepare_failure, short_or_long};
use crate::runtime::node::{
    Node, both, isolation, left_of, named, nobody, processes_with, records_of, run_record, wait_for,
};

#[test]
fn short_runs_exit_exactly_without_leaks() {
    let runs = short_or_long(200, 10_000);
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let open = || std::fs::read_dir("/proc/self/fd").expect("procfs").count();
        node.run("warm", "exit 7").await;
        let before = open();
        let (mut started, mut done) = (0, 0);
        while done < runs {
            while started < runs && started - done < 50 {
                let launch = node.launch(&format!("t{started}"), "exit 7");
                node.runtime.prepare(launch);
                started += 1;
            }
            if let RuntimeEvent::Ended { run, ended } = node.event().await {
                assert_eq!(ended.ending, Ending::Code(7), "{run} {groups:?}: {ended:?}");
                node.runtime.forget(&run);
                done += 1;
            }
        }
        let runs = directory.join("runs");
        wait_for("all records are removed", || {
            std::fs::read_dir(&runs).expect("there").count() <= 1
        })
        .await;
        wait_for("descriptors are as before", || open() <= before + 2).await;
        wait_for("nobody watches any more", || node.runtime.watched() == 0).await;
    });
}

#[test]
fn signals_output_and_environment_are_exact() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);

        let ended = node.run("signal", "kill -9 $$").await;
        assert_eq!(ended.ending, Ending::Signal(9));
        assert!(!ended.stop_asked && !ended.forced && ended.started_ms > 0);

        let mut launch = node.launch("env", "env | sort; pwd; echo error >&2; umask; printf end");
        launch
            .environment
            .insert("OWN".to_owned(), "value with = and blanks".to_owned());
        let (run, work) = (launch.run.clone(), launch.working_directory.clone());
        node.runtime.prepare(launch);
        assert_eq!(node.end_of(&run).await.ending, Ending::Code(0));
        let output = node.output("env");
        let mut lines: Vec<&str> = output.lines().collect();
        lines.retain(|line| !line.starts_with("PATH=") && !line.starts_with("PWD="));
        let work = work.display();
        for wanted in [
            format!("HOME={work}"),
            format!("METE_RUN={run}"),
            "OWN=value with = and blanks".to_owned(),
            "TMPDIR=/tmp".to_owned(),
            work.to_string(),
            "error".to_owned(),
            "0022".to_owned(),
            "end".to_owned(),
        ] {
            let at = lines.iter().position(|line| **line == wanted);
            lines.remove(at.unwrap_or_else(|| panic!("{wanted:?} is not in {output}")));
        }
        let rest: Vec<_> = lines
            .iter()
            .filter(|line| !line.starts_with("_=") && !line.starts_with("SHLVL="))
            .collect();
        assert!(rest.is_empty(), "nothing else is inherited: {rest:?}");
        assert!(output.ends_with("end"), "no line end is invented");
    });
}

#[test]
fn exec_failure_names_stage() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let plain = directory.join("plain");
        std::fs::write(&plain, "not a program").expect("writable");
        let plain = plain.to_string_lossy();
        for (task, command, directory, stage, number) in [
            ("absent", "no-such-program", None, "execve", 2),
            ("denied", plain.as_ref(), None, "execve", 13),
            (
                "file",
                "sh",
                Some("/etc/hostname/x"),
                "make the working directory",
                20,
            ),
        ] {
            let mut launch = node.launch(task, "");
            launch.command = vec![command.to_owned()];
            if let Some(directory) = directory {
                launch.working_directory = directory.into();
            }
            match node.finish(launch).await.ending {
                Ending::ExecFailed {
                    stage: found,
                    errno,
                    text,
                } => {
                    assert_eq!((found.as_str(), errno), (stage, number), "{text}");
                }
                Ending::PrepareFailed { stage: found, text } => {
                    assert_eq!(found.as_str(), stage, "{text}");
                    assert!(text.contains("/etc/hostname"), "{text}");
                }
                other @ (Ending::Code(_)
                | Ending::Signal(_)
                | Ending::MemoryTooSmall { .. }
                | Ending::PrepareTimeout { .. }
                | Ending::NeverStarted
                | Ending::SupervisorLost
                | Ending::Unknown
                | Ending::Abandoned
                | Ending::Rebooted) => panic!("{task}: {other:?}"),
            }
        }
        // A command that is invalid on any node is not this node's fault.
        for (task, command, variable, expected) in [
            ("empty", vec![], "A", "empty"),
            ("nul", vec!["true", "a\0b"], "A", "NUL"),
            ("name", vec!["true"], "A=B", "\"A=B\""),
        ] {
            let mut launch = node.launch(task, "");
            launch.command = command.into_iter().map(str::to_owned).collect();
            launch.environment = BTreeMap::from([(variable.to_owned(), "1".to_owned())]);
            let ended = node.finish(launch).await;
            let Ending::ExecFailed { stage, text, .. } = &ended.ending else {
                panic!("{task}: {ended:?}")
            };
            assert_eq!(stage.as_str(), "check the command");
            assert!(text.contains(expected), "{task}: {text}");
        }
    });
}

#[test]
fn closed_directory_denies_a_path_but_not_a_search() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let closed = directory.join("closed");
        let mut builder = std::fs::DirBuilder::new();
        builder.mode(0o600).create(&closed).expect("writable");
        let closed = closed.display().to_string();
        for (task, command, number) in [
            ("path", format!("{closed}/program"), libc::EACCES),
            ("search", "program".to_owned(), libc::ENOENT),
        ] {
            let mut launch = node.launch(task, "");
            launch.command = vec![command];
            launch.environment.insert("PATH".to_owned(), closed.clone());
            launch.user = rustix::process::geteuid().is_root().then(|| nobody(&[]));
            launch.working_directory = "/".into();
            let ending = node.finish(launch).await.ending;
            let is_right = matches!(ending, Ending::ExecFailed { errno, .. } if errno == number);
            assert!(is_right, "{task}: {ending:?}");
        }
    });
}

#[test]
fn missing_shim_is_named() {
    both(async |groups, directory| {
        let isolation = Arc::new(isolation(groups, &agent_name(&directory)));
        let mut config = ProcessConfig::new(directory.join("runs"), BOOT.to_owned());
        config.shim_program = directory.join("no-such-mete");
        let handle = tokio::runtime::Handle::current();
        let mut node = Node::open(&directory, groups);
        (node.runtime, node.events) =
            ProcessRuntime::new(config, isolation, handle).expect("a directory");

        let text = prepare_failure(node.run("shimless", "exit 1").await);
        assert!(text.contains("no-such-mete: No such file"), "{text}");
    });
}

#[test]
fn gate_delays_start_and_adds_variables() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let trace = directory.join("trace");
        let mut launch = node.launch("gate", &format!("echo $RANK > {}; exit 3", trace.display()));
        launch.gate = Gate::Wait;
        let run = launch.run.clone();
        node.runtime.prepare(launch.clone());
        node.until(|event| matches!(event, RuntimeEvent::Prepared { .. }))
            .await;
        // A second launch of the same run is not a second run.
        node.runtime.prepare(launch);
        assert!(!trace.exists());

        node.runtime
            .start(&run, BTreeMap::from([("RANK".to_owned(), "4".to_owned())]));

        assert_eq!(node.end_of(&run).await.ending, Ending::Code(3));
        assert_eq!(std::fs::read_to_string(&trace).expect("written"), "4\n");
    });
}

#[test]
fn stop_works_at_any_stage() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let mut runs = Vec::new();
        for number in 0..40_u64 {
            let mut launch = node.launch(&format!("k{number}"), "exec sleep 4711");
            launch.gate = if number % 2 == 0 {
                Gate::Open
            } else {
                Gate::Wait
            };
            let run = node.prepare(launch);
            tokio::time::sleep(Duration::from_micros(number * 250)).await;
            node.stop(&run, 5_000);
            runs.push(run);
        }
        for run in &runs {
            let ended = node.end_of(run).await;
            let expected = [Ending::NeverStarted, Ending::Signal(15)];
            assert!(expected.contains(&ended.ending), "{ended:?}");
            assert!(ended.stop_asked, "{ended:?}");
            wait_for("no process of it is there", || {
                processes_with(run.as_str()).is_empty()
            })
            .await;
        }
    });
}

#[test]
fn stop_escalates_and_grace_only_shrinks() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let launch = node.launch(
            "deaf",
            "trap '' TERM; echo ready; while :; do sleep 0.05; done",
        );
        let run = node.start(launch).await;
        wait_for("the trap is set", || node.output("deaf").contains("ready")).await;
        let started_at = Instant::now();

        node.stop(&run, 600_000);
        node.stop(&run, 300);
        node.stop(&run, 600_000);

        let ended = node.end_of(&run).await;
        assert_eq!(ended.ending, Ending::Signal(9));
        assert!(ended.forced && ended.stop_asked, "{ended:?}");
        assert!(
            started_at.elapsed() >= Duration::from_millis(250),
            "the shorter grace was kept"
        );
    });
}

#[test]
fn end_kills_leftovers() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        // One that ignores the signal, one that left the session and its parent.
        let script = "(trap '' TERM; while :; do sleep 0.1; done) & \
                      (setsid sh -c 'while :; do sleep 0.1; done' &) ; \
                      echo $! > left; exit 3";

        let ended = node.run("rest", script).await;

        assert_eq!(ended.ending, Ending::Code(3), "{ended:?}");
        assert!(!ended.forced, "the main process went by itself");
        let run = named(&directory, "rest");
        let left = left_of(&directory, &run);
        assert!(left.is_empty(), "{groups:?}: {left:?}");
    });
}

#[test]
fn leftovers_get_configured_grace() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        // Longer than the default grace period.
        let cleanup = "trap 'sleep 2.3; echo tidy; exit 0' TERM; echo ready > ready; \
                    while :; do sleep 0.05; done";
        let script = format!("({cleanup}) & while [ ! -e ready ]; do sleep 0.01; done; exit 3");
        let mut launch = node.launch("tidy", &script);
        launch.rest_grace_ms = 60_000;
        let ended = node.finish(launch).await;

        assert_eq!(ended.ending, Ending::Code(3), "{ended:?}");
        let output = node.output("tidy");
        assert!(output.ends_with("tidy\n"), "{output}");
    });
}

#[test]
fn time_limit_ends_run() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let mut launch = node.launch("limit", "exec sleep 4711");
        launch.time_limit_ms = 100;
        let ended = node.finish(launch).await;

        assert_eq!(ended.ending, Ending::Signal(15));
        assert!(ended.time_limit && ended.stop_asked, "{ended:?}");
    });
}

#[test]
fn silence_ends_run_without_agent() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let contact = ContactFile::below(&directory.join("runs"), BOOT.to_owned());
        let started_at = contact::now();
        contact.write(started_at).expect("room");
        let mut launch = node.launch("silent", "exec sleep 4711");
        launch.stop_if_silent_ms = 1500;
        // Longer than such a run gets.
        launch.kill_grace_ms = 3_600_000;
        let run = node.start(launch).await;
        let contact_at = contact::now();
        contact.write(contact_at).expect("room");
        drop(node);
        let records = records_of(&directory, &run);

        let exit = || records.exit_record().expect("readable");
        wait_for("the run ends itself", || exit().is_some()).await;
        let record = exit().expect("it is there");

        assert!(
            contact::now().0 >= contact_at.0 + 1500,
            "not before its time"
        );
        assert!(record.out_of_contact && record.stop_asked, "{record:?}");
        assert!(!record.time_limit && !record.forced, "{record:?}");
        let mut node = Node::open(&directory, groups);
        assert_eq!(node.runtime.list().expect("readable").len(), 1);
        node.runtime.adopt(&run);
        let ended = node.end_of(&run).await;
        assert!(ended.out_of_contact, "{ended:?}");
        assert_eq!(ended.ending, Ending::Signal(15));
    });
}

#[test]
fn expired_run_never_starts() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let contact = ContactFile::below(&directory.join("runs"), BOOT.to_owned());
        let before = contact::now().0.saturating_sub(60_000);
        contact.write(BootTime(before)).expect("room");
        let mut launch = node.launch("late", "echo begun > begun");
        launch.stop_if_silent_ms = 10_000;
        let ended = node.finish(launch).await;

        assert!(ended.out_of_contact, "{ended:?}");
        assert_eq!(ended.ending, Ending::NeverStarted);
        assert!(!directory.join("work/begun").exists());
    });
}

#[test]
fn parallel_launches_leak_no_descriptors() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        for number in 0..200 {
            let mut launch = node.launch(&format!("fd{number}"), "");
            launch.command = ["ls", "/proc/self/fd"].map(str::to_owned).to_vec();
            node.runtime.prepare(launch);
        }
        while node.ended.len() < 200 {
            node.event().await;
        }
        for number in 0..200 {
            // The fourth is the directory that ls itself has open.
            assert_eq!(node.output(&format!("fd{number}")), "0\n1\n2\n3\n");
        }
    });
}

#[test]
fn launch_timeout_names_stage() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        for number in 0..8_u64 {
            let mut launch = node.launch(&format!("late{number}"), "exec sleep 4711");
            // From "before anything" to "while the shim sets up"; some may just make it.
            launch.prepare_timeout_ms = number;
            let run = node.prepare(launch);
            let event = node
                .until(|event| {
                    let ended = matches!(event, RuntimeEvent::Ended { .. });
                    ended || matches!(event, RuntimeEvent::Started { .. })
                })
                .await;
            if matches!(event, RuntimeEvent::Started { .. }) {
                assert_eq!(node.end(&run, 10_000).await.ending, Ending::Signal(15));
                continue;
            }
            let ended = node.end_of(&run).await;
            let Ending::PrepareTimeout { stage } = &ended.ending else {
                panic!("{ended:?}");
            };
            assert!(
                !stage.as_str().is_empty() && ended.started_ms == 0,
                "{ended:?}"
            );
            wait_for("no process of it is there", || {
                processes_with(run.as_str()).is_empty()
            })
            .await;
        }
    });
}

#[test]
fn shim_exits_without_its_directory() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let run = node.start(node.launch("homeless", "exec sleep 4719")).await;
        drop(node);
        let records = records_of(&directory, &run);
        let shim = run_record(&directory, &run).shim_pid;
        std::fs::remove_dir_all(records.path()).expect("removable");
        let pid = rustix::process::Pid::from_raw(shim.cast_signed()).expect("a process");
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).expect("it is ours");
        wait_for("the shim leaves", || {
            std::fs::read_link(format!("/proc/{shim}/exe")).is_err()
        })
        .await;
    });
}
