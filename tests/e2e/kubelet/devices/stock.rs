//! Quota holds for GPUs whose vendor's software is installed as usual, on one node with eight.

use mete_test_support::tool_path;
use serde_json::{Value, json};

use super::fixture::{Fixture, GPU, PLUGIN, poll};
use crate::kubelet::bed::{Bed, CONTROL, IMAGE, Options, container, is_running, pod};
use crate::kubelet::gangs::until_tasks;

use crate::support::holds;

const TEAMS: [&str; 2] = ["--namespace=a=a", "--namespace=b=b"];

pub(super) fn start(options: Options<'_>, flags: &[&str]) -> Option<Fixture> {
    let node = Fixture::start_with(Options {
        kube_flags: &[&TEAMS, flags].concat(),
        ..options
    })?;
    for role in ["a", "b", "batch"] {
        quota(&node.bed, &format!("{role} --grace 1s --reclaim guarantee"));
    }
    Some(node)
}

pub(super) fn quota(bed: &Bed, line: &str) {
    bed.site.cli(&format!("quota set {line}")).done();
}

/// NVIDIA's plugin under the names and with the volume that the GPU operator gives it. The bed has no
/// image of it, so it runs from the node's root.
fn install_plugin(bed: &Bed, flags: &str) {
    let plugin = tool_path(PLUGIN).canonicalize().expect("the plugin");
    bed.apply(format!(
        r#"apiVersion: apps/v1
kind: DaemonSet
metadata: {{name: nvidia-device-plugin-daemonset, namespace: default}}
spec:
  selector: {{matchLabels: {{app: plugin}}}}
  template:
    metadata: {{labels: {{app: plugin}}}}
    spec:
      priorityClassName: system-node-critical
      terminationGracePeriodSeconds: 2
      containers:
      - name: nvidia-device-plugin
        image: {IMAGE}
        imagePullPolicy: Never
        command: [sh, -c, "exec busybox chroot /host {} --driver-root-ctr-path=/ --pass-device-specs {flags}"]
        securityContext: {{privileged: true}}
        volumeMounts:
        - {{name: root, mountPath: /host}}
        - {{name: device-plugin, mountPath: /host/var/lib/kubelet/device-plugins}}
      volumes:
      - {{name: root, hostPath: {{path: /}}}}
      - {{name: device-plugin, hostPath: {{path: /var/lib/kubelet/device-plugins}}}}"#,
        plugin.display()
    ));
}

/// A Deployment `work` whose pods have this spec.
fn deploy(bed: &Bed, namespace: &str, replicas: usize, spec: &Value) {
    let labels = json!({ "app": "work" });
    bed.apply(json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": "work", "namespace": namespace },
        "spec": { "replicas": replicas, "selector": { "matchLabels": labels }, "template": { "metadata": { "labels": labels }, "spec": spec } },
    }));
}

fn requesting(resource: &str) -> Value {
    pod(
        "",
        &[container("main", "", json!({ "limits": { resource: 1 } }))],
    )["spec"]
        .take()
}

/// Waits until a role uses so many thousandths of a class, and so many of its pods run.
pub(super) fn until_used(bed: &Bed, role: &str, (class, milli): (&str, u64), pods: usize) {
    poll(
        &format!("{role} to use {milli} of {class} in {pods} pods"),
        || {
            let tasks = bed.site.json(&["task", "list", "--role", role]);
            let live = tasks.items().iter().filter(|it| it["ended"].is_null());
            let shares = live
                .filter_map(|it| it["resources"]["devices"].as_array())
                .flatten();
            let used: u64 = shares
                .filter(|it| it["class"] == class)
                .filter_map(|it| it["milli"].as_u64())
                .sum();
            let all = bed.get(&format!("-n {role} pods"))?;
            let running = all["items"]
                .as_array()
                .into_iter()
                .flatten()
                .filter(|it| is_running(it));
            holds((used, running.count()) == (milli, pods), || {
                tasks.0.to_string()
            })
        },
    );
}

/// Waits until `mete kube check` has a finding with this text, which passes or not.
pub(super) fn until_checked(bed: &Bed, flags: &str, (passes, text): (bool, &str)) {
    let line = format!(
        "mete kube check --mode kubelet {} {flags} -o json",
        TEAMS.join(" ")
    );
    poll(text, || {
        // The bed's scheduler holds no Lease, so only the findings on devices count.
        let answer = bed.sh(CONTROL, &line);
        let found: Value = serde_json::from_str(&answer.stdout).map_err(|_| answer.to_string())?;
        let status = if passes { "OK" } else { "FAIL" };
        let mut rows = found["items"]
            .as_array()
            .into_iter()
            .flatten()
            .map(Value::to_string);
        holds(
            rows.any(|it| it.contains(text) && it.contains(&format!("\"{status}\""))),
            || answer.to_string(),
        )
    });
}

pub(super) fn restart_framework(bed: &mut Bed, flags: &[&str]) {
    bed.site.kill("kube");
    bed.site.kill("scheduler");
    bed.start_framework(&[&TEAMS, flags].concat());
}

/// Each team's pods have one GPU of `class`. It ends with four of each team.
pub(super) fn limit_holds_and_owners_reclaim(bed: &Bed, spec: &Value, class: &str) {
    let until = |role, pods: usize| until_used(bed, role, (class, pods as u64 * 1000), pods);
    quota(bed, &format!("a --limit {class}=2"));
    deploy(bed, "a", 8, spec);
    until("a", 2);
    deploy(bed, "b", 6, spec);
    until("b", 6);
    until("a", 2);
    quota(bed, &format!("a --limit {class}=8 --guarantee gpu=6"));
    until("a", 6);
    quota(bed, "a --guarantee gpu=0");
    quota(bed, "b --guarantee gpu=4");
    until("b", 4);
    until("a", 4);
}

fn check_plugin(options: Options<'_>) {
    let Some(mut node) = start(options, &["--gpu-quota=false"]) else {
        return;
    };
    let (bed, spec) = (&mut node.bed, requesting(GPU));
    install_plugin(bed, "");
    quota(bed, "a --limit gpu=1");
    deploy(bed, "a", 2, &spec);
    until_used(bed, "a", ("kubelet-gpu/a100", 2000), 2);
    until_checked(bed, "", (false, "is counted as kubelet-gpu/a100"));

    quota(bed, "a --limit gpu=8");
    restart_framework(bed, &["--gpu-quota=true"]);
    until_used(bed, "a", ("gpu/a100", 2000), 2);
    until_checked(
        bed,
        "",
        (true, "8 of nvidia.com/gpu count as gpu/a100, for pods"),
    );
    let refused = bed
        .site
        .cli("submit --cpus 0.1 --memory 16MiB --gpus 1 -- true");
    assert!(refused.to_string().contains("only for pods"), "{refused}");
    bypass_is_charged_and_refused(bed, &spec);
    limit_holds_and_owners_reclaim(bed, &spec, "gpu/a100");
    quota(bed, "a --limit gpu/h100=1");
    until_checked(bed, "", (false, "no device counts as gpu/h100"));

    restart_framework(bed, &["--share-gpus=n*"]);
    until_checked(
        bed,
        "--share-gpus n1",
        (false, "still registers with the kubelet"),
    );
    bed.kubectl("delete pod -l app=plugin");
    node.wait_for_devices(GPU, 0);
    jobs_share_with_pods(&node);
}

fn bypass_is_charged_and_refused(bed: &Bed, spec: &Value) {
    quota(bed, "b --limit gpu=1");
    let mut pod = json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "bound", "namespace": "b" }, "spec": spec });
    pod["spec"]["nodeName"] = "n1".into();
    bed.run(&pod);
    until_used(bed, "b", ("gpu/a100", 1000), 1);
    pod["metadata"]["name"] = "more".into();
    poll("a refusal", || {
        let answer = bed.sh(
            CONTROL,
            &format!("kubectl create --dry-run=server -f - <<'EOF'\n{pod}\nEOF"),
        );
        holds(
            answer
                .stderr
                .contains("exceeds what the limit of its role leaves"),
            || answer.to_string(),
        )
    });
    bed.kubectl("-n b delete pod bound");
    quota(bed, "b --limit gpu=8");
}

/// The pods from before the plugin's restart stay charged until they are replaced.
pub(super) fn jobs_share_with_pods(node: &Fixture) {
    let bed = &node.bed;
    until_used(bed, "a", ("gpu/a100", 4000), 4);
    poll("one row for each GPU, with its pod's role", || {
        let rows = bed.site.json(&["node", "gpus"]);
        let is_right =
            |it: &Value| it["state"] == "held" && it["role"].is_string() && it["index"].is_string();
        holds(
            rows.items().len() == 8 && rows.items().iter().all(is_right),
            || rows.0.to_string(),
        )
    });
    // Otherwise, b could borrow a GPU before a's new pods exist.
    bed.kubectl("-n b scale deployment work --replicas=4");
    for team in ["a", "b"] {
        bed.kubectl(&format!("-n {team} delete pods --all"));
    }
    until_used(bed, "b", ("gpu/a100", 4000), 4);
    quota(bed, "batch --guarantee gpu=4");
    bed.site
        .cli("submit --array 1-4 --cpus 0.1 --memory 16MiB --gpus 1:a100 -- sleep 9999")
        .done();
    until_tasks(bed, "batch", 4);
    until_used(bed, "a", ("gpu/a100", 0), 0);
    quota(bed, "batch --guarantee gpu=1");
    quota(bed, "a --guarantee gpu=3");
    until_used(bed, "a", ("gpu/a100", 3000), 3);
    until_tasks(bed, "batch", 1);

    // The Node's count of GPUs lags behind, which must cost no grant.
    let attempts = bed.kubectl("-n a get pods -o jsonpath={..annotations.mete/attempt}");
    assert_eq!(attempts, "1 1 1");
}

#[test]
fn plugin_on_newest_kubernetes() {
    check_plugin(Options::newest());
}

#[test]
fn plugin_on_oldest_kubernetes() {
    check_plugin(Options::oldest());
}

/// Seven GPUs have four time slices each, and the eighth has three MIG instances.
#[test]
fn slices_are_fractions_and_mig_is_gpu() {
    let Some(mut node) = start(Options::default(), &[]) else {
        return;
    };
    node.gpus.set("7.mig", 3);
    let sharing = json!({ "timeSlicing": { "resources": [{ "name": GPU, "replicas": 4 }] } });
    let settings =
        json!({ "version": "v1", "flags": { "migStrategy": "mixed" }, "sharing": sharing });
    std::fs::write(
        node.bed.node_path("n1", "/var/lib/plugin.json"),
        settings.to_string(),
    )
    .expect("writable");
    install_plugin(&node.bed, "--config-file=/var/lib/plugin.json");
    let check = |bed: &Bed| {
        quota(bed, "a --limit gpu=1.5");
        quota(bed, "b --limit gpu=2");
        deploy(bed, "a", 7, &requesting(GPU));
        deploy(bed, "b", 3, &requesting("nvidia.com/mig-1g.10gb"));
        until_used(bed, "a", ("gpu/a100", 1500), 6);
        until_used(bed, "b", ("gpu/a100-1g-10gb", 2000), 2);
    };
    check(&node.bed);

    for team in ["a", "b"] {
        node.bed.kubectl(&format!(
            "-n {team} delete deployment work --cascade=foreground"
        ));
    }
    restart_framework(&mut node.bed, &["--share-gpus=n1"]);
    until_checked(
        &node.bed,
        "--share-gpus n1",
        (false, "still registers with the kubelet"),
    );
    node.bed.kubectl("delete pod -l app=plugin");
    node.wait_for_devices(GPU, 7);
    let job = node.submit("distinct", 7);
    assert_eq!(node.started("distinct").len(), 7);
    node.bed.site.cli(&format!("batch cancel {job}")).done();
    check(&node.bed);
    node.submit("rest", 5);
    let taken = node.started("rest");
    let seen = node.bed.sh(CONTROL, "for pod in $(kubectl -n a get pods --field-selector=status.phase=Running -o name); do kubectl -n a exec $pod -- sh -c 'echo $NVIDIA_VISIBLE_DEVICES'; done").done();
    assert!(
        seen.contains("GPU-") && taken.iter().all(|it| !seen.contains(it)),
        "{taken:?} {seen}"
    );
}
