//! Registry logins, private images and DNS of users' containers.

use mete_test_support::containers::{Containerd, IMAGE, Release};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use serde_json::{Value, json};

use super::fixture::{Cluster, U1, U2};
use crate::support::{holds, until};

/// `ada:secret`, which the test registry accepts.
const AUTH: &str = "YWRhOnNlY3JldA==";
const DOCKER: &str = ".docker/config.json";
const PODMAN: &str = ".config/containers/auth.json";

fn start(release: Release) -> Option<(Cluster, Containerd)> {
    let mut cluster = Cluster::new()?;
    let containerd = Containerd::start(release, &cluster.site.path("containerd"))?;
    cluster.agent_flags += &format!(" --containers {}", containerd.socket().display());
    Some((cluster, containerd))
}

fn restart_agent(cluster: &mut Cluster, flag: &str) {
    cluster.site.kill("n1");
    cluster.site.daemon("n1").args.push(flag.to_owned());
    cluster.restart("n1");
    cluster.wait_for("n1");
}

fn write(cluster: &Cluster, account: &str, file: &str, content: &Value) {
    let script =
        format!("umask 077; mkdir -p $(dirname {file}); rm -f {file}; echo '{content}' > {file}");
    cluster.sh(account, &script).done();
}

/// Waits for a job's first attempt to fail for this reason, and cancels its retries.
fn is_refused(cluster: &Cluster, account: &str, job: &str, reason: &str) {
    let job = cluster.submit(account, job);
    until(reason, || {
        let shown = cluster
            .sh(account, &format!("mete batch show {job} -o json"))
            .done();
        holds(shown.contains(reason), || shown)
    });
    cluster.sh(account, &format!("mete batch cancel --yes {job}"));
}

#[test]
fn cached_private_image_needs_login() {
    Release::ALL.into_iter().for_each(private_image);
}

fn private_image(release: Release) {
    let Some((mut cluster, containerd)) = start(release) else {
        return;
    };
    cluster.bootstrap(&["n1", "login", "batch"]);
    let image = containerd.serve_image("private");
    let host = image.split('/').next().expect("a host");
    let run = format!("--image {image} -- cat /etc/issue");
    let login = json!({"auths": {host: {"auth": AUTH}}});

    write(
        &cluster,
        U1,
        PODMAN,
        &json!({"auths": {host: {"username": "ada", "password": "old"}}}),
    );
    write(&cluster, U1, DOCKER, &login);
    assert_eq!(cluster.run(U1, &run), "private");
    is_refused(&cluster, U2, &run, "found no login");

    restart_agent(&mut cluster, "--registry-auth=/run/auth.json");
    cluster
        .sh(
            U2,
            &format!("mkdir .docker; ln -s ../../u1/{DOCKER} {DOCKER}"),
        )
        .done();
    is_refused(&cluster, U2, &run, "Permission denied");
    let id = cluster.admin("grep -o 'sha256:[0-9a-f]*' ../../n1/image-access");
    cluster.admin(&format!(
        "umask 022; echo 'run.image = {id:?}\nrun.pull = \"never\"' > ../job.toml"
    ));
    let never = "-f ../job.toml -- true";
    is_refused(&cluster, U2, never, "private to another user");
    cluster.run(U1, never);

    write(&cluster, U2, DOCKER, &json!({"auths": {host: AUTH}}));
    is_refused(
        &cluster,
        U2,
        &run,
        "config.json: unexpected value at line 1",
    );
    write(&cluster, "root@n1", "/run/auth.json", &login);
    assert_eq!(cluster.run(U2, &run), "private");
    let search = format!("cd ../..; grep -rlF {AUTH} m1 n1 batch logs || [ $? = 1 ]");
    assert_eq!(cluster.admin(&search), "");
}

#[test]
fn credential_helper_runs_as_user() {
    let Some((mut cluster, containerd)) = start(Release::Packaged) else {
        return;
    };
    cluster.bootstrap(&["n1", "login", "batch"]);
    let image = containerd.serve_image("private");
    let host = image.split('/').next().expect("a host");
    let run = format!("--image {image} -- cat /etc/issue");
    write(&cluster, U1, DOCKER, &json!({"credsStore": "test"}));
    is_refused(&cluster, U1, &run, "security.allow_credential_helpers");
    restart_agent(&mut cluster, "--allow-credential-helpers");
    is_refused(
        &cluster,
        U1,
        &run,
        "docker-credential-test: it is not in the agent's PATH",
    );

    // The child would keep the helper's output open if it survived.
    let helper = "#!/bin/sh\nsleep 600 &\necho $1 $(cat) $(id -Gn) > ~/asked\ncat ~/reply";
    cluster.admin(&format!(
        "echo '{helper}' | install /dev/stdin /run/bin/docker-credential-test"
    ));
    is_refused(&cluster, U1, &run, "it failed with exit status: 1");
    write(
        &cluster,
        U1,
        "reply",
        &json!({"Username": "ada", "Secret": "secret"}),
    );
    write(
        &cluster,
        U1,
        DOCKER,
        &json!({"credsStore": "other", "credHelpers": {host: "test"}}),
    );
    assert_eq!(cluster.run(U1, &run), "private");
    assert_eq!(
        cluster.read("work/u1/asked"),
        format!("get {host} u1 lab\n")
    );

    // A public image stays usable for others, although it was pulled with a login.
    write(&cluster, U1, DOCKER, &json!({"credsStore": "test"}));
    let public = format!(
        "--image {} -- cat /etc/issue",
        containerd.serve_image("public")
    );
    assert_eq!(
        [U1, U2].map(|account| cluster.run(account, &public)),
        ["public"; 2]
    );
}

#[test]
fn dns_works_with_loopback_resolver() {
    #[expect(unsafe_code, reason = "rustix has deprecated its safe unshare")]
    // SAFETY: only unsharing the descriptor table is unsafe.
    let unshared = unsafe { unshare_unsafe(UnshareFlags::NEWNET) };
    if unshared.is_err() || !std::path::Path::new("/usr/sbin/dnsmasq").exists() {
        return mete_test_support::skip("DNS: needs a network namespace and dnsmasq");
    }
    let up = std::process::Command::new("ip")
        .args(["link", "set", "lo", "up"])
        .status();
    assert!(up.expect("ip runs").success());
    let Some((mut cluster, containerd)) = start(Release::Packaged) else {
        return;
    };
    containerd.connect();
    cluster.admin(
        "for n in 1 2 3; do ip address add 192.0.2.$n/32 dev lo; done
         mkdir -p /run/systemd/resolve /run/NetworkManager; cd /run
         echo 'nameserver 127.0.0.53\nsearch lab.test' > systemd/resolve/stub-resolv.conf
         mount --bind systemd/resolve/stub-resolv.conf /etc/resolv.conf
         echo nameserver 192.0.2.1 > systemd/resolve/resolv.conf
         echo nameserver 192.0.2.2 > NetworkManager/no-stub-resolv.conf
         echo 'nameserver 192.0.2.3\nsearch lab.test' > own.conf",
    );
    let dnsmasq =
        "exec /usr/sbin/dnsmasq -d -C /dev/null -R -h --host-record=db.lab.test,192.0.2.77";
    cluster
        .site
        .set_prefix("dns", ["sh", "-c", dnsmasq].map(String::from).into());
    cluster.site.spawn("dns", &["unused"]);
    cluster.site.wait_for_log("dns", "started");
    cluster.bootstrap(&["n1", "login", "batch"]);
    let resolves = |cluster: &Cluster, network: &str, server: &str| {
        cluster
            .sh(
                U1,
                &format!("echo 'run.image = {IMAGE:?}\nrun.network = {network:?}' > job.toml"),
            )
            .done();
        let output = cluster.run(U1, "-f job.toml -- busybox nslookup -type=a db");
        assert!(
            output.contains("192.0.2.77") && output.contains(server),
            "{output}"
        );
    };
    resolves(&cluster, "host", "127.0.0.53");
    resolves(&cluster, "own", "192.0.2.1");
    cluster.admin("rm /run/systemd/resolve/resolv.conf");
    resolves(&cluster, "own", "192.0.2.2");
    restart_agent(&mut cluster, "--resolv-conf=/run/own.conf");
    resolves(&cluster, "own", "192.0.2.3");
}

#[test]
fn credentials_survive_agent_restart() {
    let Some((mut cluster, _containerd)) = start(Release::Packaged) else {
        return;
    };
    cluster.agent_flags += " --container-mount '~'";
    cluster.bootstrap(&["n1", "login", "batch"]);
    // The image has no C library.
    let copy = "m=$(command -v mete); cp $m $(ldd $m | grep -o '/[^ ]*') .";
    cluster.sh(U1, copy).done();
    let script = "cd /data; touch began; \
                  until [ -e go ]; do sleep 0.1; done; \
                  ./ld-* --library-path . ./mete access whoami > identity 2>&1";
    let job = cluster.submit(
        U1,
        &format!("--image {IMAGE} --mount $PWD:/data -- sh -c '{script}'"),
    );
    cluster.until(U1, "test -e began");
    cluster.site.daemon("n1").stop();
    cluster.restart("n1");
    cluster.wait_for("n1");
    let identity = cluster.sh(
        U1,
        &format!("touch go; mete batch wait {job} >&2; code=$?; cat identity; exit $code"),
    );
    assert!(identity.done().contains("u1"));
}
