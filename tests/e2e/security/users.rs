//! What Unix users can do in a secure cluster, and what they cannot do to each other or to root.

use mete_test_support::containers::{Containerd, IMAGE, Release};

use super::fixture::{Cluster, SMALL, U1, U2};

const MARKER: &str = "private-7f3a91";

#[test]
fn jobs_are_private_to_submitter() {
    let Some(cluster) = Cluster::small() else {
        return;
    };
    let id = cluster.sh(U1, &format!("USER=root mete run {SMALL} -- id"));
    assert_eq!(
        id.done(),
        "uid=42001(u1) gid=42001(u1) groups=42001(u1),42000(lab)"
    );
    cluster.fails("root@m1", "mete submit -- true", "DENIED");
    cluster.fails("root@login", "mete submit -- true", "DENIED");
    cluster.fails(
        U1,
        "mete quota set batch --weight 2",
        "mete access grant operator --user u1",
    );

    let script = format!("echo {MARKER}; /run/bin/element job");
    let job = cluster.submit(
        U1,
        &format!("--array 0-0 --env SECRET={MARKER} -- sh -c '{script}'"),
    );
    cluster.until(U1, &format!("mete logs {job} | grep {MARKER}"));
    assert_eq!(
        cluster
            .sh(U1, &format!("mete batch exec {job}/0 -- id -un"))
            .done(),
        "u1"
    );
    // A failure's message quotes the command.
    let failed = cluster.submit(U1, &format!("--array 0-0 --name missing -- /{MARKER}"));
    cluster.fails(U1, &format!("mete batch wait {failed}"), "");
    cluster.assert_closed(U2, &job);
    marker_is_hidden(&cluster, &format!("{job} {failed}"));
    paths_are_opened_as_the_user(&cluster, &job);

    cluster.assert_audited("batch", "user:u1", "Submit", "OK");
    cluster.assert_audited("batch", "user:u2", "Cancel", "DENIED");
    let audit = cluster.read("batch/security/audit.jsonl");
    assert!(!audit.contains(r#"Cancel","outcome":"OK""#), "{audit}");
    cluster.assert_audited("n1", "user:u1", "Exec", "OK");
    cluster.assert_audited("n1", "user:u2", "Exec", "DENIED");
    cluster.assert_audited("m1", "user:u2", "KillTasks", "DENIED");
}

#[test]
fn prolog_gets_verified_user() {
    let Some(mut cluster) = Cluster::new() else {
        return;
    };
    cluster.admin(
        "cd /run/bin; echo '#!/bin/sh' > prolog; chmod +x prolog
         echo 'echo $(id -u) $SLURM_JOB_ID $SLURM_JOB_USER $SLURM_JOB_UID > /run/seen' >> prolog",
    );
    cluster.agent_flags = "--share 1,2GiB --prolog /run/bin/prolog".to_owned();
    cluster.bootstrap(&["n1", "login", "batch"]);
    let submit = "SLURM_JOB_UID=0 mete slurm sbatch --wait --mem 256M --wrap true";
    cluster.sh(U1, submit).done();
    assert_eq!(cluster.admin("cat /run/seen"), "0 1 u1 42001");
}

fn marker_is_hidden(cluster: &Cluster, jobs: &str) {
    let listings = format!(
        "exec 2>&1
         for what in 'batch list -A' 'task list' events 'node show n1' 'agent show n1' \
             'framework show batch'; do mete $what -o json; done
         for job in {jobs}; do
             mete batch show $job -o json; mete task show batch/$job/0 -o json
             mete why job $job; mete why task batch/$job/0
         done"
    );
    for (account, is_visible) in [(U1, true), (U2, false)] {
        let seen = cluster.sh(account, &listings).done();
        assert_eq!(seen.contains(MARKER), is_visible, "{account} sees {seen}");
    }
    // Root finds the files, because a user could guess a name in a directory that it cannot list.
    let site = cluster.site.root().display();
    let files = cluster.admin(&format!(
        "grep -rls --exclude-dir=bin {MARKER} {site} /run || true"
    ));
    assert!(files.contains("/n1/tasks/"), "{files}");
    for file in files.lines() {
        assert!(
            !file.ends_with("audit.jsonl") && !file.contains("/logs/"),
            "{file}"
        );
        cluster.fails(U2, &format!("test -r '{file}'"), "");
    }
    assert_eq!(
        cluster.admin("find ../../m1 ../../*/security -maxdepth 1 -perm /077"),
        ""
    );
}

fn paths_are_opened_as_the_user(cluster: &Cluster, running: &str) {
    let (root, tasks) = (cluster.site.arg("work/root"), cluster.site.arg("n1/tasks"));
    cluster.admin("echo intact > file");
    let inspect = || cluster.admin("stat -c '%n %U %a %z' . *; cat file");
    let before = inspect();
    let links = format!(
        "ln -s {root}/file file; ln -s {root}/new new; ln -s {root} directory; mkfifo fifo"
    );
    cluster.sh(U1, &links).done();
    // A FIFO without a reader must not hold up the jobs after it.
    cluster.submit(U1, "--out fifo -- echo lost");
    for path in [
        "--out file",
        "--err file --append",
        "--out new",
        "--chdir $PWD/directory",
    ] {
        let job = cluster.submit(U1, &format!("{path} -- echo lost"));
        cluster.fails(U1, &format!("mete batch wait {job}"), "");
    }
    for task in cluster.admin(&format!("ls -d {tasks}/*")).lines() {
        let plant = format!("ln -s {root}/file '{task}/end' || mkfifo '{task}/log/fifo'");
        cluster.fails(U1, &plant, "");
    }
    cluster.finish("job", running);
    let script = format!("umask 027; mete submit {SMALL} --wait --out own -- echo kept >&2");
    assert_eq!(
        cluster
            .sh(U1, &(script + "; stat -c '%U %a' own; cat own"))
            .done(),
        "u1 640\nkept"
    );
    assert_eq!(inspect(), before);
}

#[test]
fn container_user_and_mounts_are_restricted() {
    let Some(mut cluster) = Cluster::new() else {
        return;
    };
    let Some(containerd) = Containerd::start(Release::Packaged, &cluster.site.path("containerd"))
    else {
        return;
    };
    cluster.agent_flags += &format!(
        " --container-mount '~' --containers {}",
        containerd.socket().display()
    );
    cluster.bootstrap(&["n1", "login", "batch"]);
    let script = "id -u; grep CapBnd /proc/self/status; touch /data/made";
    let output = cluster.run(
        U1,
        &format!("--image {IMAGE} --mount $PWD:/data -- sh -ec '{script}'"),
    );
    assert_eq!(output, "42001\nCapBnd:\t0000000000000000");
    assert_eq!(cluster.sh(U1, "stat -c %U made").done(), "u1");
    cluster.sh(U1, "ln -s ../u2 link").done();
    for path in ["work", "work/u2", "work/u1/link"] {
        let path = cluster.site.arg(path);
        let line = format!("mete run {SMALL} --image {IMAGE} --mount {path}:/data -- true");
        cluster.fails(U1, &line, "cannot mount");
    }
}

#[test]
fn service_is_private_to_owner() {
    let Some(mut cluster) = Cluster::with(&["n1", "login"]) else {
        return;
    };
    let start = format!("service start --name web --role batch {SMALL} -- /run/bin/element web");
    cluster.spawn("web", U1, &start);
    cluster.wait_for_elements(&["web 0 u1"]);
    cluster.fails(U2, &format!("mete {start}"), "the name is taken");
    cluster.fails(U2, "mete framework rm web --yes", "DENIED");
    cluster.sh(U1, "mete framework rm web --yes").done();
}

#[test]
fn secure_dev_runs_jobs_as_submitter() {
    let Some(mut cluster) = Cluster::new() else {
        return;
    };
    let dev = format!(
        "dev --secure --headless --ready-json --listen {}",
        cluster.masters["m1"]
    );
    cluster.spawn("dev", "root@m1", &dev);
    cluster.site.wait_for_log("dev", "DevReady");
    assert_eq!(cluster.run("u1@m1", "-- id -un"), "u1");
    cluster.fails("u1@m1", "mete token list", "DENIED");
    cluster.site.daemon("dev").stop();
}

#[test]
fn dev_keeps_host_cluster_as_default() {
    let Some(mut cluster) = Cluster::with(&[]) else {
        return;
    };
    cluster.spawn(
        "dev",
        "root@m1",
        "dev --temporary --nodes 0 --listen 127.0.0.1:0",
    );
    cluster.site.wait_for_log("dev", "pass --context dev");
    cluster.admin("mete access whoami; mete status --context dev");
    cluster.site.daemon("dev").stop();
}

#[test]
fn curl_uses_exported_credentials() {
    let Some(cluster) = Cluster::with(&["login"]) else {
        return;
    };
    if cluster.sh(U1, "curl --version | grep HTTP2").code != 0 {
        return mete_test_support::skip("curl is missing: run `cargo xtask setup --long`");
    }
    // Five zero bytes are an empty gRPC message.
    let script = format!(
        "mete access export own >&2
         head -c 5 /dev/zero | curl -sS --http2 --noproxy '*' --connect-to ::{} --data-binary @- \
             --cacert own/ca.pem --cert own/cert.pem --key own/key.pem --dump-header - \
             -H 'content-type: application/grpc' -H 'te: trailers' \
             https://master.mete/mete.access.v1.AccessService/WhoAmI",
        cluster.masters["m1"]
    );
    let response = cluster.sh(U1, &script).done();
    assert!(
        response.contains("user:u1") && response.contains("grpc-status: 0"),
        "{response}"
    );
}
