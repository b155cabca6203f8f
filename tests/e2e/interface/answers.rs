//! Queries answer for the object that was named, and give the real reason why a job waits.

use crate::support::{Site, holds, until};

#[test]
fn header_counts_elements() {
    let site = Site::dev(&["--nodes", "1"]);
    let job = site
        .cli("submit --array 0-99%8 --cpus 10000 -- true")
        .done();
    site.wait_for_reason(&job, "INFEASIBLE");
    site.wait_for_reason(&job, "  100 of 100 waiting  ");
}

#[test]
fn retry_is_reported() {
    let site = Site::dev(&["--nodes", "1"]);
    let job = site.cli("submit --retries 10 -- false").done();
    for args in [&["ps"][..], &["batch", "show", &job], &["why", "job", &job]] {
        until("the job to wait for a retry", || {
            let shown = site.mete(args);
            holds(shown.stdout.contains("BEGIN_TIME"), || shown.to_string())
        });
    }
}

#[test]
fn throttle_and_unknown_names_are_reported() {
    let site = Site::dev(&["--nodes", "1"]);
    let flags = [
        "submit", "--name", "thr", "--array", "0-9%2", "--cpus", "0.1",
    ];
    let job = site
        .mete(&[&flags[..], &["--", "sleep", "1000"]].concat())
        .done();
    until("the throttle to be what it waits for", || {
        let why = site.mete(&["why", "job", &job]);
        let is_throttled = why.stdout.contains("8 wait: at most 2 run at a time");
        holds(is_throttled, || why.to_string())
    });
    let why = site.mete(&["why", "job", &job]).done();
    assert!(why.contains("  8 of 10 waiting  "), "{why}");
    for args in [&["ps"][..], &["batch", "show", &job]] {
        let shown = site.mete(args).done();
        assert!(shown.contains("THROTTLED"), "{shown}");
    }
    let jobs = site.json(&["ps"]);
    assert_eq!(
        jobs.one()["waits"],
        "THROTTLED: 8 wait: at most 2 run at a time"
    );
    let why = site.mete(&["why", "job", &format!("{job}/7")]);
    assert!(why.stdout.contains("at most 2 run at a time"), "{why}");

    site.cli("task kill --label a=b --framework nope --yes")
        .refused(3, "NOT_FOUND")
        .stderr_has("nope");
    let history = ["offer", "history", "--framework", "nope"];
    site.mete(&history)
        .refused(3, "NOT_FOUND")
        .stderr_has("nope");
}

#[test]
fn why_reports_failed_job() {
    let site = Site::dev(&["--nodes", "1"]);
    let job = site.sh("submit --cpus 0.1", "exit 2").done();
    site.wait_for_reason(&job, &format!("job {job} has failed"));
    site.wait_for_reason(&job, &format!("mete show {job}"));
}
