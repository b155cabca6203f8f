//! The ledger follows the kubelet's pods, and mete binds only what the kubelet admits.

use serde_json::{Value, json};

use super::bed::{Bed, Options, TIMEOUT, condition, container, is_running, pod};
use super::sharing::{deployment, until_ready};
use crate::support::{holds, within};

fn runs(bed: &Bed) -> Vec<Value> {
    let tasks = bed.site.json(&["task", "list", "--framework=kubernetes"]);
    tasks
        .items()
        .iter()
        .filter(|it| it["ended"].is_null())
        .cloned()
        .collect()
}

/// Waits until exactly the live pods have a run, each on its node.
pub(super) fn until_ledger_matches(bed: &Bed) {
    within(TIMEOUT, "the ledger to match the pods", || {
        let live = "spec.nodeName!=,status.phase!=Failed,status.phase!=Succeeded";
        let pods = bed.get(&format!("pods -A --field-selector={live}"))?;
        let pods = pods["items"].as_array().expect("items").iter().map(|it| {
            let node = bed
                .site
                .node(it["spec"]["nodeName"].as_str().expect("a node"));
            json!([it["metadata"]["uid"], node, "RUNNING"]).to_string()
        });
        let runs = runs(bed)
            .into_iter()
            .filter(|it| it["labels"]["pod"].is_string());
        let runs = runs.map(|it| json!([it["task"], it["node"], it["phase"]]).to_string());
        let (mut pods, mut runs): (Vec<_>, Vec<_>) = (pods.collect(), runs.collect());
        pods.sort();
        runs.sort();
        holds(pods == runs, || format!("pods: {pods:?}\nruns: {runs:?}"))
    });
}

/// Waits for the run with this label and CPU.
fn run_with(bed: &Bed, (label, value): (&str, &str), cpu_milli: u32) -> Value {
    within(
        TIMEOUT,
        &format!("a run for {value} of {cpu_milli}m"),
        || {
            let all = runs(bed);
            let found = all.iter().find(|it| {
                it["labels"][label] == value && it["resources"]["cpu_milli"] == cpu_milli
            });
            found.cloned().ok_or_else(|| json!(all).to_string())
        },
    )
}

fn team_pod(name: &str, resources: Value) -> Value {
    let mut pod = pod(name, &[container("main", "", resources)]);
    pod["metadata"]["namespace"] = "team-a".into();
    pod
}

fn cpu(amount: &str) -> Value {
    json!({ "requests": { "cpu": amount } })
}

fn until_refused(bed: &Bed, name: &str, why: &str) {
    bed.until(&format!("-n team-a pod/{name}"), why, |it| {
        condition(it, "PodScheduled").to_string().contains(why)
    });
}

#[test]
fn ledger_tracks_pod_lifecycle() {
    let Some(mut bed) = Bed::start(Options {
        nodes: 1,
        framework: false,
        kubelet_settings: "maxPods: 6\nsystemReserved: {cpu: 200m}",
        ..Options::default()
    }) else {
        return;
    };
    bed.namespace("team-a");
    let fixed = pod("static", &[container("main", "", cpu("50m"))]);
    std::fs::write(
        bed.node_path("n1", "/etc/kubernetes/manifests/a.json"),
        fixed.to_string(),
    )
    .expect("writable");
    bed.run(&team_pod("older", cpu("100m")));
    bed.start_framework(&["--namespace", "team-*=teams"]);
    assert_eq!(run_with(&bed, ("pod", "older"), 100)["role"], "teams");
    assert!(run_with(&bed, ("pod", "static-n1"), 50)["labels"]["mete/node-overhead"].is_string());
    run_with(&bed, ("mete/node-overhead", "kubelet-reserved"), 200);

    follows_resizes(&bed);
    respects_kubelet_admission(&bed);
    retries_when_quota_frees(&mut bed);
    ends_runs_and_pods_together(&bed);

    let removed = bed.site.cli("framework rm kubernetes --yes").done();
    assert!(removed.contains("tasks to release"), "{removed:?}");
    bed.site.daemon("kube").wait();
    let older = bed.get("-n team-a pod/older").expect("the pod");
    assert!(
        is_running(&older) && older["metadata"]["deletionTimestamp"].is_null(),
        "{older}"
    );
    assert_eq!(
        condition(&bed.get("node/n1").expect("the Node"), "Ready")["status"],
        "True"
    );
}

fn follows_resizes(bed: &Bed) {
    for milli in [600, 150] {
        let patch = json!({ "spec": { "containers": [{ "name": "main", "resources": cpu(&format!("{milli}m")) }] } });
        bed.kubectl(&format!(
            "-n team-a patch pod/older --subresource=resize -p '{patch}'"
        ));
        run_with(bed, ("pod", "older"), milli);
    }
}

fn respects_kubelet_admission(bed: &Bed) {
    bed.apply(deployment("team-a", "burst", 12, ""));
    until_ready(bed, "-n team-a deployment/burst", 3);
    bed.apply(team_pod(
        "odd",
        json!({ "limits": { "example.com/Odd_Name": 1 } }),
    ));
    until_refused(bed, "odd", "Insufficient example.com/Odd_Name");
    let advertised = json!({ "status": { "capacity": { "example.com/Odd_Name": 1 } } });
    bed.kubectl(&format!(
        "patch node/n1 --subresource=status -p '{advertised}'"
    ));
    bed.until("-n team-a pod/odd", "to run", is_running);
    bed.apply(team_pod("seventh", json!({})));
    until_refused(bed, "seventh", "Too many pods");
    bed.kubectl("-n team-a delete deployment/burst pod/odd --cascade=foreground");
    bed.until("-n team-a pod/seventh", "to run", is_running);
    let events = bed.kubectl("get events -A");
    assert!(
        !events.contains("OutOf") && !events.contains("Binding rejected"),
        "{events}"
    );
}

/// Nothing changes in Kubernetes, so the scheduler would wait five minutes by itself.
fn retries_when_quota_frees(bed: &mut Bed) {
    bed.site.cli("quota set teams --limit=cpu=0.5").done();
    bed.apply(team_pod("limited", cpu("500m")));
    until_refused(bed, "limited", "1 QUOTA_LIMIT");
    bed.site.restart("kube");
    bed.until("-n team-a pod/limited", "to be retried", |it| {
        it["metadata"]["annotations"]["mete/retry"].is_string()
    });
    until_refused(bed, "limited", "1 QUOTA_LIMIT");
    bed.site.cli("quota set teams --limit=cpu=2").done();
    bed.until("-n team-a pod/limited", "to run", is_running);
}

fn ends_runs_and_pods_together(bed: &Bed) {
    let mut brief = team_pod("brief", json!({}));
    brief["spec"]["containers"][0]["command"] = json!(["true"]);
    brief["spec"]["restartPolicy"] = "Never".into();
    bed.apply(brief);
    let run = run_with(bed, ("pod", "limited"), 500);
    bed.site
        .cli(&format!(
            "task kill {} --yes",
            run["task"].as_str().expect("a name")
        ))
        .done();
    bed.kubectl("-n team-a wait --for=delete pod/limited --timeout=60s");
    bed.until("-n team-a pod/brief", "to finish", |it| {
        it["status"]["phase"] == "Succeeded"
    });
    until_ledger_matches(bed);
    let why = bed.sh(super::bed::CONTROL, "mete why pod team-a/brief");
    assert!(why.code == 0 && !why.stdout.contains("killed"), "{why:?}");
}
