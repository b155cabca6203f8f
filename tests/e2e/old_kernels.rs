//! Agents on older kernels and in sandboxes, imitated by the seccomp profiles of `old_kernels.c`.

use std::process::Command;

use mete_test_support::skip;

use crate::support::command::{Answer, run_on};
use crate::support::{Site, holds, until, wait_for_file};

/// A master, and the agent `n1` under this profile.
fn start(profile: &str) -> Option<Site> {
    let mut site = Site::new();
    let filter = site.arg("filter");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/old_kernels.c");
    let Ok(compiled) = Command::new("cc").args([source, "-o", &filter]).output() else {
        skip("needs a C compiler");
        return None;
    };
    assert!(compiled.status.success(), "{compiled:?}");
    if Command::new(&filter)
        .args([profile, "true"])
        .status()
        .expect("it starts")
        .code()
        == Some(1)
    {
        skip("needs seccomp filters");
        return None;
    }
    site.start_master();
    site.set_prefix("n1", vec![filter, profile.to_owned()]);
    site.spawn(
        "n1",
        &agent_args(&site, "start").each_ref().map(String::as_str),
    );
    Some(site)
}

fn agent_args(site: &Site, verb: &str) -> [String; 6] {
    [
        "agent".to_owned(),
        verb.to_owned(),
        format!("--state-dir={}", site.arg("n1")),
        format!("--run-dir={}", site.arg("run")),
        format!("--name={}", site.node("n1")),
        "--listen=127.0.0.1:0".to_owned(),
    ]
}

/// Runs `agent check`, under the filter if `machine` is `n1`.
fn check(site: &Site, machine: &str) -> Answer {
    run_on(
        site,
        machine,
        &agent_args(site, "check").each_ref().map(String::as_str),
    )
}

/// The `stat` lines of a process's children, including zombies.
fn children(parent: u32) -> Vec<String> {
    let parent = parent.to_string();
    let processes = std::fs::read_dir("/proc").expect("procfs").flatten();
    processes
        .filter_map(|entry| std::fs::read_to_string(entry.path().join("stat")).ok())
        .filter(|stat| {
            stat.rsplit(')')
                .next()
                .and_then(|rest| rest.split(' ').nth(2))
                == Some(&parent)
        })
        .collect()
}

/// Starts, adopts, enters, signals, stops and reaps tasks.
fn task_lifecycle(profile: &str, keeps_namespaces: bool) {
    const PLACEMENT: &str =
        "readlink /proc/self/ns/pid /proc/self/ns/mnt /proc/self/ns/ipc; cat /proc/self/cgroup";
    let Some(mut site) = start(profile) else {
        return;
    };
    site.start_batch();
    site.wait_for_agent("n1");
    let exited = site.sh("run --cpus 0.1", "ls /proc/$$/fd; exit 7");
    assert_eq!((exited.code, &*exited.stdout), (7, "0\n1\n2\n"), "{exited}");
    until(
        "the shim to be reaped, which leaves the fork server",
        || {
            let left = children(site.daemon("n1").pid());
            holds(left.len() == 1, || left.concat())
        },
    );

    let script = format!(
        "trap ': > signalled' USR1; trap ': > stopped; exit' TERM
        ({PLACEMENT}) > placement; : > ready; while :; do sleep 0.05; done"
    );
    let job = site.sh("submit --cpus 0.1 --memory 64MiB", &script).done();
    wait_for_file(&site.path("work/ready"));
    let placement = std::fs::read_to_string(site.path("work/placement")).expect("it was written");

    let (filtered, unfiltered) = (check(&site, "n1"), check(&site, "host"));
    let reports_namespaces = |check: &Answer| check.done().contains("their own process list");
    let has_namespaces = keeps_namespaces && reports_namespaces(&unfiltered);
    assert_eq!(reports_namespaces(&filtered), has_namespaces, "{filtered}");
    assert!(!filtered.stdout.contains("clone3 starts"), "{filtered}");
    for kind in ["pid", "mnt", "ipc"] {
        let host = std::fs::read_link(format!("/proc/self/ns/{kind}")).expect("a namespace");
        assert_ne!(
            placement.contains(&*host.to_string_lossy()),
            has_namespaces,
            "{placement}"
        );
    }
    if unfiltered.stdout.contains("start into cgroup") {
        let v2 = placement.lines().find(|line| line.starts_with("0::"));
        assert!(v2.is_some_and(|path| path.contains("/t-")), "{placement}");
    }

    site.restart("n1");
    site.wait_for_agent("n1");
    let entered = site.until_done(&["task", "exec", &job, "--", "sh", "-c", PLACEMENT]);
    assert_eq!(entered.stdout, placement);
    site.mete(&["batch", "signal", "USR1", &job]).done();
    wait_for_file(&site.path("work/signalled"));
    site.mete(&["batch", "cancel", &job, "--yes"]).done();
    wait_for_file(&site.path("work/stopped"));
    site.wait_for_job(&job, "state", "CANCELLED");
}

#[test]
fn tasks_run_without_clone3() {
    task_lifecycle("no-clone3", true);
}

#[test]
fn tasks_run_on_rhel_8() {
    task_lifecycle("rhel-8", true);
}

#[test]
fn tasks_run_on_linux_4_18() {
    task_lifecycle("linux-4.18", false);
}

#[test]
fn tasks_run_in_old_sandbox() {
    task_lifecycle("old-sandbox", false);
}

#[test]
fn unhealthy_without_processes() {
    const REASON: &str = "cannot start a process: Operation not permitted";
    let Some(site) = start("threads-only") else {
        return;
    };
    site.wait_for_node("n1", "unhealthy");
    let shown = site.mete(&["node", "show", &site.node("n1")]);
    assert!(shown.stdout.contains(REASON), "{shown}");
    let checked = check(&site, "n1");
    assert!(
        checked.code == 1 && checked.stdout.contains(REASON),
        "{checked}"
    );
}
