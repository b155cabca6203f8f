//! What root and tasks may do on a member's machine, and how such a machine is replaced.

use super::fixture::{Cluster, SMALL, U1, U2};
use crate::support::free_port;

#[test]
fn root_drains_own_node() {
    let Some(cluster) = Cluster::with(&["n1", "n2", "login", "batch"]) else {
        return;
    };
    let job = cluster.submit(U1, "--hold --name visible -- echo secret");
    for root in ["root@login", "root@n1"] {
        cluster.until(root, "mete slurm squeue | grep visible");
        let shown = cluster.sh(root, &format!("mete batch show {job}")).done();
        assert!(!shown.contains("secret"), "{shown}");
        cluster.fails(root, &format!("mete batch cancel --yes {job}"), "DENIED");
        cluster.fails(root, "mete node deactivate n2", "DENIED");
    }
    cluster.fails("u1@n1", "mete status", "no running job on this node");

    let drain = "mete slurm scontrol update nodename=n1 state=drain reason=fan";
    let resume = "mete slurm scontrol update nodename=n1 state=resume";
    cluster.sh("root@n1", drain).done();
    cluster.admin("mete node show n1 | grep fan");
    cluster.sh("root@n1", resume).done();
    cluster.admin("! mete node show n1 | grep fan");
    cluster.admin("mete node deactivate n1");
    for line in [drain, resume] {
        cluster.fails("root@n1", line, "only an operator");
    }
}

#[test]
fn outage_is_not_reported_as_a_refusal() {
    let Some(mut cluster) = Cluster::with(&["n1"]) else {
        return;
    };
    cluster.until("u1@n1", "(mete status 2>&1 || true) | grep DENIED");
    cluster.site.kill("m1");
    cluster.fails("u1@n1", "mete status", "UNREACHABLE");
}

#[test]
fn root_resumes_after_hook() {
    let Some(mut cluster) = Cluster::new() else {
        return;
    };
    cluster.agent_flags += " --epilog /bin/false";
    cluster.bootstrap(&["n1", "login", "batch"]);
    cluster.submit(U1, "-- true");
    let is_deactivated = "mete why node n1 | grep 'deactivated by agent'";
    cluster.until_admin(is_deactivated);
    cluster.until_admin("! mete why node n1 | grep unhealthy");
    cluster.sh("root@n1", "mete node reactivate n1").done();
    cluster.admin(&format!("! {is_deactivated}"));
}

#[test]
fn task_lacks_owners_rank() {
    let Some(mut cluster) = Cluster::new() else {
        return;
    };
    cluster.agent_flags = "--share 1,2GiB".to_owned();
    cluster.bootstrap(&["n1", "login", "batch"]);
    cluster.admin("mete access grant admin --user u1");
    let change = "mete node deactivate n1 --dry-run";
    for host in ["login", "m1"] {
        cluster.sh(&format!("u1@{host}"), change).done();
        let bare = format!("env -i PATH=/run/bin:/usr/bin:/bin METE_SOCKET_DIR=/run/{host}");
        cluster.fails(
            U1,
            &format!("mete run {SMALL} -- {bare} {change}"),
            "a task holds at most",
        );
        let sbatch = "mete slurm sbatch --mem 256M";
        let script = format!(
            "set -e; {bare} {change} 2>&1 | grep DENIED; {bare} {sbatch} --hold --wrap true; {sbatch} --hold --wrap true; mete slurm srun true"
        );
        cluster
            .sh(
                U1,
                &format!("{sbatch} --wait -o out --wrap '{script}' || (cat out; false)"),
            )
            .done();
    }
}

#[test]
fn blocking_holds_jobs() {
    let Some(mut cluster) = Cluster::small() else {
        return;
    };
    for who in ["--user u1", "--group lab"] {
        cluster.admin("mete node deactivate n1");
        let job = cluster.submit(U1, "-- true");
        cluster.admin(&format!("mete access grant blocked {who}"));
        let is_held = format!("mete batch show {job} | grep unblocks");
        cluster.until_admin(&is_held);
        cluster.fails("root@m1", &format!("mete batch release {job}"), "unblocks");
        cluster.site.kill("batch");
        cluster.admin("mete node reactivate n1");
        cluster.restart("batch");
        cluster.until(U2, &format!("mete run {SMALL} -- true"));
        cluster.admin(&is_held);
        cluster.admin(&format!(
            "mete access revoke blocked {who}; mete batch wait {job}"
        ));
    }
}

#[test]
fn revoked_login_is_unready() {
    let Some(mut cluster) = Cluster::with(&[]) else {
        return;
    };
    cluster.enrol("login", "login");
    let (state, address) = (
        cluster.site.arg("login"),
        format!("127.0.0.1:{}", free_port()),
    );
    cluster.spawn(
        "login",
        "root@login",
        &format!("login start --state-dir {state} --metrics {address}"),
    );
    let probe =
        format!("curl -s --noproxy '*' -w '%{{http_code}}' http://{address}/readyz | tr -d '\\n'");
    cluster.until_admin(&format!("{probe} | grep 200$"));
    cluster.admin("mete access rm login:login --yes");
    cluster.until_admin(&format!("{probe} | grep 'no longer enrolled.*503$'"));
}

#[test]
fn token_replaces_unreachable_node() {
    let Some(mut cluster) = Cluster::small() else {
        return;
    };
    cluster.fails(
        "root@m1",
        "mete token create login --replace-unreachable",
        "agents only",
    );
    let state = cluster.site.arg("n9");
    let [plain, replacing] = ["", "--replace-unreachable"].map(|flag| {
        let token = cluster.admin(&format!("mete token create -q agent {flag}"));
        format!("join {token} --name n1 --state-dir {state}")
    });
    cluster.fails("root@n1", &format!("mete {plain}"), "ALREADY_EXISTS");
    let line = format!(
        "{replacing} --start -- --listen 127.0.0.1:0 --name n1 {}",
        cluster.agent_flags
    );
    cluster.spawn("n9", "root@n1", &line);
    cluster.site.wait_for_log("n9", "still reachable");
    assert_eq!(cluster.run(U1, "-- id -un"), "u1");
    cluster.site.kill("n1");
    cluster.wait_for("n9");
    assert_eq!(cluster.run(U1, "-- id -un"), "u1");
}

#[test]
fn masters_go_by_host() {
    let Some(mut cluster) = Cluster::with(&[]) else {
        return;
    };
    let token = cluster.admin("mete token create -q master --uses 3");
    for (daemon, host) in [("m2", "m3.example"), ("m3", "m2.example")] {
        let (state, address) = (cluster.site.arg(daemon), &cluster.masters[daemon]);
        cluster.admin(&format!(
            "mete join {token} --name {host} --state-dir {state} --advertise {address}"
        ));
        cluster.start(daemon);
        cluster.wait_for(daemon);
        cluster.until_admin(&format!("mete admin member list | grep {host}"));
    }
    cluster.site.kill("m2");
    let address = format!("127.0.0.1:{}", free_port());
    cluster.until_admin(&format!(
        "mete admin member add {address} --replaces 3 --dry-run 2>&1 | grep 'answers, but'"
    ));
    let join = format!("mete join {token} --state-dir new --advertise {address} --replaces");
    for (master, reason) in [
        ("m3", "AMBIGUOUS"),
        ("absent", "NOT_FOUND"),
        ("m2.example", "needs confirmation"),
    ] {
        cluster.fails("root@m4", &format!("{join} {master}"), reason);
    }
    cluster.sh("root@m4", &format!("{join} m3.example")).done();
    cluster.admin("mete admin member list | grep 'for m2'");
}

#[test]
fn unknown_grantee_warns() {
    let Some(cluster) = Cluster::with(&[]) else {
        return;
    };
    for (who, warns) in [
        ("--user U1", true),
        ("--group Lab", true),
        ("--user u1", false),
        ("--group lab", false),
    ] {
        let output = cluster.admin(&format!("mete access grant blocked {who} 2>&1"));
        assert_eq!(output.contains("this machine has no"), warns, "{output}");
    }
}
