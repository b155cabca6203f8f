//! Daemons keep working when their stderr does not.

use std::fs::File;
use std::io::Read;

use rustix::fs::{CWD, Mode, OFlags, mkfifoat, open};

use crate::support::{Site, holds, until};

/// Makes a daemon log everything to `path`.
fn log_to(site: &mut Site, daemon: &str, path: &str) {
    let script = "METE_LOG=trace exec \"$@\" 2>\"$0\"";
    site.set_prefix(daemon, ["sh", "-c", script, path].map(Into::into).into());
}

/// Starts a master that logs to a pipe, and returns the reading end.
fn master_with_pipe(site: &mut Site) -> File {
    let path = site.arg("pipe");
    mkfifoat(CWD, &path, Mode::RWXU).expect("a named pipe");
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let reader = open(&path, flags, Mode::empty()).expect("it opens");
    log_to(site, "master", &path);
    site.start_master();
    reader.into()
}

fn wait_for_dropped_lines(site: &Site) {
    until("dropped lines to be counted", || {
        let status = site.json(&["status"]);
        let dropped = status.one()["counters"]["dropped_log_lines"].as_u64();
        holds(dropped > Some(0), || format!("{dropped:?}"))
    });
}

#[test]
fn jobs_run_with_full_log_disk() {
    let mut site = Site::new();
    for daemon in ["master", "n1", "batch"] {
        log_to(&mut site, daemon, "/dev/full");
    }
    site.start_master();
    let (state, run, name) = (site.arg("n1"), site.arg("run"), site.node("n1"));
    let agent = ["agent", "start", "--listen", "127.0.0.1:0", "--name", &name];
    let directories = ["--state-dir", &state, "--run-dir", &run];
    site.spawn("n1", &[&agent[..], &directories].concat());
    site.start_batch();

    let output = site.mete(&["run", "--cpus=0.1", "--", "echo", "hello"]);
    assert_eq!(output.done(), "hello");
    wait_for_dropped_lines(&site);
}

#[test]
fn master_survives_closed_pipe() {
    let mut site = Site::new();
    drop(master_with_pipe(&mut site));
    wait_for_dropped_lines(&site);
    site.mete(&["quota", "set", "after"]).done();
    site.daemon("master").stop();
}

#[test]
fn stalled_pipe_drops_and_reports_lines() {
    let mut site = Site::new();
    let mut pipe = master_with_pipe(&mut site);
    wait_for_dropped_lines(&site);
    site.mete(&["quota", "set", "after"]).done();

    let mut log = Vec::new();
    until("the gap to be logged", || {
        let _until_it_is_empty = pipe.read_to_end(&mut log);
        let is_logged = String::from_utf8_lossy(&log).contains("log lines were dropped");
        holds(is_logged, || format!("{} bytes so far", log.len()))
    });
    // The pipe fills up again, which must not hold up the exit either.
    for _ in 0..20 {
        site.json(&["status"]);
    }
    site.daemon("master").stop();
}
