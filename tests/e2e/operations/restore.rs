//! The batch queue after a restore from a backup.

use std::fs;

use crate::support::{Site, holds, until};

/// Submits a job whose elements note their starts in the file `name`, and end once `go` exists.
fn submit(site: &Site, name: &str, flags: &str, code: u8) -> String {
    let script = format!("echo >> {name}; until [ -e go ]; do sleep 0.05; done; exit {code}");
    site.sh(&format!("submit --name {name} --cpus 0.1 {flags}"), &script)
        .done()
}

fn starts(site: &Site, name: &str) -> usize {
    fs::read(site.path("work").join(name))
        .unwrap_or_default()
        .len()
}

fn wait_for_start(site: &Site, name: &str) {
    until(name, || holds(starts(site, name) > 0, String::new));
}

fn number(job: &str) -> u64 {
    let number = job.rsplit('-').next().and_then(|it| it.parse().ok());
    number.expect("a job number")
}

fn wait_for_history(site: &Site) {
    until("the history to be written", || {
        let status = site.json(&["status"]);
        holds(status.one()["queues"][0]["unarchived"] == 0, || {
            status.0.to_string()
        })
    });
}

pub(crate) fn restore(site: &mut Site, flags: &[&str]) {
    site.kill("master");
    let directory = site.arg("master");
    fs::remove_dir_all(&directory).expect("its directory");
    let restore = [
        "admin",
        "snapshot",
        "restore",
        "backup",
        "--state-dir",
        &directory,
    ];
    site.mete(&[&restore, flags].concat()).done();
    site.restart("master");
    site.wait_for_master();
    site.wait_for_log("batch", "recalled ends");
    site.wait_for_batch();
}

#[test]
fn history_keeps_work_ended() {
    ended_work_stays_ended(true);
}

#[test]
fn nodes_keep_work_ended() {
    ended_work_stays_ended(false);
}

fn ended_work_stays_ended(has_history: bool) {
    let mut site = Site::cluster();
    let jobs = [
        ("array", "--array 0-3%1", 0, 4),
        ("failed", "--no-requeue", 3, 1),
        ("gang", "--gang 2 --dependency afterany:failed", 0, 2),
        (
            "collected",
            "--retries 0",
            0,
            if has_history { 1 } else { 2 },
        ),
        ("warned", "--time 1h --signal USR1@1m", 0, 1),
    ];
    for (name, flags, code, _) in jobs {
        submit(&site, name, flags, code);
    }
    for name in ["array", "failed", "collected", "warned"] {
        wait_for_start(&site, name);
    }
    site.cli("admin snapshot save backup").done();
    fs::write(site.path("work/go"), "").expect("a file");
    let wait = |site: &Site| {
        for (name, _, code, _) in jobs {
            let waited = site.mete(&["batch", "wait", name]);
            assert_eq!(waited.code, i32::from(code), "{waited}");
        }
    };
    wait(&site);
    let forgotten = submit(&site, "forgotten", "--retries 0", 0);
    site.mete(&["batch", "wait", &forgotten]).done();
    for task in crate::support::reap::entries(&site.path("n1/tasks")) {
        if task.to_string_lossy().contains("t-collected") {
            fs::remove_dir_all(task).expect("a task's directory");
        }
    }

    wait_for_history(&site);
    if !has_history {
        let mut find = std::process::Command::new("find");
        let removed = find
            .arg(site.root())
            .args(["-name", "history.db*", "-delete"])
            .status();
        assert!(removed.is_ok_and(|it| it.success()));
    }
    restore(&mut site, &["--hold=false"]);
    wait(&site);
    for (name, _, _, count) in jobs {
        assert_eq!(starts(&site, name), count, "{name}");
    }
    let first = number(&submit(&site, "new", "--hold", 0));
    assert!(first > number(&forgotten) + 999_000, "{first}");
    site.restart("batch");
    site.wait_for_batch();
    assert_eq!(number(&submit(&site, "new", "--hold", 0)), first + 1);
}

#[test]
fn hold_lasts_until_release() {
    let mut site = Site::cluster();
    let names = ["array", "reuse"];
    submit(&site, "array", "--array 0-2%1", 0);
    let reuse = submit(&site, "reuse", "--array 0-2 --reuse 1", 0);
    names.iter().for_each(|name| wait_for_start(&site, name));
    site.cli("admin snapshot save backup").done();

    restore(&mut site, &[]);
    fs::write(site.path("work/go"), "").expect("a file");
    site.wait_for_job(&reuse, "completed", 1);
    site.restart("master");
    site.wait_for_master();
    site.restart("batch");
    site.wait_for_batch();
    site.wait_for_node("n1", "ready");
    let new = submit(&site, "new", "--retries 0", 0);
    for job in ["array-1", &reuse, &new] {
        site.wait_for_reason(job, "held after a restore");
    }
    let status = site.cli("status --check");
    assert!(
        status.code != 0 && status.stdout.contains("batch --revive"),
        "{status}"
    );
    assert_eq!(names.map(|name| starts(&site, name)), [1, 1]);

    site.cli("framework set batch --revive").done();
    for job in ["array-1", &reuse, &new] {
        site.mete(&["batch", "wait", job]).done();
    }
    assert_eq!(names.map(|name| starts(&site, name)), [3, 3]);
    site.until_done(&["status", "--check"]);
}

#[test]
fn no_requeue_runs_once() {
    let mut site = Site::cluster();
    let names = ["running", "cancelled"];
    let gate = submit(&site, "gate", "--retries 0", 0);
    wait_for_start(&site, "gate");
    let flags = "--no-requeue --dependency afterany:gate";
    let jobs = names.map(|name| submit(&site, name, flags, 0));
    site.cli("admin snapshot save backup").done();
    site.mete(&["batch", "cancel", &gate]).done();
    names.iter().for_each(|name| wait_for_start(&site, name));
    site.mete(&["batch", "cancel", &jobs[1]]).done();
    site.wait_for_job(&jobs[1], "state", "CANCELLED");

    wait_for_history(&site);
    restore(&mut site, &["--hold=false"]);
    for (job, state) in jobs.iter().zip(["NODE_FAIL", "CANCELLED"]) {
        site.wait_for_job(job, "state", state);
    }
    assert_eq!(names.map(|name| starts(&site, name)), [1, 1]);
}
