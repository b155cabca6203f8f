//! What users see of a job on an unreachable node, and when such jobs are given up.

use std::time::{Duration, Instant};

use super::{SHARE, finish_job, show, start_job, starts, wait_for_starts};
use crate::addresses::{site_on, start_batch, start_master};
use crate::chaos::has_namespaces;
use crate::support::reap::alive_since;
use crate::support::{CLIENT, Site, holds, until, within};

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
        assert!(!text.contains("  running  "), "{text}");
    }
    for line in ["ps", "show 1"] {
        let text = site.cli(line).done();
        assert!(
            text.contains("UNKNOWN") && !text.contains("RUNNING"),
            "{text}"
        );
    }
    assert_eq!(site.cli("slurm squeue -h -o %t%R").done(), "R(NodeDown)");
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

/// Starts a gang of two on two nodes. Each rank appends its PID to `starts`, and notes a grace period.
fn start_gang(site: &Site) -> String {
    let script = "trap 'sleep 2; echo $$ >> stopped; exit 1' TERM; echo $$ >> starts; until [ -e end ]; do sleep 0.2; done";
    let job = site
        .sh("submit --cpus=0.1 --gang 2 --spread node:1", script)
        .done();
    wait_for_starts(site, 2);
    job
}

/// Longer than a gang waits for a host.
const OUTAGE: Duration = Duration::from_secs(340);

#[test]
fn gang_outlasts_stopped_agent() {
    let mut site = Site::with_agents(&["n1", "n2"], SHARE);
    let job = start_gang(&site);
    site.daemon("n1").stop();
    let (stopped, ranks) = (Instant::now(), starts(&site));
    within(2 * OUTAGE, "the outage to pass", || {
        assert!(ranks.iter().all(|it| alive_since(*it).is_some()));
        holds(stopped.elapsed() > OUTAGE, String::new)
    });
    site.restart("n1");
    finish_job(&site, &job, 2);
}

#[test]
fn gang_leaves_silent_host() {
    if !has_namespaces() {
        return;
    }
    let (machines, mut site) = site_on(&["m1", "n1", "n2", "batch", CLIENT]);
    site.set_address("10.77.0.1:7443");
    start_master(&mut site, "m1", &[]);
    start_batch(&mut site, &["--listen", "0.0.0.0:0"]);
    for name in ["n1", "n2"] {
        let (state, run, node) = (site.arg(name), site.arg("run"), site.node(name));
        let start = [
            "agent",
            "start",
            "--state-dir",
            &state,
            "--run-dir",
            &run,
            "--name",
            &node,
        ];
        let flags = ["--listen", "0.0.0.0:7444", "--insecure", "--view", "host"];
        site.spawn(name, &[&start[..], &flags, SHARE].concat());
        site.wait_for_agent(name);
    }
    let job = start_gang(&site);
    let links = [("m1", "n1"), ("n1", "m1"), ("batch", "n1")]
        .map(|(from, to)| (from.to_owned(), to.to_owned()));
    machines.drop_packets(&links, 100).expect("nft");
    let (cut, ranks) = (Instant::now(), starts(&site));
    let alive = || {
        ranks
            .iter()
            .filter(|it| alive_since(**it).is_some())
            .count()
    };
    within(2 * OUTAGE, "the other rank to be stopped", || {
        holds(alive() == 1, String::new)
    });
    assert!(cut.elapsed() > Duration::from_mins(5));

    machines.heal().expect("nft");
    wait_for_starts(&site, 4);
    assert_eq!(alive(), 0);
    finish_job(&site, &job, 4);
    let stopped = std::fs::read_to_string(site.path("work/stopped")).expect("a file");
    assert_eq!(
        stopped.lines().count(),
        1,
        "the old rank got a grace period"
    );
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
    start_job(&site, &[]);
    site.start_agent("n2", SHARE);
    site.kill("n1");

    wait_for_starts(&site, 2);
    finish_job(&site, "1", 2);
    let past = &show(&site, "1")["past"][0];
    assert_eq!(past["reason"], "NODE_UNREACHABLE");
    assert_eq!(site.cli("logs 1").done(), "done");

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
