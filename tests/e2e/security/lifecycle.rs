//! Tokens, revocation, expiry and backups.

use mete_client::admin::events;
use mete_client::security::wire::MemberKind;
use mete_client::security::{JoinToken, files};
use mete_proto::events::v1::WatchRequest;

use super::fixture::{Cluster, SMALL, Server, U1, U2};
use crate::support::DEADLINE;

#[test]
fn agent_check_reports_membership() {
    let Some(mut cluster) = Cluster::on_network() else {
        return;
    };
    cluster.bootstrap(&["n1"]);
    let check = |name: &str| {
        format!(
            "mete agent check --containers=off --name {name} --state-dir {}",
            cluster.site.arg(name)
        )
    };
    let member = cluster.sh("root@n1", &check("n1")).done();
    assert!(member.contains("the running agent answers"), "{member}");
    let stranger = format!(
        "{} --listen=127.0.0.1:0 --master {}",
        check("n2"),
        cluster.masters["m1"]
    );
    cluster.fails("root@n2", &stranger, "run mete join TOKEN here");
}

#[test]
fn early_token_has_master_address() {
    let Some(mut cluster) = Cluster::new() else {
        return;
    };
    let (state, address) = (cluster.site.arg("m1"), cluster.masters["m1"].clone());
    cluster.admin(&format!(
        "mete master init --secure --state-dir {state} --advertise {address}"
    ));
    cluster.start("m1");
    let token = cluster.until_admin("mete token create -q agent");
    assert!(token.contains(&address), "{token}");
}

#[test]
fn wildcard_first_start_is_secure() {
    let Some(mut cluster) = Cluster::on_network() else {
        return;
    };
    let state = cluster.site.arg("m1");
    cluster.admin(&format!("mete master init --state-dir {state}"));
    cluster.spawn(
        "m1",
        "root@m1",
        &format!("master start --state-dir {state} --listen 0.0.0.0:7443"),
    );
    cluster.wait_for("m1");
    let status = format!("mete status --master {}", cluster.masters["m1"]);
    cluster.fails(U1, &status, "this cluster is secure");
    let token = cluster.until_admin("mete token create user --name u1");
    cluster
        .sh(
            U1,
            &format!("echo {token} > token; mete join --token-file token; {status}"),
        )
        .done();
}

#[test]
fn invalid_tokens_are_refused() {
    let Some(cluster) = Cluster::with(&[]) else {
        return;
    };
    let create = |flags: &str| -> JoinToken {
        let token = cluster.until_admin(&format!("mete token create agent {flags}"));
        token.parse().expect("a token")
    };
    let join = |token: &JoinToken, name: &str| {
        format!("mete join {token} --name {name} --state-dir $PWD/{name}")
    };
    let audit = || cluster.read("m1/security/audit.jsonl");
    let (token, short, removed) = (create(""), create("--ttl 2s"), create(""));

    let foreign = JoinToken {
        authority: "0".repeat(64),
        ..token.clone()
    };
    cluster.fails(U1, &join(&foreign, "a"), "does not match the token");
    assert!(
        !audit().contains("/Join"),
        "the secret was sent: {}",
        audit()
    );
    cluster.fails(
        U1,
        &(join(&token, "a") + " --kind master"),
        "is of the kind agent",
    );
    let strict = format!(
        "umask 077; {} >&2; stat -c %a a a/security",
        join(&token, "a")
    );
    assert_eq!(cluster.sh(U1, &strict).done(), "711\n700");
    cluster.fails(U1, &join(&token, "b"), "used up");
    cluster.admin(&format!("mete token rm {}", removed.id()));
    cluster.fails(U1, &join(&removed, "b"), "removed");
    cluster.until_admin(&format!("! mete token list | grep {:.12}", short.id()));
    cluster.fails(U1, &join(&short, "b"), "expired");

    assert_eq!(
        cluster.json("mete access members").texts("name"),
        ["agent:a"]
    );
    cluster.assert_audited("m1", "user:root", "ChangeAccess", "OK");
    cluster.assert_audited("m1", "anonymous", "Join", "OK");
    cluster.assert_audited("m1", "anonymous", "Join", "DENIED");
    cluster.admin(&format!("! grep -rl {} ../../m1 ../../logs", token.secret));
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_ends_streams_not_tasks() {
    let Some(mut cluster) = Cluster::with(&["m2", "m3", "n1", "login", "batch"]) else {
        return;
    };
    let job = cluster.submit(U2, "-- /run/bin/element job");
    cluster.wait_for_elements(&["job 0 u2"]);
    cluster
        .sh(U2, &format!("mete batch wait {job} --for running"))
        .done();
    cluster.spawn(
        "exec",
        U2,
        &format!("batch exec {job} -- sh -c 'echo entered; sleep 1000'"),
    );
    cluster.site.wait_for_log("exec", "entered");
    cluster.admin("mete access grant blocked --user u2");
    assert!(!cluster.site.daemon("exec").wait().success());

    let leader = Server(
        MemberKind::Master,
        cluster.masters[cluster.leader()].clone(),
    );
    let mut client = events(leader.connect(cluster.enrol("u3", "user --name u3")).await);
    let request = WatchRequest {
        follow: true,
        ..WatchRequest::default()
    };
    let mut stream = client.watch(request).await.expect("a stream").into_inner();
    cluster.admin("mete access rm user:u3 --yes; mete access rm agent:n1 --yes");
    let reading = async { while let Ok(Some(_)) = stream.message().await {} };
    tokio::time::timeout(DEADLINE, reading)
        .await
        .expect("the stream ends");
    cluster.site.wait_for_log("n1", "no longer enrolled");

    cluster.fail_over();
    // A follower admits clients until it has applied their revocation.
    let refused =
        |line: &str, why: &str| format!("! out=$({line} 2>&1) && echo \"$out\" | grep '{why}'");
    cluster.until(U2, &refused("mete status", "blocked"));
    for member in ["u3", "n1"] {
        let line = format!(
            "METE_CREDENTIALS={} mete access whoami",
            cluster.site.arg(member)
        );
        cluster.until("root@login", &refused(&line, "no longer enrolled"));
    }
    cluster.enrol("n1", "agent");
    cluster.restart("n1");
    cluster.finish("job", &job);
    cluster.wait_for_elements(&["job 0 u2"]);
}

#[test]
fn removed_node_kills_tasks() {
    let Some(cluster) = Cluster::small() else {
        return;
    };
    cluster.submit(U1, "-- flock held /run/bin/element job");
    cluster.wait_for_elements(&["job 0 u1"]);
    cluster.fails(U1, "flock -n held true", "");
    cluster.admin("mete node rm n1 --yes");
    cluster.until(U1, "flock -n held true");
}

#[test]
fn only_members_renew_expired_certificates() {
    let members = ["n1", "n2", "login", "batch"];
    let Some(mut cluster) = Cluster::with(&members) else {
        return;
    };
    for name in members {
        cluster.site.kill(name);
        let directory = cluster.site.path(name).join(files::DIRECTORY);
        files::write(&directory, cluster.expired(name)).expect("old certificates");
    }
    cluster.admin("mete node rm n2 --yes");
    cluster.site.kill("m1");
    let old = members.map(|name| cluster.bundle(name).certificate);
    // A master stores no certificate of its own. It comes last, so the first renewals fail.
    for name in members.into_iter().chain(["m1"]) {
        cluster.restart(name);
    }
    for name in ["n1", "login", "batch"] {
        cluster.wait_for(name);
    }
    assert_eq!(cluster.run(U1, "-- id -un"), "u1");
    cluster.assert_audited("m1", "agent:n2", "Renew", "DENIED");
    for (name, old) in members.into_iter().zip(old) {
        assert_eq!(
            cluster.bundle(name).certificate == old,
            name == "n2",
            "{name}"
        );
    }
}

#[test]
fn start_and_restore_need_ca_key() {
    let Some(mut cluster) = Cluster::small() else {
        return;
    };
    cluster.admin("mete access grant blocked --user u2");
    let saved = cluster.sh("root@m1", "mete admin snapshot save backup");
    saved.stderr_has("backup.ca-key").done();
    assert_eq!(cluster.admin("mv backup.ca-key key; stat -c %a key"), "600");
    cluster.admin("! grep 'PRIVATE KEY' backup");

    cluster.site.kill("m1");
    let state = cluster.site.arg("m1");
    for lost in ["security/ca-key.pem", "security"] {
        cluster.admin(&format!("rm -r {state}/{lost}"));
        cluster.restart("m1");
        let log = cluster.site.daemon("m1").exits(1);
        assert!(log.contains("lacks its CA key"), "{log}");
    }
    cluster.admin(&format!("rm -r {state}"));
    let restore = format!("mete admin snapshot restore backup --state-dir {state}");
    cluster.fails("root@m1", &restore, "--ca-key");
    cluster.admin(&format!("{restore} --ca-key key --hold=false"));
    cluster.restart("m1");
    assert_eq!(
        cluster.until(U1, &format!("mete run {SMALL} -- id -un")),
        "u1"
    );
    cluster.fails(U2, "mete status", "blocked");
}
