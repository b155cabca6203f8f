//! The batch framework's standby and default port, on separate hosts.

use super::fixture::{Cluster, SMALL};

#[test]
fn clients_leave_partitioned_framework() {
    let Some(mut cluster) = Cluster::on_network() else {
        return;
    };
    cluster.bootstrap(&["n1", "batch"]);
    cluster.site.wait_for_log("batch", ":7445");
    cluster.admin("cd ../..; cp -a batch batch2; cp -a batch batch3");
    // A second process on the host finds the default port taken.
    cluster.spawn("batch2", "root@login", "batch start");
    cluster.site.wait_for_log("batch2", "using a free port");
    cluster.site.wait_for_log("batch2", "listens on");
    cluster.site.daemon("batch").exits(1);
    cluster.spawn("batch", "root@login", "batch start --standby");
    cluster.site.daemon("batch2").stop();
    cluster.site.wait_for_log("batch", ":7445");
    cluster.wait_for("batch");
    cluster.fails(
        "root@login",
        "METE_CREDENTIALS=../../batch2 mete batch start --listen 0.0.0.0:7445",
        "ADDRESS_IN_USE",
    );
    cluster.spawn("batch3", "root@n2", "batch start --standby");

    cluster.spawn(
        "run",
        "u1@m1",
        &format!("run {SMALL} -- element run echo finished"),
    );
    let job = cluster.submit("u1@m1", "--array 0-2 --reuse 1 -- element reuse");
    cluster.wait_for_elements(&["run 0 u1", "reuse 0 u1"]);
    let machines = cluster.machines.as_ref().expect("separate hosts");
    machines
        .drop_packets(&[("login".to_owned(), "m1".to_owned())], 100)
        .expect("a partition");
    cluster.site.wait_for_log("batch3", ":7445");
    cluster.wait_for("batch");
    cluster.admin("touch ../run.go");
    cluster.finish("reuse", &job);
    assert!(cluster.site.daemon("run").exits(0).contains("finished"));
    cluster.wait_for_elements(&["run 0 u1", "reuse 0 u1", "reuse 1 u1", "reuse 2 u1"]);
    cluster.site.wait_for_log("batch", "stepping down");

    cluster
        .machines
        .as_ref()
        .expect("separate hosts")
        .heal()
        .expect("the network");
    cluster.site.kill("batch3");
    cluster.wait_for("batch");
    assert_eq!(cluster.run("u2@m1", "-- id -un"), "u2");
}
