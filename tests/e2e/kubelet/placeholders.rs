//! The cluster's own scheduler and `kubectl drain` see tasks, on two nodes of two CPUs each.

use mete_test_support::containers::PAUSE;
use serde_json::{Value, json};

use super::bed::{Bed, Options, TIMEOUT, condition, is_running};
use super::gangs::{sized, until_tasks};
use crate::support::{holds, within};

/// A pod that may only run on one node.
pub(super) fn on_node(node: &str, mut pod: Value) -> Value {
    pod["spec"]["nodeSelector"] = json!({ "kubernetes.io/hostname": node });
    pod
}

/// Submits a job that runs on one node until it is cancelled.
pub(super) fn submit_on(bed: &Bed, node: &str, cpus: &str) -> String {
    let node = bed.site.node(node);
    let line =
        format!("submit --cpus {cpus} --memory 16MiB --constraint node={node} -- sleep 9999");
    bed.site.cli(&line).done().trim().to_owned()
}

/// Waits until the CPU requests of `n2`'s running placeholders are these, the borrowed one first.
fn until_shown(bed: &Bed, expected: &str) {
    let get = "-n mete-system get pods --field-selector=spec.nodeName=n2,status.phase=Running \
               -o jsonpath={..containers[0].resources.requests.cpu}";
    within(TIMEOUT, &format!("placeholders of {expected}"), || {
        let found = bed.kubectl(get);
        holds(found == expected, || found)
    });
}

fn until_state(bed: &Bed, state: &str) {
    within(TIMEOUT, &format!("n2 to be {state}"), || {
        let node = bed.site.json(&["node", "show", &bed.site.node("n2")]);
        holds(node.one()["state"] == state, || node.0.to_string())
    });
}

/// The attempts of the batch tasks that have not ended and are not suspended.
pub(super) fn attempts(bed: &Bed) -> Vec<u64> {
    let tasks = bed.site.json(&["task", "list", "--framework=batch"]);
    let live = tasks.items().iter().filter(|it| it["ended"].is_null());
    let live = live.filter(|it| it["suspended_since"].is_null());
    live.filter_map(|it| it["attempt"].as_u64()).collect()
}

#[test]
fn on_newest_kubernetes() {
    check(Options::newest());
}

#[test]
fn on_oldest_kubernetes() {
    check(Options::oldest());
}

fn check(options: Options<'_>) {
    let flags = [
        "--namespace=web=web",
        "--cordon-grace=8s",
        "--cordon-taint=maintenance",
        "--placeholder-image",
        PAUSE,
    ];
    let Some(mut bed) = Bed::start(Options {
        kube_flags: &flags,
        ..options
    }) else {
        return;
    };
    bed.site.cli("quota set kubernetes --grace=8s").done();
    bed.site.cli("quota set batch --guarantee cpu=2").done();
    let job = submit_on(&bed, "n2", "1.75");
    owned_work_stays(&mut bed);
    borrowed_work_yields(&mut bed);
    pod_grows(&bed);
    owner_reclaims(&bed);
    taint_keeps_tasks_away(&bed);
    drain_waits(&bed);
    bed.site.cli(&format!("batch cancel --yes {job}")).done();
    short_tasks_cause_few_writes(&bed);
    let events = bed.kubectl("get events -A -o jsonpath={..reason}");
    assert!(
        !events.contains("OutOf"),
        "a kubelet rejected a pod: {events}"
    );
}

fn owned_work_stays(bed: &mut Bed) {
    until_shown(bed, "1750m");
    until_held(bed, "n2", "true false");
    until_held(bed, "n1", "true");
    bed.run(&on_node("n1", sized("first", "500m")));
    assert_eq!(bed.run(&sized("small", "100m"))["spec"]["nodeName"], "n1");
    bed.apply(on_node("n2", sized("large", "1500m")));
    bed.until("pod/large", "to be refused", |pod| {
        let message = condition(pod, "PodScheduled")["message"].to_string();
        message.contains("Insufficient cpu")
    });
    replacement_leaves_no_gap(bed);
    kubelet_restart_leaves_no_gap(bed);
    assert_eq!(
        bed.get("pod/large").expect("a pod")["spec"]["nodeName"],
        Value::Null
    );
    assert_eq!(attempts(bed), [1]);
    bed.kubectl("delete pod first small large");
}

/// Waits for the values of a node's annotations for Karpenter, if any, and the cluster autoscaler.
fn until_held(bed: &Bed, node: &str, expected: &str) {
    let get = format!(
        r"-n mete-system get pods --field-selector=spec.nodeName={node} -o 'jsonpath={{..annotations.karpenter\.sh/do-not-disrupt}} {{..annotations.cluster-autoscaler\.kubernetes\.io/safe-to-evict}}'"
    );
    within(TIMEOUT, &format!("the annotations {expected}"), || {
        let found = bed.kubectl(&get);
        holds(found == expected, || found)
    });
}

fn kubelet_restart_leaves_no_gap(bed: &mut Bed) {
    let names = |bed: &Bed| {
        bed.kubectl("-n mete-system get pods --field-selector=spec.nodeName=n2 -o name")
    };
    let old = names(bed);
    bed.site.restart("kubelet-n2");
    within(TIMEOUT, "a successor", || {
        let now = names(bed);
        holds(!now.contains(&old), || now)
    });
    until_shown(bed, "1750m");
}

/// The rest of the node is taken, so the new placeholder has no room beside the old one.
fn replacement_leaves_no_gap(bed: &Bed) {
    bed.run(&on_node("n2", sized("rest", "250m")));
    for _ in 0..2 {
        bed.kubectl("-n mete-system delete pods --all");
        until_shown(bed, "1750m");
    }
    bed.kubectl("delete pod rest");
}

/// The pod does not need the framework to get its node.
fn borrowed_work_yields(bed: &mut Bed) {
    bed.site.cli("quota set batch --guarantee cpu=0").done();
    until_shown(bed, "1750m 1m");
    bed.site.kill("kube");
    bed.run(&on_node("n2", sized("large", "1500m")));
    bed.site.restart("kube");
    within(TIMEOUT, "a warning", || {
        let status = bed.site.cli("status").to_string();
        holds(status.contains("is overcommitted"), || status)
    });
    until_tasks(bed, "batch", 0);
    assert!(is_running(&bed.get("pod/large").expect("the pod")));
    bed.kubectl("delete pod large");
    until_shown(bed, "1750m 1m");
}

fn pod_grows(bed: &Bed) {
    bed.run(&on_node("n2", sized("growing", "100m")));
    let patch = r#"{"spec":{"containers":[{"name":"main","resources":{"requests":{"cpu":"1"}}}]}}"#;
    bed.kubectl(&format!(
        "patch pod growing --subresource resize --patch '{patch}'"
    ));
    until_tasks(bed, "batch", 0);
    bed.kubectl("delete pod growing");
    until_shown(bed, "1750m 1m");
}

fn owner_reclaims(bed: &Bed) {
    bed.site
        .cli("quota set web --guarantee cpu=2 --grace=1s")
        .done();
    for name in ["a1", "a2"] {
        let mut pod = on_node("n2", super::gangs::member(name, "2", "900m"));
        pod["metadata"]["namespace"] = "web".into();
        bed.apply(pod);
    }
    for name in ["a1", "a2"] {
        bed.until(&format!("-n web pod/{name}"), "to run", is_running);
    }
    bed.kubectl("-n web delete pod a1 a2");
    until_tasks(bed, "batch", 1);
}

fn taint_keeps_tasks_away(bed: &Bed) {
    let before = attempts(bed);
    bed.kubectl("taint node n2 other:NoSchedule maintenance:NoSchedule");
    until_state(bed, "deactivated");
    bed.kubectl("taint node n2 maintenance-");
    until_state(bed, "ready");
    bed.kubectl("taint node n2 other-");
    assert_eq!(attempts(bed), before);
}

fn drain_waits(bed: &Bed) {
    let before = attempts(bed);
    bed.kubectl("cordon n2");
    until_state(bed, "deactivated");
    let tickets = bed.site.cli("ticket list --all").done();
    assert!(!tickets.contains("DRAIN"), "{tickets}");
    assert_eq!(attempts(bed), before);
    bed.kubectl("drain n2");
    assert_eq!(attempts(bed), [0; 0]);
    for flags in ["", "--grace-period=0"] {
        bed.kubectl(&format!("drain n2 {flags}"));
        until_state(bed, "drained");
        bed.kubectl("uncordon n2");
        until_state(bed, "ready");
        until_shown(bed, "1750m 1m");
    }
}

fn short_tasks_cause_few_writes(bed: &Bed) {
    let writes = || -> u64 {
        let metrics = bed.kubectl("get --raw /metrics");
        let requests = metrics.lines().filter(|it| {
            let is_write = it.contains(r#"subresource="resize""#) || it.contains(r#"verb="POST""#);
            it.starts_with("apiserver_request_total")
                && it.contains(r#"resource="pods""#)
                && is_write
        });
        requests
            .filter_map(|it| it.rsplit(' ').next()?.parse::<u64>().ok())
            .sum()
    };
    let before = writes();
    let job = bed
        .site
        .cli("submit --array=1-300 --cpus=0.2 --memory=16MiB -- sleep 0.2")
        .done();
    bed.site.mete(&["batch", "wait", job.trim()]).done();
    until_shown(bed, "1m");
    let count = writes() - before;
    eprintln!("{count} writes for 300 tasks");
    assert!(before > 0 && count < 30, "{count} writes");
}

/// Another scheduler's Bindings cross the growth of the placeholders all the time.
fn check_crossings(options: Options<'_>) {
    let Some(bed) = Bed::start(Options {
        nodes: 1,
        kube_flags: &["--placeholder-image", PAUSE],
        ..options
    }) else {
        return;
    };
    let count = if mete_test_support::is_long() {
        500
    } else {
        40
    };
    bed.site
        .cli("submit --array=1-100000 --cpus=0.6 --memory=16MiB -- sleep 2")
        .done();
    let mut spec = sized("", "600m")["spec"].take();
    (spec["restartPolicy"], spec["containers"][0]["command"]) = ("Never".into(), json!(["true"]));
    bed.apply(json!({
        "apiVersion": "batch/v1", "kind": "Job", "metadata": { "name": "short" },
        "spec": { "parallelism": 3, "completions": count, "backoffLimit": 0, "template": { "spec": spec } },
    }));
    for done in (10..=count).step_by(10) {
        let job = bed.until("job/short", "to go on", |it| {
            it["status"]["succeeded"].as_u64() >= Some(done) || !it["status"]["failed"].is_null()
        });
        assert!(job["status"]["failed"].is_null(), "{job}");
    }
    let jobs = bed
        .site
        .json(&["task", "list", "--state=finished", "--framework=batch"]);
    assert!(!jobs.items().is_empty(), "no job ran beside the pods");
}

#[test]
fn no_pod_is_rejected_on_newest_kubernetes() {
    check_crossings(Options::newest());
}

#[test]
fn no_pod_is_rejected_on_oldest_kubernetes() {
    check_crossings(Options::oldest());
}
