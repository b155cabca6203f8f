//! The site policy between two Unix users and an operator.

use super::fixture::{Cluster, U1, U2};

#[test]
fn operator_decisions_stand() {
    let Some(cluster) = Cluster::with(&["login", "batch"]) else {
        return;
    };
    let apply = "echo 'cluster.max_time = \"1h\"' > p.toml; mete policy apply -f p.toml";
    cluster.fails(U1, apply, "DENIED");
    cluster.admin(apply);
    cluster.until(
        U1,
        "mete submit --dry-run --time 2h -- true 2>&1 | grep max_time",
    );
    let job = cluster.submit(U1, "-- true");

    cluster.admin(&format!("mete batch hold {job}"));
    cluster.fails(U1, &format!("mete batch release {job}"), "POLICY");
    cluster.admin(&format!("mete batch release {job}"));
    let own = format!("mete batch hold {job}; mete batch release {job}");
    cluster.sh(U1, &own).done();

    let set = |time: &str| format!("mete batch set {job} --time {time}");
    cluster.fails(U1, &set("2h"), "cluster.max_time");
    cluster.admin(&set("10m"));
    cluster.fails(U1, &set("30m"), "POLICY");
    cluster.admin(&set("2h"));
    let jobs = cluster.json("mete batch list -A");
    assert_eq!(jobs.one()["time_limit_ms"], 7_200_000);
}

#[test]
fn newcomer_starts_next() {
    let Some(cluster) = Cluster::small() else {
        return;
    };
    // The node has room for one task.
    let submit = |account, flags: &str, name: &str| {
        let shape = "--cpus 600m --memory 256MiB";
        let line = format!("mete submit {shape} {flags} -- /run/bin/element {name}");
        cluster.sh(account, &line).done()
    };
    let first = submit(U1, "", "first");
    cluster.wait_for_elements(&["first 0 u1"]);
    submit(U1, "--array 0-9999", "array");
    submit(U2, "", "single");
    cluster.until(U2, "mete policy queue | grep -F 1/2");
    cluster.until(U1, "mete policy queue | grep 'less recent usage'");

    cluster.finish("first", &first);
    cluster.wait_for_elements(&["first 0 u1", "single 0 u2"]);
}

#[test]
fn hook_holds_and_release_is_admitted() {
    let Some(mut cluster) = Cluster::with(&["login", "batch"]) else {
        return;
    };
    let hook = r#"#!/bin/sh
grep -q suspect && echo '{"job": {"held": true}}' || true"#;
    std::fs::write(cluster.site.path("hook"), hook).expect("a file");
    let hook = cluster.site.arg("hook");
    cluster.admin(&format!("chmod 755 {hook}"));
    cluster.site.kill("batch");
    let flags = ["--submit-hook".to_owned(), hook];
    cluster.site.daemon("batch").args.extend(flags);
    cluster.restart("batch");
    cluster.wait_for("batch");

    let suspect = cluster.submit(U1, "--name suspect -- true");
    cluster.fails(U1, &format!("mete batch release {suspect}"), "POLICY");
    cluster.admin(&format!("mete batch release {suspect}"));

    let job = cluster.submit(U1, "--hold --time 2h -- true");
    cluster.admin("echo 'cluster.max_time = \"1h\"' > p.toml; mete policy apply -f p.toml");
    let release = format!("mete batch release {job}");
    cluster.fails(U1, &release, "cluster.max_time");
    let shortened = format!("mete batch set {job} --time 1h; {release}");
    cluster.sh(U1, &shortened).done();

    cluster.until(U1, "mete policy queue | grep 'next in its role'");
    cluster.site.kill("batch");
    cluster.until(U1, "mete policy queue | grep 'framework is disconnected'");
}

#[test]
fn role_operator_waives_only_what_they_may_loosen() {
    let Some(cluster) = Cluster::with(&["login", "batch"]) else {
        return;
    };
    cluster.admin(
        "mete quota set lab --weight 1
         mete access grant operator --user u1 --role lab
         mete policy add qos student; mete policy add qos expedite
         mete policy set role lab allow_qos=student default_qos=student max_time=2h",
    );
    cluster.until(U1, "mete submit --dry-run --role lab -- true");
    cluster.admin("mete policy set user u1 --role lab max_time=1h");
    cluster.until(
        U1,
        "mete submit --dry-run --role lab --time 2h -- true 2>&1 | grep max_time",
    );
    let job = cluster.submit(U1, "--role lab -- true");
    let set = |flags: &str| format!("mete batch set {job} {flags}");
    cluster.fails(U1, &set("--qos expedite"), "roles.lab.allow_qos");
    cluster.fails(U1, &set("--time 3h"), "roles.lab.max_time");
    cluster.sh(U1, &set("--time 2h")).done();
    cluster.admin(&set("--qos expedite"));
}

#[test]
fn removed_user_starts_nothing() {
    let Some(cluster) = Cluster::small() else {
        return;
    };
    cluster.admin("mete policy add role lab budget=1h; mete policy add user u1 --role lab");
    let dry_run = "mete submit --dry-run --time 1m";
    cluster.until(U1, &format!("{dry_run} --role lab --cpus 50m -- true"));
    // The role `batch` is open to all, and would let u1 pass the budget.
    cluster.fails(
        U1,
        &format!("{dry_run} --role batch -- true"),
        "roles.lab.budget",
    );
    cluster.run(U2, "-- true");

    let job = cluster.submit(U1, "--hold --time 1m -- /run/bin/element late");
    cluster.admin("mete policy remove user u1 --role lab");
    cluster.until(
        U1,
        "mete submit --dry-run --role lab -- true 2>&1 | grep -i 'denied\\|not open'",
    );
    cluster.admin(&format!("mete batch release {job}"));
    cluster.until_admin(&format!("mete why {job} | grep 'not open to user u1'"));
    assert_eq!(cluster.read("work/ran"), "");

    cluster.admin("mete policy add user u1 --role lab");
    cluster.wait_for_elements(&["late 0 u1"]);
}
