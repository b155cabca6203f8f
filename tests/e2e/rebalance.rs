//! `mete rebalance` on simulated nodes, with the real batch framework and a service.

use serde_json::Value;

use crate::support::{Site, holds, until};

/// The nodes of the running tasks, sorted.
fn places(site: &Site) -> Vec<String> {
    let tasks = site.json(&["task", "list"]);
    let running = tasks.items().iter().filter(|it| it["phase"] == "RUNNING");
    let mut nodes = Vec::from_iter(running.filter_map(|it| it["node"].as_str().map(str::to_owned)));
    nodes.sort();
    nodes
}

fn wait_for_tasks(site: &Site, count: usize) {
    until("the tasks to run", || {
        holds(places(site).len() == count, || {
            format!("{:?}", places(site))
        })
    });
}

fn moves(site: &Site, flags: &[&str]) -> Vec<Value> {
    site.json(&[&["rebalance"], flags].concat())
        .items()
        .to_vec()
}

const NODES: [&str; 4] = ["f00001", "f00002", "f00003", "f00004"];

/// Lets only one node take new tasks, or all.
fn open(site: &Site, only: Option<&str>) {
    for node in NODES {
        let verb = if only.is_none_or(|it| it == node) {
            "reactivate"
        } else {
            "deactivate"
        };
        site.mete(&["node", verb, node]).done();
    }
}

fn cluster() -> Site {
    Site::dev(&[
        "--nodes",
        "0",
        "--fake",
        "4",
        "--fake-size",
        "cpu=64,mem=64GiB,gpu=8",
    ])
}

#[test]
fn frees_a_node_with_an_indirect_move() {
    let site = cluster();
    let mut tasks = 0;
    // Two GPUs are free on each. Only the first node's tasks are movable, and the small ones of the second.
    for (node, sizes) in NODES.into_iter().zip([&[4, 2][..], &[2, 4], &[6], &[6]]) {
        open(&site, Some(node));
        for gpus in sizes {
            let saves = if node == NODES[0] || *gpus == 2 {
                " --checkpoint=1h"
            } else {
                ""
            };
            site.cli(&format!("submit --gpus={gpus}{saves} -- sleep 10000"))
                .done();
            tasks += 1;
        }
        wait_for_tasks(&site, tasks);
    }
    open(&site, None);
    assert!(site.cli("rebalance").done().contains("no role is movable"));
    site.cli("quota set batch --movable").done();
    assert_eq!(moves(&site, &["--moves=2"]), [] as [Value; 0]);
    let (before, plan) = (places(&site), moves(&site, &[]));
    assert!(
        plan.len() == 3 && plan.iter().all(|it| it["frees"] == NODES[0]),
        "{plan:?}"
    );
    assert_eq!(places(&site), before);

    assert_eq!(moves(&site, &["--apply", "--notice=0s"]).len(), 3);
    let after = places(&site);
    assert!(
        after.len() == tasks && !after.iter().any(|it| it == NODES[0]),
        "{after:?}"
    );
    assert_eq!(moves(&site, &[]), [] as [Value; 0]);
}

#[test]
fn restores_spread_periodically() {
    let mut site = cluster();
    site.cli("quota set service --movable").done();
    open(&site, Some(NODES[0]));
    site.spawn(
        "web",
        &[
            "service",
            "start",
            "--count=4",
            "--cpus=1",
            "--",
            "sleep",
            "10000",
        ],
    );
    wait_for_tasks(&site, 4);
    open(&site, None);
    site.kill("web");
    until("a replica without its framework to stay", || {
        holds(moves(&site, &[]).is_empty(), String::new)
    });
    site.restart("web");
    site.spawn(
        "rebalance",
        &[
            "rebalance",
            "--apply",
            "--notice=1s",
            "--moves=2",
            "--every=1s",
        ],
    );
    until("a replica on each node", || {
        holds(places(&site) == NODES, || format!("{:?}", places(&site)))
    });
}
