//! Drains, services that move off a node, and the batch framework's standby.

use std::collections::BTreeSet;

use rustix::process::Signal;

use super::{SHARE, finish_job, start_job};
use crate::support::{Site, free_port, holds, until};

/// Logs `+` at its start and `-` at its end. While the file `broken` exists, it fails at once.
const REPLICA: &str = "cd \"$0\"; if [ -e broken ]; then echo >> failures; exit 1; fi; \
                       trap 'printf - >> replicas; exit' TERM; printf + >> replicas; \
                       while :; do sleep 600 & wait; done";

pub(super) fn spawn(site: &mut Site, name: &str, line: &str, rest: &[&str]) {
    let args: Vec<&str> = line
        .split_whitespace()
        .chain(rest.iter().copied())
        .collect();
    site.spawn(name, &args);
}

pub(super) fn read(site: &Site, file: &str) -> String {
    std::fs::read_to_string(site.path("work").join(file)).unwrap_or_default()
}

pub(super) fn touch(site: &Site, file: &str) {
    std::fs::write(site.path("work").join(file), "").expect("a file");
}

pub(super) fn wait_for_lines(site: &Site, file: &str, count: usize) {
    until(&format!("{count} lines in {file}"), || {
        let text = read(site, file);
        holds(text.lines().count() >= count, || text)
    });
}

/// Asserts that a file has each number below `count` once.
pub(super) fn assert_each_once(site: &Site, file: &str, count: usize) {
    let mut ran: Vec<usize> = read(site, file)
        .lines()
        .map(|it| it.parse().expect(it))
        .collect();
    ran.sort_unstable();
    assert_eq!(ran, Vec::from_iter(0..count), "{file}");
}

pub(super) fn start_service(site: &mut Site, flags: &str) {
    let line = format!("service start --name web --count 3 --cpus 0.1 {flags} -- sh -c");
    let work = site.arg("work");
    spawn(site, "web", &line, &[REPLICA, &work]);
    wait_for_replicas(site, "+++");
}

fn wait_for_replicas(site: &Site, history: &str) {
    until(&format!("the replicas to log {history}"), || {
        let text = read(site, "replicas");
        holds(text == history, || text)
    });
}

fn drain(site: &Site, node: &str, flags: &str) -> crate::support::command::Answer {
    site.cli(&format!("node drain {} {flags}", site.node(node)))
}

#[test]
fn drain_without_deadline_lets_jobs_finish() {
    let site = Site::cluster();
    let job = super::start_job(&site, &["--no-requeue"]);
    drain(&site, "n1", "--grace 10s").done();
    drain(&site, "n1", "--wait --timeout 1s").refused(7, "TIMED_OUT");
    let tickets = site.cli("ticket list").done();
    assert!(tickets.contains("none"), "{tickets}");
    let has_no_notice = "test ! -s \"${METE_RECLAIM_FILE:?}\"";
    site.sh(&format!("batch exec {job}"), has_no_notice).done();
    super::finish_job(&site, &job, 1);
    drain(&site, "n1", "--wait").done();
}

#[test]
fn reactivating_and_cancelling_name_each_other() {
    let site = Site::with_agents(&["n1"], SHARE);
    let node = |verb: &str| site.cli(&format!("node {verb} {}", site.node("n1")));
    node("drain").done();
    node("reactivate")
        .refused(6, "CONFLICT")
        .stderr_has("--cancel");
    let why = site.cli(&format!("why node {}", site.node("n1"))).done();
    assert!(
        why.contains("--cancel") && !why.contains("evicted"),
        "{why}"
    );

    node("deactivate").done();
    assert!(
        node("drain --cancel")
            .done()
            .contains("mete node reactivate")
    );
    node("drain --cancel").refused(6, "CONFLICT");
    assert!(node("reactivate").done().ends_with("reactivated"));
    assert!(node("reactivate").done().contains("neither"));
}

#[test]
fn job_without_limit_is_told_of_maintenance() {
    let site = Site::dev(&["--nodes", "0", "--fake", "1"]);
    site.cli("calendar maintain kernel --nodes all --start now+26h --duration 2h")
        .done();
    until("the note", || {
        let answer = site.cli("submit --dry-run -- true");
        holds(answer.stderr.contains("maintenance kernel"), || {
            answer.to_string()
        })
    });
    let limited = site.cli("submit --time 1h -- true");
    assert!(!limited.stderr.contains("maintenance kernel"), "{limited}");
}

#[test]
fn drain_keeps_replica_count() {
    let mut site = Site::with_agents(&["n1", "n2", "n3"], SHARE);
    start_service(&mut site, "");
    let tasks = site.json(&["task", "list"]);
    assert_eq!(
        BTreeSet::from_iter(tasks.texts("node")).len(),
        3,
        "{}",
        tasks.0
    );

    assert!(drain(&site, "n1", "--wait").done().ends_with("is drained"));
    assert_eq!(read(&site, "replicas"), "++++-");
    drain(&site, "n2", "--wait").done();
    let history = read(&site, "replicas");
    let mut running = 3;
    for change in history.chars().skip(3) {
        running += if change == '+' { 1 } else { -1 };
        assert!(running >= 3, "{history}");
    }
    assert_eq!(running, 3, "{history}");

    // Without capacity elsewhere, the replicas run until the deadline.
    drain(&site, "n3", "--wait --timeout 3s").refused(7, "TIMED_OUT");
    assert_eq!(read(&site, "replicas"), history);
    drain(&site, "n3", "--wait --deadline 1s").done();
    drain(&site, "n1", "--cancel").done();
    wait_for_replicas(&site, &format!("{history}---+++"));
}

#[test]
fn replicas_survive_interrupted_drains() {
    let mut site = Site::with_agents(&["n1"], SHARE);
    start_service(&mut site, "");
    let wait_for_demand = |site: &Site, count: u32| {
        until("the service's demand to change", || {
            let shown = site.json(&["framework", "show", "web"]);
            holds(shown.one()["waiting"] == count, || shown.0.to_string())
        });
    };
    drain(&site, "n1", "--deadline 1h").done();
    wait_for_demand(&site, 3);
    drain(&site, "n1", "--cancel").done();
    wait_for_demand(&site, 0);

    touch(&site, "broken");
    site.start_agent("n2", SHARE);
    drain(&site, "n1", "--deadline 1h").done();
    wait_for_lines(&site, "failures", 9);
    assert_eq!(read(&site, "replicas"), "+++");

    std::fs::remove_file(site.path("work/broken")).expect("a file");
    until("a replacement", || {
        holds(read(&site, "replicas").len() > 3, String::new)
    });
    site.restart("web");
    drain(&site, "n1", "--deadline 1h --wait").done();
    let history = read(&site, "replicas");
    assert_eq!(
        ['+', '-'].map(|it| history.matches(it).count()),
        [6, 3],
        "{history}"
    );
}

#[test]
fn unreachable_replicas_are_not_duplicated() {
    let mut site = Site::with_agents(&["n1"], SHARE);
    start_service(&mut site, "");
    site.kill("n1");
    site.wait_for_node("n1", "unreachable");
    drain(&site, "n1", "--deadline 1h").done();
    // By the end of this job, the service could have used the new node too.
    site.start_agent("n2", SHARE);
    site.cli("run --cpus=0.1 -- true").done();
    assert_eq!(read(&site, "replicas"), "+++");

    site.restart("n1");
    site.wait_for_node("n1", "drained");
    wait_for_replicas(&site, "++++++---");
}

#[test]
fn exclusive_replicas_stop_first() {
    for flags in ["--on-drain stop-first", "--stop-if-silent 5m"] {
        let mut site = Site::with_agents(&["n1"], SHARE);
        start_service(&mut site, flags);
        drain(&site, "n1", "--wait").done();
        assert_eq!(read(&site, "replicas"), "+++---");
    }
}

#[test]
fn drain_wait_requires_empty_node() {
    let mut site = Site::with_agents(&["n1"], SHARE);
    let job = start_job(&site, &[]);
    let start_waiting = |site: &mut Site| {
        let node = site.node("n1");
        spawn(site, "drain", "node drain --wait", &[&node]);
        site.wait_for_log("drain", "1 of 1 tasks left");
    };
    assert!(
        drain(&site, "n1", "--wait --dry-run")
            .done()
            .contains("would")
    );
    drain(&site, "n1", "--deadline 48h").done();
    let tickets = site.cli("ticket list -q").done();
    drain(&site, "n1", "--wait --grace 1s").refused(2, "USAGE");
    start_waiting(&mut site);
    // Another deadline would have replaced the ticket.
    assert_eq!(site.cli("ticket list -q").done(), tickets);
    drain(&site, "n1", "--cancel").done();
    assert!(site.daemon("drain").exits(6).contains("was cancelled"));

    start_waiting(&mut site);
    site.kill("n1");
    assert!(site.daemon("drain").exits(1).contains("NODE_UNREACHABLE"));

    site.restart("n1");
    site.wait_for_node("n1", "draining");
    start_waiting(&mut site);
    site.restart("master");
    site.wait_for_master();
    site.wait_for_batch();
    finish_job(&site, &job, 1);
    site.daemon("drain").exits(0);

    drain(&site, "n1", "--cancel").done();
    start_service(&mut site, "");
    let node = site.node("n1");
    spawn(&mut site, "drain", "node drain --wait", &[&node]);
    site.wait_for_log("drain", "3 of 3 tasks left");
    site.mete(&["node", "rm", "--yes", &node]).done();
    assert!(site.daemon("drain").exits(1).contains("AGENT_GONE"));
}

#[test]
fn standby_replaces_hung_or_dead_framework() {
    let mut site = Site::with_master();
    site.start_agent("n1", &["--share", "1,1GiB"]);
    let [listen, first, second] = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let start = format!("batch start --standby --listen {listen} --metrics");
    let wait_for =
        |address, path, text| super::monitoring::wait_for_answer(address, path, 200, text);
    spawn(&mut site, "first", &start, &[&first]);
    wait_for(&first, "/metrics", "mete_batch_active 1");
    spawn(&mut site, "second", &start, &[&second]);
    wait_for(&second, "/readyz", "");
    wait_for(&second, "/metrics", "mete_batch_active 0");

    // Each ten elements wait for their own file.
    let script = "echo $METE_INDEX >> $0; until [ -e go.$((METE_INDEX / 10)) ]; do sleep 0.1; done";
    for (name, flags) in [
        ("plain", "run --array 0-29%2"),
        ("reuse", "submit --wait --array 0-29 --reuse 2"),
    ] {
        spawn(
            &mut site,
            name,
            &format!("{flags} --cpus 0.1 -- sh -c"),
            &[script, name],
        );
        wait_for_lines(&site, name, 2);
    }
    wait_for(
        &first,
        "/metrics",
        r#"mete_batch_jobs{role="batch",state="running"} 3"#,
    );
    let advance = |site: &Site, step: usize| {
        touch(site, &format!("go.{step}"));
        assert_eq!(
            site.cli("run --cpus 0.1 --timeout 90s -- echo new").done(),
            "new"
        );
        for name in ["plain", "reuse"] {
            wait_for_lines(site, name, step * 10 + 12);
        }
    };

    site.signal("first", Signal::STOP);
    advance(&site, 0);
    site.signal("first", Signal::CONT);
    until("the superseded process to stand by", || {
        let log = site.daemon("first").alive()?;
        holds(log.matches("batch stands by").count() == 2, || log)
    });
    wait_for(&first, "/metrics", "mete_batch_active 0");
    site.kill("second");
    advance(&site, 1);

    // A process without --standby displaces a healthy one, whose clients must move too.
    site.start_batch();
    wait_for(&first, "/metrics", "mete_batch_active 0");
    touch(&site, "go.2");
    for name in ["plain", "reuse"] {
        site.daemon(name).exits(0);
        assert_each_once(&site, name, 30);
    }
    site.daemon("batch").stop();
    wait_for(&first, "/metrics", "mete_batch_active 1");
    assert_eq!(site.cli("run --cpus 0.1 -- false").code, 1);
    wait_for(
        &first,
        "/metrics",
        r#"mete_batch_elements_ended_total{role="batch",outcome="failed"} 1"#,
    );
    assert_eq!(
        site.json(&["framework", "show", "batch"]).one()["incarnation"],
        5
    );

    site.restart("second");
    wait_for(&second, "/readyz", "");
    site.cli("framework rm --yes batch").done();
    for name in ["first", "second"] {
        assert!(site.daemon(name).exits(1).contains("TORN_DOWN"));
    }
}

#[test]
fn only_one_standby_becomes_active() {
    let mut site = Site::with_agents(&["n1"], SHARE);
    let job = start_job(&site, &[]);
    let names = ["a", "b", "c"];
    for name in names {
        spawn(&mut site, name, "batch start --standby", &[]);
    }
    for name in names {
        site.wait_for_log(name, "stands by");
    }
    site.kill("batch");
    site.cli("admin upgrade wait").done();
    finish_job(&site, &job, 1);
    until("one active process", || {
        let logs = names.map(|name| site.daemon(name).log());
        let active = logs
            .iter()
            .filter(|it| it.rfind("taking over") > it.rfind("stands by"));
        holds(active.count() == 1, || logs.join("\n"))
    });
    let shown = site.json(&["framework", "show", "batch"]);
    assert!(
        shown.one()["incarnation"].as_u64() <= Some(4),
        "{}",
        shown.0
    );
    for name in names {
        site.daemon(name).stop();
    }
}
