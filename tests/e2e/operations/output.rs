//! `run` and `logs` deliver a job's output, or say that it is missing and fail.

use std::path::PathBuf;

use rustix::process::Signal;

use crate::support::Site;
use crate::support::reap::entries;

#[test]
fn unreachable_agent_is_an_error() {
    let mut site = Site::with_master();
    site.start_batch();
    site.spawn("client", &["run", "--cpus=0.1", "--", "echo", "hello"]);
    site.wait_for_log("client", "waits");
    // The client sees the end only when the agent's port is closed.
    site.signal("client", Signal::STOP);
    site.start_agent("n1", &[]);
    site.mete(&["batch", "wait", "1"]).done();
    site.kill("n1");
    site.signal("client", Signal::CONT);

    let log = site.daemon("client").exits(125);
    assert!(
        log.contains("is missing") && log.contains("is COMPLETED"),
        "{log}"
    );
    for command in [&["logs", "1"][..], &["logs", "-f", "1"]] {
        site.mete(command).refused(4, "UNREACHABLE");
    }

    site.restart("n1");
    site.wait_for_agent("n1");
    assert_eq!(site.mete(&["logs", "1"]).done(), "hello");
}

/// The files of this name anywhere below `directory`.
fn find(directory: PathBuf, name: &str) -> Vec<PathBuf> {
    if directory.ends_with(name) && directory.is_file() {
        return vec![directory];
    }
    let below = entries(&directory).into_iter();
    below.flat_map(|entry| find(entry, name)).collect()
}

#[test]
fn truncated_log_is_an_error() {
    let site = Site::cluster();
    let run = |command: &[&str]| {
        let job = site
            .mete(&[&["submit", "--cpus=0.1", "--"], command].concat())
            .done();
        site.mete(&["batch", "wait", &job]).done();
        job
    };
    let (verbose, quiet) = (run(&["echo", "hello"]), run(&["true"]));
    // Data that was never synced is gone after a power cut, but its files usually remain.
    let lose = |name: &str| {
        let files = find(site.path("n1/tasks"), name);
        assert_eq!(files.len(), 2, "{files:?}");
        files
            .iter()
            .for_each(|file| std::fs::write(file, "").expect("it is writable"));
    };

    lose("log");
    site.mete(&["logs", &verbose]).refused(1, "LOG_INCOMPLETE");
    assert_eq!(site.mete(&["logs", &quiet]).done(), "");
    lose("end");
    site.mete(&["logs", &verbose]).refused(1, "LOG_INCOMPLETE");
}
