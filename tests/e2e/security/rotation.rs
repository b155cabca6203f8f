//! Replacing the CA of a running cluster.

use mete_client::security::files;
use mete_client::security::pki::Authority;

use super::fixture::{Cluster, SMALL, U1};

const ROTATE: &str = "mete access rotate-ca --yes";

fn status_as(cluster: &Cluster, member: &str) -> String {
    let (state, master) = (cluster.site.arg(member), &cluster.masters["m1"]);
    format!("METE_CREDENTIALS={state} mete status --master {master} --timeout 5s")
}

#[test]
fn removed_master_loses_access() {
    let Some(mut cluster) = Cluster::with(&["m2", "m3", "n1", "login", "batch"]) else {
        return;
    };
    cluster.enrol("laptop", "user --name u2");
    let [master, login] =
        ["master", "login"].map(|kind| cluster.admin(&format!("mete token create -q {kind}")));
    let job = cluster.submit(
        U1,
        "--array 0-1 --reuse 1 -- /run/bin/element kept mete access whoami",
    );
    cluster.wait_for_elements(&["kept 0 u1"]);
    cluster.site.kill("m3");
    cluster.fails("root@m1", ROTATE, "NOT_READY");
    cluster
        .sh("root@m1", "mete admin member rm m3 --yes")
        .stderr_has("rotate-ca")
        .done();
    cluster.admin(&status_as(&cluster, "m3"));

    cluster.until_admin(&format!("{ROTATE} --dry-run"));
    cluster.spawn("rotate", "root@m1", "access rotate-ca --yes");
    crate::support::until("the rotation to end", || {
        assert_eq!(cluster.run(U1, "-- id -un"), "u1");
        cluster
            .site
            .daemon("rotate")
            .status()
            .ok_or_else(String::new)
    });
    cluster.site.daemon("rotate").exits(0);

    assert_ne!(cluster.sh("root@m3", &status_as(&cluster, "m3")).code, 0);
    cluster.fails(
        "root@m3",
        &format!("mete join {master} --state-dir m4"),
        "DENIED",
    );
    cluster.admin(&format!("mete join {login} --name late --state-dir late"));
    cluster.admin(&status_as(&cluster, "laptop"));
    let new = cluster.bundle("m1");
    assert_ne!(cluster.bundle("m3").authority, new.authority);
    assert_eq!(cluster.bundle("m2").authority_key, new.authority_key);
    for member in ["m2", "n1", "batch", "laptop"] {
        assert_eq!(cluster.bundle(member).authority, new.authority, "{member}");
    }
    cluster.site.kill("batch");
    cluster.restart("batch");
    cluster.wait_for("batch");
    cluster.finish("kept", &job);
    cluster.wait_for_elements(&["kept 0 u1", "kept 1 u1"]);
}

#[test]
fn survives_failover() {
    let Some(mut cluster) = Cluster::with(&["m2", "m3"]) else {
        return;
    };
    let (old, leader) = (cluster.bundle("m1").authority, cluster.leader());
    cluster.fails("root@m1", &format!("{ROTATE} --timeout 1ms"), "TIMED_OUT");
    cluster.fail_over();
    cluster.restart(leader);
    cluster.until_admin(ROTATE);
    assert_ne!(cluster.bundle(leader).authority, old);
    cluster.fail_over();
}

#[test]
fn absent_node_and_backup() {
    let Some(mut cluster) = Cluster::small() else {
        return;
    };
    cluster.admin("mete admin snapshot save old");
    cluster.site.daemon("n1").stop();
    cluster.admin(&format!("{ROTATE}; {ROTATE}; mete admin snapshot save new"));
    cluster.restart("n1");
    assert_eq!(cluster.run(U1, "-- id -un"), "u1");

    cluster.site.kill("m1");
    let state = cluster.site.arg("m1");
    cluster.admin(&format!(
        "rm -r {state}; mete admin snapshot restore old --hold=false --state-dir {state} --ca-key new.ca-key"
    ));
    cluster.restart("m1");
    assert_eq!(
        cluster.until(U1, &format!("mete run {SMALL} -- id -un")),
        "u1"
    );
    cluster.until_admin(&format!("{ROTATE} --dry-run"));
}

#[test]
fn restore_with_old_key() {
    let Some(mut cluster) = Cluster::with(&[]) else {
        return;
    };
    cluster.enrol("laptop", "user --name u2");
    let status = status_as(&cluster, "laptop");
    cluster.admin(&format!("mete admin snapshot save old; {ROTATE}; {status}"));
    assert!(cluster.bundle("laptop").rotation.is_some());

    cluster.site.kill("m1");
    let state = cluster.site.arg("m1");
    cluster.admin(&format!(
        "rm -r {state}; mete admin snapshot restore old --hold=false --state-dir {state}"
    ));
    cluster.restart("m1");
    cluster.until_admin("mete token list");
    cluster.until_admin(&format!(
        "mete admin member list | grep -F {}",
        cluster.masters["m1"]
    ));
    cluster.enrol("laptop", "user --name u2");
    cluster.admin(&status);
}

/// A restore has undone the start of a rotation that the member saw.
#[test]
fn member_ahead_renews() {
    let Some(cluster) = Cluster::with(&[]) else {
        return;
    };
    cluster.enrol("laptop", "user --name u2");
    let authority = Authority::of(&cluster.bundle("m1")).expect("the CA");
    let mut ahead = cluster.expired("laptop");
    ahead.rotation = authority
        .announce(1, 0)
        .expect("a new CA")
        .bundle()
        .rotation;
    let directory = cluster.site.path("laptop").join(files::DIRECTORY);
    files::write(&directory, ahead).expect("old certificates");
    cluster.admin(&status_as(&cluster, "laptop"));
    assert!(cluster.bundle("laptop").rotation.is_none());
}
