//! What users see of a job on an unreachable node, and the timeout that gives such jobs up.

use super::{SCRIPT, SHARE, finish_job, show, start_job, starts, wait_for_starts};
use crate::support::reap::alive_since;
use crate::support::{Site, holds, until};

fn wait_for_job(site: &Site, job: &str, state: &str, reason: &str) {
    until(&format!("{job} to be {state} with {reason}"), || {
        let list = site.json(&["ps"]);
        let row = list.find("job", job)?;
        holds(row["state"] == state && row["reason"] == reason, || {
            row.to_string()
        })
    });
}

#[test]
fn commands_report_unknown_outcome() {
    let mut site = Site::cluster();
    let job = start_job(&site, &["--time", "10s"]);
    site.kill("n1");
    wait_for_job(&site, &job, "RUNNING", "NODE_UNREACHABLE");

    let unknown = format!("node {} is unreachable", site.node("n1"));
    for command in [["batch", "show", &job], ["why", "job", &job]] {
        let text = site.mete(&command).done();
        assert!(text.contains(&unknown), "{text}");
        assert!(text.contains("time limit has passed"), "{text}");
    }
    site.mete(&["logs", &job])
        .refused(4, "UNREACHABLE")
        .stderr_has(&unknown);
    let requeue = site.mete(&["batch", "requeue", &job]);
    requeue
        .refused(1, "NODE_UNREACHABLE")
        .stderr_has("mete node rm");
    let cancel = site.mete(&["batch", "cancel", "--dry-run", &job]).done();
    assert!(cancel.contains(&unknown), "{cancel}");

    site.restart("batch");
    site.wait_for_batch();
    wait_for_job(&site, &job, "RUNNING", "NODE_UNREACHABLE");

    site.restart("n1");
    wait_for_job(&site, &job, "TIMEOUT", "TIME_LIMIT");
    assert_eq!(starts(&site).len(), 1);
}

#[test]
fn job_survives_by_default() {
    let mut site = Site::cluster();
    let job = start_job(&site, &[]);
    site.kill("n1");
    wait_for_job(&site, &job, "RUNNING", "NODE_UNREACHABLE");
    site.restart("n1");
    until("the mark to be removed", || {
        let shown = show(&site, &job);
        holds(shown["reason"].is_null(), || shown.to_string())
    });
    finish_job(&site, &job, 1);
}

/// A cluster of one agent, whose batch framework gives up lost nodes with this action.
fn cluster(action: &str) -> Site {
    let mut site = Site::with_master();
    site.start_agent("n1", SHARE);
    let policy = ["--lost-node-timeout", "15s", "--lost-node-action", action];
    site.spawn("batch", &[&["batch", "start"][..], &policy].concat());
    site.wait_for_batch();
    site
}

#[test]
fn requeued_attempts_do_not_overlap() {
    let mut site = cluster("requeue");
    site.spawn("client", &["run", "--cpus=0.1", "--", "sh", "-c", SCRIPT]);
    wait_for_starts(&site, 1);
    site.start_agent("n2", SHARE);
    site.kill("n1");

    wait_for_starts(&site, 2);
    finish_job(&site, "1", 2);
    let past = &show(&site, "1")["past"][0];
    assert_eq!(past["reason"], "NODE_UNREACHABLE");
    // The last attempt's output has arrived, so the client succeeds.
    let status = site.daemon("client").wait();
    let log = site.daemon("client").log();
    assert!(status.success() && log.contains("done\n"), "{log}");

    site.restart("n1");
    site.wait_for_agent("n1");
    assert_eq!(show(&site, "1")["state"], "COMPLETED");
}

#[test]
fn fail_action_ends_job() {
    let mut site = cluster("fail");
    let job = start_job(&site, &[]);
    site.kill("n1");
    wait_for_job(&site, &job, "NODE_FAIL", "NODE_UNREACHABLE");
    assert_eq!(alive_since(starts(&site)[0]), None);
}
