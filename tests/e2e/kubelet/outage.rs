//! Nothing that runs in Kubernetes depends on the framework or the masters.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::accounting::until_ledger_matches;
use super::bed::{Bed, Options, TIMEOUT, condition, container, pod};
use super::sharing::{FETCH, SERVE, SERVICE, deployment, until_ready, until_served};
use crate::support::{holds, within};

/// Since when each node has been Ready, and the state of the Service's containers.
fn health(bed: &Bed) -> Vec<Value> {
    let items = |kind| {
        bed.get(kind).expect("a list")["items"]
            .as_array()
            .cloned()
            .expect("items")
    };
    let nodes = items("nodes").into_iter().map(|node| {
        let ready = condition(&node, "Ready");
        assert_eq!(ready["status"], "True", "{node}");
        json!([ready["lastTransitionTime"], node["spec"]])
    });
    let pods = items("-n web pods -l app=front").into_iter();
    nodes
        .chain(pods.map(|it| {
            json!([
                it["metadata"]["deletionTimestamp"],
                it["status"]["containerStatuses"]
            ])
        }))
        .collect()
}

#[test]
fn nodes_and_services_survive() {
    let Some(mut bed) = Bed::start(Options {
        services: true,
        kube_flags: &["--namespace", "web=web"],
        ..Options::default()
    }) else {
        return;
    };
    bed.apply(SERVICE);
    bed.apply(deployment("web", "front", 2, SERVE));
    bed.apply(deployment("web", "worker", 1, ""));
    until_ready(&bed, "-n web deployment/front", 2);
    until_served(&bed, "-n web deployment/worker");
    until_ledger_matches(&bed);
    let before = health(&bed);

    bed.site.kill("kube");
    bed.site.kill("master");
    // Kubernetes marks a silent node after 50 s.
    let outage = Duration::from_secs(if mete_test_support::is_long() {
        300
    } else {
        60
    });
    let begun = Instant::now();
    bed.run(&pod("unmapped", &[container("main", "", json!({}))]));
    bed.kubectl("-n web delete pod -l app=worker --timeout=60s");
    within(outage + TIMEOUT, "the end of the outage", || {
        let pages = bed.exec(
            "unmapped",
            &format!("for i in 1 2 3; do {FETCH}; sleep 1; done"),
        );
        assert_eq!(pages, "hello\nhello\nhello");
        assert_eq!(health(&bed), before);
        holds(begun.elapsed() > outage, String::new)
    });
    let worker = bed.get("-n web pods -l app=worker").expect("a list");
    assert_eq!(
        condition(&worker["items"][0], "PodScheduled")["status"],
        "False"
    );

    bed.site.restart("master");
    bed.site.wait_for_master();
    bed.site.restart("kube");
    until_ready(&bed, "-n web deployment/worker", 1);
    until_ledger_matches(&bed);
    assert_eq!(health(&bed), before);
}
