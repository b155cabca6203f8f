//! Malformed input to any RPC crashes no daemon.

use crate::cases::fuzzer::Fuzzer;
use crate::support::framework::runtime;
use crate::support::{Rng, Site};

#[test]
fn daemons_survive_fuzzing() {
    let mut site = Site::cluster();
    let rng = Rng::from_env();
    let address = |kind: &str, name: &str, field: &str| {
        let list = site.json(&[kind, "list"]);
        let row = list.find("name", name).expect("it is listed");
        row[field].as_str().expect("its address").to_owned()
    };
    let batch = address("framework", "batch", "service_address");
    let node = address("node", &site.node("n1"), "node_address");
    let before: Vec<u32> = ["master", "n1", "batch"]
        .into_iter()
        .map(|name| site.daemon(name).pid())
        .collect();
    let sent = runtime().block_on(async {
        let mut fuzzer = Fuzzer::new(rng);
        let mut sent = 0;
        for (address, packages) in [
            (
                site.address(),
                &["framework", "admin", "agent", "explain", "events"][..],
            ),
            (&node, &["node"][..]),
            (&batch, &["batch"][..]),
        ] {
            sent += fuzzer.run(address, packages, 60).await;
        }
        sent
    });
    assert!(sent > 1_500, "only {sent} calls were sent");
    for (name, pid) in ["master", "n1", "batch"].into_iter().zip(before) {
        let log = site.daemon(name).alive().expect("it lives");
        assert!(!log.contains("panicked"), "{name} panicked: {log}");
        assert_eq!(site.daemon(name).pid(), pid);
    }
    let answer = site.mete(&["run", "--cpus", "0.1", "--", "echo", "still here"]);
    assert_eq!(answer.done(), "still here");
    // Requests that were accepted must not prevent a restart.
    site.kill("master");
    site.restart("master");
    site.wait_for_master();
    site.wait_for_node("n1", "ready");
    let answer = site.mete(&["run", "--cpus", "0.1", "--", "echo", "and again"]);
    assert_eq!(answer.done(), "and again");
}
