//! Operator tools: the upgrade check, protected contexts and debug bundles.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::support::trio::Trio;
use crate::support::{Site, holds, until};

/// The names of the upgrade checks.
const CHECKS: [&str; 8] = [
    "disks", "lag", "leader", "masters", "members", "nodes", "quorum", "releases",
];

/// Results of the checks by name.
fn checks(site: &Site) -> BTreeMap<String, String> {
    let checks = site.json(&["admin", "upgrade", "check"]);
    let results = checks.items().iter().map(|check| {
        let text = |field: &str| check[field].as_str().expect("a text").to_owned();
        (text("name"), text("result"))
    });
    results.collect()
}

#[test]
fn upgrade_check_needs_all_masters() {
    let mut trio = Trio::start(false);
    until("three masters that have caught up", || {
        let checks = checks(&trio.site);
        let is_whole = checks.keys().eq(&CHECKS);
        let ok = checks.values().all(|result| result == "OK");
        holds(ok && is_whole, || format!("{checks:?}"))
    });
    let safe = trio.site.mete(&["admin", "upgrade", "check", "--check"]);
    assert!(safe.done().contains("safe: stop one master"), "{safe}");

    let leader = trio.leader().expect("one leads");
    let other = if leader == 1 { 2 } else { 1 };
    trio.kill(other);

    until("the loss to be seen", || {
        let checks = checks(&trio.site);
        let fails = |name: &str| checks.get(name).is_some_and(|result| result == "FAIL");
        holds(fails("masters") && fails("quorum"), || {
            format!("{checks:?}")
        })
    });
    let unsafe_now = trio.site.mete(&["admin", "upgrade", "check", "--check"]);
    unsafe_now.refused(9, "CHECK_FAILED");
    assert!(unsafe_now.stdout.contains("bring back"), "{unsafe_now}");
    assert!(!unsafe_now.stdout.contains("add masters"), "{unsafe_now}");
}

#[test]
fn protected_context_must_be_named() {
    let site = Site::dev(&["--nodes", "1"]);
    let submit = || {
        let flags = ["submit", "--cpus", "0.1", "--", "sleep", "1000"];
        site.mete(&flags).done()
    };
    let state = |job: &str| {
        let shown = site.json(&["batch", "show", job]);
        shown.one()["state"].as_str().unwrap_or_default().to_owned()
    };
    site.mete(&["batch", "cancel", &submit()]).done();

    let master = site.address().to_owned();
    let protect = ["context", "set", "prod", "--protected", "--master", &master];
    site.mete(&protect).done();
    let job = submit();
    // This also applies when only the master's address identifies the cluster.
    for flags in [&[][..], &["--yes"], &["--context", "prod"]] {
        let refused = site.mete(&[&["batch", "cancel", &job][..], flags].concat());
        refused
            .refused(2, "USAGE")
            .stderr_has("context 'prod' is protected");
        refused.stderr_has(&format!("job {job} will be cancelled"));
    }
    site.mete(&["batch", "cancel", &job, "--dry-run"]).done();
    assert!(["PENDING", "RUNNING"].contains(&state(&job).as_str()));

    site.mete(&["batch", "cancel", &job, "--context", "prod", "--yes"])
        .done();
    until("the job to be cancelled", || {
        let state = state(&job);
        holds(state == "CANCELLED", || state)
    });
}

/// The payloads of one part of a bundle.
fn parts<'a>(lines: &'a [Value], part: &str) -> Vec<&'a Value> {
    let of = lines.iter().filter(|line| line["part"] == part);
    of.map(|line| &line["facts"]).collect()
}

fn bundle(site: &Site, name: &str) -> (String, Vec<Value>) {
    let file = site.arg(name);
    site.mete(&["admin", "debug", "bundle", &file]).done();
    let text = std::fs::read_to_string(&file).expect("the bundle");
    let lines = text.lines().map(serde_json::from_str);
    let lines = lines.collect::<Result<_, _>>().expect("lines of JSON");
    (text, lines)
}

#[test]
fn debug_bundle_omits_task_secrets() {
    let mut site = Site::cluster();
    let flags = ["submit", "--cpus", "0.1", "--env", "TOKEN=hidden-one", "--"];
    let job = site.mete(&[&flags[..], &["sh", "-c", "sleep 1000", "hidden-two"]].concat());
    let job = job.done();
    until("its task to be known", || {
        let tasks = site.json(&["task", "list"]);
        holds(!tasks.items().is_empty(), || tasks.0.to_string())
    });

    let (text, lines) = bundle(&site, "bundle");

    assert!(!text.contains("hidden-"), "{text}");
    assert_eq!(parts(&lines, "bundle")[0]["schema"], "mete.bundle/v1");
    assert_eq!(parts(&lines, "status").len(), 1);
    assert_eq!(parts(&lines, "master")[0]["role"], "leader");
    assert_eq!(parts(&lines, "node")[0]["state"], "ready");
    assert_eq!(parts(&lines, "task")[0]["task"], job.as_str());
    for part in ["framework", "role", "claim", "event", "status of m1"] {
        assert!(!parts(&lines, part).is_empty(), "no {part} in {text}");
    }
    assert_eq!(parts(&lines, "missing"), Vec::<&Value>::new());
    let end = lines.last().expect("an end");
    assert_eq!(end["facts"]["lines_before"], lines.len() - 1);

    let file = site.arg("bundle");
    let again = site.mete(&["admin", "debug", "bundle", &file]);
    again.refused(1, "ALREADY_EXISTS");
    site.kill("master");
    let file = site.arg("none");
    let none = site.cli(&format!("admin debug bundle {file} --timeout 2s"));
    assert_eq!(none.code, 4, "{none}");
    assert!(!site.path("none").exists(), "whole or not at all");
}

#[test]
fn debug_bundle_works_without_leader() {
    let mut trio = Trio::start(false);
    until("a leader", || trio.leader().ok_or_else(String::new));
    let last = trio.leader().expect("one leads");
    for master in [1, 2, 3] {
        if master != last {
            trio.kill(master);
        }
    }

    let (text, lines) = bundle(&trio.site, "bundle");

    assert!(!parts(&lines, "role").is_empty(), "{text}");
    assert_eq!(lines.last().expect("an end")["part"], "end");
}
