//! The manual's two procedures on three masters: a new secure cluster, and securing an open one.

use std::ops::Range;

use mete_test_support::skip;

use super::fixture::{Cluster, MASTERS, U1, U2};
use crate::support::METE;

/// The jobs of [`submit_workload`]: name, flags, the elements that run at once, and all elements.
const WORKLOAD: [(&str, &str, u32, u32); 3] = [
    (
        "mpi",
        "--gang 2 --spread node:1 --launcher -- mpirun.openmpi --allow-run-as-root",
        2,
        2,
    ),
    ("reuse", "--array 0-5 --reuse 1 --", 1, 6),
    ("plain", "--array 0-3%2 --", 2, 4),
];

/// Compiles the MPI example; false if the test is skipped.
fn build_ring(cluster: &Cluster) -> bool {
    if cluster.sh("root@m1", "command -v mpicc.openmpi").code != 0 {
        skip("Open MPI is missing: run `cargo xtask setup`");
        return false;
    }
    let source = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/framework-sdk/batch/examples/mpi/ring.c"
    );
    cluster.admin(&format!(
        "umask 022; mpicc.openmpi -o /run/bin/ring '{source}'"
    ));
    true
}

fn submit_workload(cluster: &Cluster, account: &str) -> [String; 3] {
    WORKLOAD.map(|(name, flags, ..)| {
        let then = if name == "mpi" { "/run/bin/ring" } else { "" };
        cluster.submit(
            account,
            &format!("--name {name} {flags} /run/bin/element {name} {then}"),
        )
    })
}

fn elements(name: &str, indexes: Range<u32>, user: &str) -> Vec<String> {
    indexes
        .map(|index| format!("{name} {index} {user}"))
        .collect()
}

fn first_elements(user: &str) -> Vec<String> {
    WORKLOAD
        .map(|(name, _, first, _)| elements(name, 0..first, user))
        .concat()
}

#[test]
fn users_stay_isolated_across_failover() {
    let Some(mut cluster) = Cluster::on_network().filter(build_ring) else {
        return;
    };
    cluster.bootstrap(&["m2", "m3", "n1", "n2", "n3", "login", "batch"]);
    let users = [("u1", U1, U2), ("u2", U2, U1)]
        .map(|(user, account, other)| (user, account, other, submit_workload(&cluster, account)));
    cluster.wait_for_elements(&["u1", "u2"].map(first_elements).concat());
    let check = |cluster: &Cluster| {
        for (user, account, other, [mpi, reuse, plain]) in &users {
            assert_eq!(
                cluster.until(account, &format!("mete batch exec {plain}/0 -- id -un")),
                *user
            );
            cluster.assert_closed(other, plain);
            cluster.assert_closed(other, mpi);
            cluster.fails(other, &format!("mete logs {reuse}"), "DENIED");
            cluster.fails(other, &format!("mete batch cancel --yes {reuse}"), "DENIED");
            let listed = cluster
                .sh(other, &format!("mete batch list --user {user} -o json"))
                .done();
            assert!(
                listed.contains(plain.as_str()) && !listed.contains("/run/bin"),
                "{listed}"
            );
        }
    };
    check(&cluster);
    cluster.fail_over();
    check(&cluster);

    let mut expected = Vec::new();
    for (user, account, _, jobs) in &users {
        for ((name, _, _, all), job) in WORKLOAD.into_iter().zip(jobs) {
            cluster.finish(name, job);
            expected.extend(elements(name, 0..all, user));
        }
        let output = cluster
            .sh(account, &format!("mete logs {}/0", jobs[0]))
            .done();
        assert!(output.contains("ring of 2, sum 1"), "{output}");
    }
    cluster.wait_for_elements(&expected);
}

fn start_open(cluster: &mut Cluster) {
    let all = MASTERS.map(|name| cluster.masters[name].clone()).join(",");
    let id = uuid::Uuid::new_v4();
    for (node, name) in (1..).zip(MASTERS) {
        let state = cluster.site.arg(name);
        cluster.admin(&format!(
            "mete master init --state-dir {state} --masters {all} --node {node} --cluster {id}"
        ));
        cluster.start(name);
    }
    cluster.site.set_address(&all);
    cluster.until_admin("mete quota set batch");
    for name in ["n1", "n2", "batch"] {
        cluster.start(name);
        cluster.wait_for(name);
    }
}

/// Without `METE_EARLIER`, the open cluster is of this release.
#[test]
fn open_cluster_is_upgraded_and_secured() {
    let Some(mut cluster) = Cluster::new().filter(build_ring) else {
        return;
    };
    match std::env::var("METE_EARLIER") {
        Ok(earlier) => cluster.install(&earlier),
        Err(_) => skip("METE_EARLIER does not name the last release"),
    }
    start_open(&mut cluster);
    let [mpi, reuse, plain] = submit_workload(&cluster, U1);
    let later = format!("--after {mpi} --array 0-1 -- /run/bin/element");
    let waiting = cluster.submit(U2, &format!("--reuse 1 {later} waiting"));
    let home = cluster.site.arg("work/u2");
    let given = cluster.submit("root@login", &format!("--chdir {home} {later} given"));
    let mut expected = first_elements("root");
    cluster.wait_for_elements(&expected);

    // An agent's restart breaks MPI's remote shells, so only the masters are upgraded now.
    cluster.install(METE);
    for name in MASTERS {
        cluster.site.daemon(name).stop();
        cluster.restart(name);
        cluster.wait_for(name);
    }
    cluster.until_admin("mete admin prepare-secure --dry-run");
    cluster.spawn("prepare", "root@m1", "admin prepare-secure");
    cluster
        .site
        .wait_for_log("prepare", &format!("{mpi} (MPI launcher of batch)"));
    cluster.site.wait_for_log("prepare", "(executors of batch)");
    cluster.finish("mpi", &mpi);
    cluster.finish("reuse", &reuse);
    cluster.site.daemon("prepare").exits(0);
    expected.extend(elements("reuse", 1..6, "root"));

    cluster.site.set_address("");
    for (name, flag) in MASTERS.into_iter().zip(["--new", "--from", "--from"]) {
        cluster.admin(&format!(
            "mete master secure {flag} key --state-dir {}",
            cluster.site.arg(name)
        ));
    }
    for name in MASTERS {
        cluster.restart(name);
    }
    cluster.until_admin("mete token list");
    for (name, token) in [
        ("n1", "agent"),
        ("n2", "agent"),
        ("batch", "framework --name batch --run-as '*'"),
    ] {
        cluster.enrol(name, token);
        cluster.restart(name);
        cluster.wait_for(name);
    }
    cluster.enrol("login", "login");
    cluster.start("login");
    cluster.wait_for("login");

    // A new job overtakes those with an unverified owner. Their running elements are still root's.
    assert_eq!(cluster.run(U1, "-- id -un"), "u1");
    cluster.wait_for_elements(&expected);
    cluster.fails(
        U1,
        &format!("mete task exec batch/{plain}/0 -- true"),
        "DENIED",
    );
    cluster.fails(U2, &format!("mete batch release {plain}"), "DENIED");
    cluster
        .sh(U1, &format!("mete batch release {plain}"))
        .done();
    cluster
        .sh(U2, &format!("mete batch release {waiting}"))
        .done();
    cluster.admin(&format!("mete batch release {given} --owner u2"));
    for (name, job, indexes, user) in [
        ("plain", plain, 2..4, "u1"),
        ("waiting", waiting, 0..2, "u2"),
        ("given", given, 0..2, "u2"),
    ] {
        cluster.finish(name, &job);
        expected.extend(elements(name, indexes, user));
    }
    cluster.wait_for_elements(&expected);
}
