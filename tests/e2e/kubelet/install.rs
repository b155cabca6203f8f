//! Installs mete in a running cluster from its image, with the manual's commands.

use std::time::Duration;

use mete_test_support::tool;
use serde_json::{Value, json};

use super::bed::{Bed, CONTROL, IMAGE, Options, TIMEOUT, container, is_running, pod};
use crate::support::command::Answer;
use crate::support::control_plane::{NEWEST, OLDEST};
use crate::support::{holds, within};

const APPLY: &str = "| kubectl apply -f -";

fn sh(bed: &Bed, script: &str) -> Answer {
    bed.sh(
        CONTROL,
        &format!(
            "cd {}; IMAGE=localhost/mete:test; {script}",
            bed.site.arg("")
        ),
    )
}

/// Repeats a script until it succeeds.
fn until_done(bed: &Bed, script: &str) -> String {
    within(TIMEOUT, script, || {
        let answer = sh(bed, script);
        let result = holds(answer.code == 0, || format!("{answer}\n{}", logs(bed)));
        result
            .map(|()| answer.stdout)
            .inspect_err(|_| std::thread::sleep(Duration::from_secs(2)))
    })
}

fn logs(bed: &Bed) -> String {
    let logs = "-n mete-system logs -l app.kubernetes.io/name=mete --all-containers --prefix --ignore-errors --tail=30";
    bed.try_kubectl(logs).unwrap_or_else(|error| error)
}

/// Runs the manual's code block that contains `text`.
fn follow_manual(bed: &Bed, text: &str) {
    let blocks = include_str!("../../../docs/pods.md").split("```");
    let block = blocks
        .filter_map(|it| it.strip_prefix("sh\n"))
        .find(|it| it.contains(text));
    for line in block.expect("a code block").replace("\\\n", "").lines() {
        // On a busy machine, these two can outlast the time limit of one command.
        if line.contains("rollout status") {
            until_done(bed, &format!("{line} --timeout=30s"));
        } else if line.contains("kubectl delete -f") {
            sh(bed, &line.replace("delete -f", "delete --wait=false -f")).done();
            until_done(bed, "! kubectl get namespace mete-system");
        } else {
            let answer = sh(
                bed,
                &line.replace("mete framework rm", "mete -y framework rm"),
            );
            assert_eq!(answer.code, 0, "{answer}\n{}", logs(bed));
        }
    }
}

/// Waits for the rollout and a passing check, and returns the check's table.
fn until_healthy(bed: &Bed) -> String {
    until_done(
        bed,
        "kubectl -n mete-system rollout status deployment/mete --timeout=30s",
    );
    until_done(bed, "mete kube check --timeout 20s")
}

fn sleeper(namespace: &str, name: &str, scheduler: &str) -> Value {
    let mut pod = pod(
        name,
        &[container(
            "main",
            "",
            json!({ "requests": { "cpu": "50m" } }),
        )],
    );
    pod["metadata"]["namespace"] = namespace.into();
    pod["spec"]["schedulerName"] = scheduler.into();
    pod
}

fn until_charged(bed: &Bed, pod: &Value, role: &str) {
    until_done(
        bed,
        &format!(
            "mete task list --role {role} -o json | grep {}",
            pod["metadata"]["uid"]
        ),
    );
}

/// The scheduler that a new pod gets, or its refusal.
fn admit(bed: &Bed, namespace: &str, overrides: &Value) -> String {
    let run = format!(
        "-n {namespace} run new --image={IMAGE} --dry-run=server --overrides='{overrides}'"
    );
    bed.try_kubectl(&format!("{run} -o jsonpath={{.spec.schedulerName}}"))
        .unwrap_or_else(|error| error)
}

fn load_images(bed: &Bed) {
    for program in ["mete", "kube-scheduler"] {
        let build = concat!(env!("CARGO_MANIFEST_DIR"), "/src/package/image");
        sh(
            bed,
            &format!("{build} bin/{program} {program} localhost/{program}:test image.tar"),
        )
        .done();
        bed.import(&bed.site.path("image.tar"));
    }
}

fn install(bed: &Bed) {
    load_images(bed);
    sh(bed, "mete kube manifests kubelet --image $IMAGE").stderr_has("mete token create framework");
    let token = "--token $(mete token create framework --name kubernetes --privileged)";
    sh(
        bed,
        &format!("mete kube manifests kubelet --image $IMAGE {token}"),
    )
    .stderr_has("--scheduler-image");
    let absent = sh(bed, "mete kube check --mode kubelet");
    assert!(
        absent.code != 0 && absent.stdout.contains(APPLY),
        "{absent}"
    );
    // The bed's own scheduler is not a pod, so this one only shows its image, as kubeadm's does.
    bed.namespace("kube-system");
    bed.kubectl(r#"-n kube-system run kube-scheduler --image=localhost/kube-scheduler:test --overrides='{"spec":{"schedulerName":"none"}}'"#);
    follow_manual(bed, "mete token create");
}

fn policy_leaves_other_pods_alone(bed: &Bed) {
    let owner = json!({ "apiVersion": "apps/v1", "kind": "DaemonSet", "name": "a", "uid": "a" });
    for (namespace, overrides, scheduler) in [
        ("default", json!({}), "default-scheduler"),
        (
            "web",
            json!({ "spec": { "nodeName": "n1" } }),
            "default-scheduler",
        ),
        (
            "web",
            json!({ "metadata": { "ownerReferences": [owner] } }),
            "default-scheduler",
        ),
        (
            "web",
            json!({ "spec": { "schedulerName": "third" } }),
            "third",
        ),
    ] {
        assert_eq!(admit(bed, namespace, &overrides), scheduler);
    }
    bed.kubectl("-n web label pod/old still=editable");
    let can_read =
        "kubectl auth can-i get secrets -n web --as system:serviceaccount:mete-system:mete";
    assert_eq!(sh(bed, can_read).stdout.trim(), "no");
}

/// Runs `fault` on the active framework's node, with its process ID in `$pid`, and waits for an
/// election and a passing check. Returns whether another pod is active then.
fn recover_from(bed: &Bed, fault: &str) -> bool {
    let lease = "-n mete-system lease/scheduler-mete";
    let holder = |lease: &Value| {
        Some(
            lease["spec"]["holderIdentity"]
                .as_str()?
                .split_once('_')?
                .0
                .to_owned(),
        )
    };
    let before = bed.get(lease).expect("a Lease");
    let active = holder(&before).expect("a leader");
    let pod = bed
        .get(&format!("-n mete-system pod/{active}"))
        .expect("its pod");
    let id = &pod["status"]["initContainerStatuses"][0]["containerID"];
    let pid = format!("pid=$(ctr tasks list | grep $(basename {id}) | awk '{{print $2}}')");
    bed.sh(
        pod["spec"]["nodeName"].as_str().expect("a node"),
        &format!("{pid}; {fault}"),
    )
    .done();
    bed.until(lease, "to be acquired again", |it| {
        holder(it).is_some() && it["spec"]["holderIdentity"] != before["spec"]["holderIdentity"]
    });
    until_healthy(bed);
    holder(&bed.get(lease).expect("a Lease")).is_some_and(|it| it != active)
}

/// The new pods have only the stored credentials, and wait for their new role.
fn map_other_namespaces(bed: &Bed) {
    bed.namespace("team-a");
    bed.kubectl("-n mete-system delete secret mete-token");
    sh(bed, &format!("METE_MASTER=127.0.0.1:7443 mete kube manifests kubelet --namespace 'team-*=teams' {APPLY}")).done();
    let stalled = sh(bed, "mete kube check");
    assert!(
        stalled.code != 0 && stalled.stdout.contains("mete quota set teams"),
        "{stalled}"
    );
    sh(bed, "mete quota set teams").done();
    assert!(until_healthy(bed).contains("policy for team-*"));
    assert_eq!(admit(bed, "web", &json!({})), "default-scheduler");
    until_charged(bed, &bed.run(&sleeper("team-a", "a", "mete")), "teams");
}

fn replace_revoked_credentials(bed: &Bed) {
    sh(bed, "mete access rm framework:kubernetes --yes").done();
    let token = "$(mete token create framework --name kubernetes --privileged)";
    sh(
        bed,
        &format!("mete kube manifests kubelet --token {token} {APPLY}"),
    )
    .done();
    assert!(until_healthy(bed).contains("policy for web"));
}

/// Installs mete, calls `meanwhile`, and removes it.
fn install_and_remove(kubernetes: &str, meanwhile: impl Fn(&Bed)) {
    let options = Options {
        kubernetes,
        secure: true,
        agent_flags: &[],
        services: true,
        framework: false,
        ..Options::newest()
    };
    let Some(bed) = Bed::start(options) else {
        return;
    };
    bed.namespace("web");
    let old = bed.run(&sleeper("web", "old", "default-scheduler"));
    install(&bed);
    let new = bed.run(&sleeper("web", "new-one", "default-scheduler"));
    assert_eq!(new["spec"]["schedulerName"], "mete");
    for pod in [&old, &new] {
        until_charged(&bed, pod, "web");
    }
    policy_leaves_other_pods_alone(&bed);
    meanwhile(&bed);
    let logs = logs(&bed);
    assert!(!logs.contains("forbidden"), "{logs}");

    follow_manual(&bed, "mete framework rm");
    bed.run(&sleeper("web", "later", "default-scheduler"));
    for before in [old, new] {
        let after = bed
            .get(&format!("-n web pod {}", before["metadata"]["name"]))
            .expect("the pod");
        let id = "/status/containerStatuses/0/containerID";
        assert!(
            is_running(&after) && after.pointer(id) == before.pointer(id),
            "{after}"
        );
    }
}

#[test]
fn mutating_policy_on_newest_kubernetes() {
    install_and_remove(NEWEST, |bed| {
        // The active pod saves its copy whenever the Secret differs, as after a renewal.
        let secret = "-n mete-system secret/mete-credentials";
        bed.kubectl(&format!(
            r#"patch {secret} --patch '{{"data":{{"masters":null}}}}'"#
        ));
        // The restarted scheduler competes with the standby, so either pod may win.
        recover_from(bed, "kill -STOP $pid");
        bed.until(secret, "to be saved", |it| {
            it["data"]["masters"].is_string()
        });
        map_other_namespaces(bed);
    });
}

#[test]
fn webhook_on_oldest_kubernetes() {
    install_and_remove(OLDEST, |bed| {
        // Cuts the pod off from the master, but not from the API server's Service address.
        let cut = format!("nsenter --net --target $pid ip route add blackhole {CONTROL}");
        assert!(recover_from(bed, &cut), "the standby takes over");
        replace_revoked_credentials(bed);
    });
}

#[test]
fn open_cluster_needs_no_token() {
    let options = Options {
        nodes: 1,
        services: true,
        framework: false,
        ..Options::default()
    };
    let Some(bed) = Bed::start(options) else {
        return;
    };
    load_images(&bed);
    let manifests = "mete kube manifests kubelet --image $IMAGE --scheduler-image localhost/kube-scheduler:test";
    sh(&bed, &format!("{manifests} --master 127.0.0.1:7443")).stderr_has("pods cannot reach");
    sh(
        &bed,
        &format!("{manifests} --scheduler-name shared --namespace '*=batch' {APPLY}"),
    )
    .done();
    assert!(until_healthy(&bed).contains("pods get schedulerName: shared"));
    assert_eq!(admit(&bed, "kube-system", &json!({})), "default-scheduler");
}

fn webhook_changes_jobs_and_plugins(bed: &Bed, upgrade: &str) {
    sh(
        bed,
        &format!("{upgrade} --set 'queues.default/fast=web,shareGpus={{n*}}'"),
    )
    .done();
    until_healthy(bed);
    let created = |object: Value| {
        sh(
            bed,
            &format!("kubectl create --dry-run=server -o yaml -f - <<'EOF'\n{object}\nEOF"),
        )
        .done()
    };
    let mut pod = sleeper("default", "plugin", "default-scheduler");
    pod["spec"]["restartPolicy"] = "Never".into();
    let job = json!({
              "apiVersion": "batch/v1", "kind": "Job", "metadata": { "name": "a", "labels": { "mete/queue": "fast" } },
              "spec": { "template": { "spec": pod["spec"] } },
    });
    assert!(created(job).contains("schedulerName: mete"));
    pod["spec"]["containers"][0]["name"] = "nvidia-device-plugin".into();
    pod["spec"]["volumes"] = json!([{ "name": "a", "emptyDir": {} }, { "name": "b", "hostPath": { "path": "/var/lib/kubelet/device-plugins" } }]);
    for (node, is_shared) in [("n1", true), ("other", false)] {
        let term = json!({ "matchFields": [{ "key": "metadata.name", "operator": "In", "values": [node] }] });
        pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
            json!({ "nodeSelectorTerms": [term] });
        assert_eq!(
            created(pod.clone()).contains("/var/lib/kubelet/mete/device-plugins"),
            is_shared
        );
    }
}

#[test]
fn chart_on_oldest_kubernetes() {
    let options = Options {
        kubernetes: OLDEST,
        nodes: 1,
        secure: true,
        services: true,
        framework: false,
        ..Options::newest()
    };
    let Some((helm, bed)) = tool("helm/bin/helm").and_then(|it| Some((it, Bed::start(options)?)))
    else {
        return;
    };
    std::os::unix::fs::symlink(helm, bed.site.path("bin/helm")).expect("writable");
    load_images(&bed);
    bed.namespace("web");
    sh(&bed, "mete quota set web").done();
    let chart = concat!(env!("CARGO_MANIFEST_DIR"), "/src/package/chart");
    let values = format!(
        "image=$IMAGE,schedulerImage=localhost/kube-scheduler:test,masters={{{CONTROL}:7443}},namespaces.web=web"
    );
    let token = "token=$(mete token create framework --name kubernetes --privileged)";
    let helm = "HOME=$PWD helm -n kube-system";
    sh(
        &bed,
        &format!("{helm} install mete {chart} --set \"{values}\" --set-literal \"{token}\""),
    )
    .done();
    until_done(
        &bed,
        "kubectl -n mete-system get pods -l mete/placeholder=owned | grep Running",
    );
    assert!(until_healthy(&bed).contains("nodes with one: 1"));
    until_charged(
        &bed,
        &bed.run(&sleeper("web", "a", "default-scheduler")),
        "web",
    );

    for (command, state) in [("cordon", "deactivated"), ("uncordon", "ready")] {
        bed.kubectl(&format!("{command} n1"));
        until_done(&bed, &format!("mete node list | grep ' {state} '"));
    }

    // The upgrade keeps the certificate that the pods have entered.
    sh(
        &bed,
        &format!("{helm} upgrade mete {chart} --reuse-values --set replacedSchedulers={{volcano}}"),
    )
    .done();
    until_healthy(&bed);
    let volcano = json!({ "spec": { "schedulerName": "volcano" } });
    assert_eq!(admit(&bed, "web", &volcano), "mete");

    webhook_changes_jobs_and_plugins(&bed, &format!("{helm} upgrade mete {chart} --reuse-values"));

    bed.kubectl("-n mete-system scale deployment/mete --replicas=0");
    within(TIMEOUT, "the webhook to be down", || {
        let answer = admit(&bed, "web", &json!({}));
        holds(answer.contains("failed calling webhook"), || answer)
    });
    bed.run(&sleeper("default", "b", "default-scheduler"));
    sh(&bed, &format!("{helm} uninstall mete")).done();
    until_done(&bed, "! kubectl get namespace mete-system");
    until_done(&bed, "! kubectl -n web get resourcequota mete");
    bed.run(&sleeper("web", "c", "default-scheduler"));
}
