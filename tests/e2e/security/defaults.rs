//! What a host's users get without any settings, and while one of its daemons is away.

use rustix::process::Signal;

use super::fixture::{Cluster, U1};

#[test]
fn open_cluster_serves_only_its_owner() {
    let Some(mut cluster) = Cluster::new() else {
        return;
    };
    let (state, address) = (cluster.site.arg("m1"), cluster.masters["m1"].clone());
    cluster.admin(&format!("mete master init --state-dir {state}"));
    let start = format!("master start --state-dir {state} --listen {address}");
    let list = format!("mete node list --master {address}");
    cluster.spawn("m1", "root@m1", &start);
    cluster.until_admin(&list);
    cluster.fails("u1@m1", &list, "serves only");

    cluster.site.kill("m1");
    cluster.spawn("shared", "root@m1", &format!("{start} --insecure"));
    cluster.until("u1@m1", &list);
}

#[test]
fn commands_wait_for_the_login_daemon() {
    let Some(mut cluster) = Cluster::with(&["login"]) else {
        return;
    };
    cluster.site.daemon("login").stop();
    cluster.fails(U1, "mete status", "login daemon is not running");

    cluster.spawn("client", U1, "access whoami");
    cluster.restart("login");
    assert!(cluster.site.daemon("client").exits(0).contains("user:u1"));
}

#[test]
fn login_host_lists_a_frozen_master_last() {
    let Some(cluster) = Cluster::with(&["m2", "m3", "login"]) else {
        return;
    };
    let first = "head -1 /run/login/login.masters";
    let frozen = &cluster.masters["m1"];
    cluster.until(U1, "test $(wc -w </run/login/login.masters) = 3");
    assert_eq!(&cluster.sh(U1, first).done(), frozen);
    cluster.site.signal("m1", Signal::STOP);
    cluster.until(U1, &format!("test $({first}) != {frozen}"));
    cluster.until(U1, &format!("METE_MASTER={frozen} mete node list"));
}

#[test]
fn daemons_listen_on_both_families() {
    let Some(mut cluster) = Cluster::on_network() else {
        return;
    };
    cluster.bootstrap(&["n1", "login", "batch"]);
    assert_eq!(cluster.run(U1, "-- id -un"), "u1");
    for (host, port) in [("m1", 7443), ("n1", 7444), ("login", 7445)] {
        let connect = |ip| format!("bash -c ': </dev/tcp/{ip}/{port}'\n");
        let script = ["127.0.0.1", "::1"].map(connect).concat();
        cluster.sh(&format!("root@{host}"), &script).done();
    }
}
