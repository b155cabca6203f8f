//! The framework works with only its service account's permissions, including for pods with secrets
//! and huge pages.

use mete_test_support::pages::Pages;
use mete_test_support::skip;
use serde_json::json;

use crate::kubernetes::stage::{Stage, container, first, pod};
use crate::kubernetes::{done, is_running};
use crate::support::control_plane::{NEWEST, OLDEST};
use crate::support::{COVER, Site, holds, until};

const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// Returns the service account's token.
fn check_lists_missing_permissions(stage: &Stage) -> String {
    let Stage { site, plane, .. } = stage;
    done(
        plane,
        &["-n", "kube-system", "create", "serviceaccount", "mete"],
    );
    let token = done(plane, &["-n", "kube-system", "create", "token", "mete"])
        .trim()
        .to_owned();
    let mut config = settings(stage);
    config["users"][0]["user"] = json!({ "token": token });
    std::fs::write(site.path("own.json"), config.to_string()).expect("a file");
    let own = site.arg("own.json");
    let check = ["kube", "check", "--kubeconfig", &own];
    let refused = site.mete(&check);
    assert_ne!(refused.code, 0, "{refused}");
    assert!(refused.to_string().contains("pods/binding"), "{refused}");
    plane.apply(&site.mete(&["kube", "manifests"]).done());
    site.until_done(&check);
    token
}

fn settings(stage: &Stage) -> serde_json::Value {
    let text = std::fs::read(stage.plane.kubeconfig()).expect("there");
    serde_json::from_slice(&text).expect("JSON")
}

fn restart_with_in_cluster_config(stage: &mut Stage, token: &str) {
    let config = settings(stage);
    let server = config["clusters"][0]["cluster"]["server"]
        .as_str()
        .expect("a URL");
    let (host, port) = server
        .trim_start_matches("https://")
        .split_once(':')
        .expect("a port");
    let authority = stage.plane.authority();
    let shell = format!(
        "{COVER} -t tmpfs none /run && mkdir -p {ACCOUNT} && cd {ACCOUNT} && cp {} ca.crt && \
         printf {token} > token && printf kube-system > namespace && \
         export KUBERNETES_SERVICE_HOST={host} KUBERNETES_SERVICE_PORT={port}",
        authority.display()
    );
    let args = &mut stage.site.daemon("kube").args;
    args.retain(|it| !it.ends_with("kubeconfig"));
    stage.site.restart_under("kube", &shell);
    stage.site.wait_for_log("kube", "kube serves");
}

fn pull_secret_is_used(stage: &Stage) {
    let image = stage.containerd().serve_image("private");
    let mut main = container("main", "", json!({}));
    (main["image"], main["imagePullPolicy"]) = (json!(image), json!("Always"));
    let main = [main];
    stage.plane.apply(&pod("without", &main).to_string());
    stage.until("pod/without", "to be refused its image", |pod| {
        let reason = &first(pod)["state"]["waiting"]["reason"];
        reason == "ErrImagePull" || reason == "ImagePullBackOff"
    });
    let server = format!(
        "--docker-server={}",
        image.split('/').next().expect("a host")
    );
    let secret = "create secret docker-registry own";
    let login = "--docker-username=ada --docker-password=secret";
    stage.kubectl(&format!("{secret} {server} {login}"));
    let mut with = pod("with", &main);
    with["spec"]["imagePullSecrets"] = json!([{ "name": "own" }]);
    stage.run(&with);
    assert_eq!(stage.exec("with", "main", "cat /etc/issue"), "private");
    let why = stage.site.mete(&["why", "pod", "without"]);
    assert!(why.stdout.contains("NOT_READY"), "{why}");
    pods_take_another_image(stage);
    stage.delete("without");
    dead_sandbox_fails_pod(stage);
    stage.delete("with");
}

/// Changes the image of a running pod, and of one whose pull failed.
fn pods_take_another_image(stage: &Stage) {
    let image = stage.containerd().serve_image("other");
    for (name, restarts) in [("without", 0), ("with", 1)] {
        let pod = format!("pod/{name}");
        stage.kubectl(&format!("set image {pod} main={image}"));
        stage.until(&pod, "to run in it", |pod| {
            is_running(pod) && first(pod)["restartCount"] == restarts
        });
        assert_eq!(stage.exec(name, "main", "cat /etc/issue"), "other");
    }
}

fn dead_sandbox_fails_pod(stage: &Stage) {
    let containerd = stage.containerd();
    let pod = stage.until("pod/with", "to run", is_running);
    let own = first(&pod)["containerID"].as_str().expect("an id");
    let mut all = until("only this pod to be there", || {
        let all = containerd.containers();
        holds(all.len() == 2, || format!("{all:?}")).map(|()| all)
    });
    all.sort_by_key(|id| own.ends_with(id));
    for id in all {
        containerd.ctr(&["tasks", "kill", "--signal", "KILL", &id]);
    }
    stage.until_phase("pod/with", "Failed");
}

fn huge_page_volume(stage: &Stage) {
    let limits = json!({ "limits": { "memory": "32Mi", "hugepages-2Mi": "4Mi" } });
    let mut main = container("main", "", limits);
    main["volumeMounts"] = json!([{ "name": "pages", "mountPath": "/pages" }]);
    let mut pod = pod("pages", &[main]);
    pod["spec"]["volumes"] = json!([{ "name": "pages", "emptyDir": { "medium": "HugePages" } }]);
    stage.run(&pod);
    let script = "busybox fallocate -l 4194304 /pages/all && grep /pages /proc/mounts";
    let mount = stage.exec("pages", "main", script);
    assert!(
        mount.contains("hugetlbfs") && mount.contains("pagesize=2M"),
        "{mount}"
    );
    stage.delete("pages");
}

#[test]
fn manifests_suffice_on_oldest_kubernetes() {
    manifests_suffice(OLDEST);
}

#[test]
fn manifests_suffice_on_newest_kubernetes() {
    manifests_suffice(NEWEST);
}

fn manifests_suffice(release: &str) {
    let pages = Pages::more(4);
    // Only an agent with the whole machine offers huge pages.
    let Some(mut stage) = Stage::with_kubernetes(release, Site::new(), &[]) else {
        return;
    };
    let token = check_lists_missing_permissions(&stage);
    restart_with_in_cluster_config(&mut stage, &token);
    pull_secret_is_used(&stage);
    match pages {
        Some(_) => huge_page_volume(&stage),
        None => skip("huge pages of 2 MiB that can be set aside"),
    }
    let log = stage.site.daemon("kube").log();
    assert!(!log.contains("forbidden"), "{log}");
}
