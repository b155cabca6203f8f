//! Pods that others place, `mete why pod`, and drains in both directions, in a secure cluster.

use serde_json::{Value, json};

use super::bed::{Bed, CONTROL, Options, TIMEOUT, container, is_running, pod};
use crate::support::{holds, within};

const MASTERS_ONLY: &str = "KUBECONFIG=absent";

/// A pod of the mapped namespace `web`, or of another one with the default scheduler.
fn pod_in(namespace: &str, name: &str, cpu: &str) -> Value {
    let resources = json!({ "requests": { "cpu": cpu } });
    let mut pod = pod(name, &[container("main", "", resources)]);
    pod["metadata"]["namespace"] = namespace.into();
    if namespace == "web" {
        pod["spec"]["schedulerName"] = "mete".into();
    }
    pod
}

/// Waits until `mete why pod` prints all these words.
fn explains(bed: &Bed, pod: &str, words: &[&str]) {
    explains_with(bed, "", pod, words);
}

fn explains_with(bed: &Bed, environment: &str, pod: &str, words: &[&str]) {
    within(TIMEOUT / 3, &format!("{words:?} for {pod}"), || {
        let answer = bed.sh(CONTROL, &format!("{environment} mete why pod {pod}"));
        let text = format!("{}{}", answer.stdout, answer.stderr);
        holds(words.iter().all(|it| text.contains(it)), || text.clone())
    });
}

/// Waits for the node's state and its number of running batch tasks.
fn settles(bed: &Bed, state: &str, tasks: usize) {
    within(
        TIMEOUT,
        &format!("a {state} node with {tasks} tasks"),
        || {
            let nodes = bed.site.json(&["node", "list"]);
            let all = bed.site.json(&["task", "list", "--framework=batch"]);
            let running = all.items().iter().filter(|it| it["phase"] == "RUNNING");
            let found = (nodes.items()[0]["state"].as_str(), running.count());
            holds(found == (Some(state), tasks), || format!("{found:?}"))
        },
    );
}

fn is_cordoned(node: &Value) -> bool {
    node["spec"]["unschedulable"] == true
}

fn assert_untouched(bed: &Bed, pod: &str) {
    let pod = bed.get(pod).expect("the pod");
    assert!(
        is_running(&pod) && pod["metadata"]["deletionTimestamp"].is_null(),
        "{pod}"
    );
}

#[test]
fn overhead_explanations_and_drains() {
    let Some(mut bed) = Bed::start(Options {
        nodes: 1,
        secure: true,
        kube_flags: &["--namespace", "web=web", "--cordon-grace=1s"],
        ..Options::default()
    }) else {
        return;
    };
    submit_array(&bed);
    settles(&bed, "ready", 4);
    overhead(&bed);
    explanations(&bed);
    cordon(&mut bed);
    drain(&mut bed);
}

/// Fills the node as an ordinary user, since root may not submit jobs.
fn submit_array(bed: &Bed) {
    bed.sh("n1", "echo u1:x:4001:4001::/:/bin/sh >> /etc/passwd")
        .done();
    let token = bed.site.cli("token create -q user --name u1").done();
    let (token, home) = (token.trim(), bed.site.arg("u1"));
    let script = format!(
        "mete join {token} --state-dir {home} && cd / && METE_CREDENTIALS={home} \
         mete submit --array=0-3 --cpus=0.5 --memory=16MiB -- sleep 1000"
    );
    bed.sh(CONTROL, &script).done();
}

fn overhead(bed: &Bed) {
    bed.site.cli("quota set kubernetes --grace=1s").done();
    bed.run(&pod_in("default", "other", "400m"));
    settles(bed, "ready", 3);
    explains(bed, "other", &["node overhead", "granted"]);
}

fn explanations(bed: &Bed) {
    let owns = "quota set web --guarantee=cpu=0.5 --reclaim=guarantee --grace=1h";
    bed.site.cli(owns).done();
    bed.apply(pod_in("web", "owner", "500m"));
    explains_with(bed, MASTERS_ONLY, "web/owner", &["RECLAIMING"]);
    explains(bed, "web/owner", &["RECLAIMING", "the scheduler says"]);
    bed.kubectl("delete pod -n web owner");
    explains(bed, "web/owner", &["not found"]);
    explains_with(bed, MASTERS_ONLY, "web/owner", &["kubectl describe"]);

    bed.site.cli("quota set web --grace=1s").done();
    bed.run(&pod_in("web", "owner", "500m"));
    explains(bed, "web/owner", &["running", "granted 0.5 cpu"]);
    gang(bed);
    bed.apply(pod_in("web", "extra", "600m"));
    bed.site.cli("quota set web --limit=cpu=1").done();
    explains(bed, "web/extra", &["QUOTA_LIMIT"]);
    bed.kubectl("delete pod -n web extra");
    bed.apply(pod_in("default", "huge", "4000"));
    explains(bed, "huge", &["mete does not schedule", "Insufficient cpu"]);
}

fn gang(bed: &Bed) {
    let member = |name| {
        let mut pod = pod_in("web", name, "100m");
        pod["metadata"]["labels"] = json!({ "mete/gang": "pair", "mete/gang-size": "2" });
        pod
    };
    bed.apply(member("first"));
    explains(bed, "web/first", &["gang pair"]);
    bed.apply(member("second"));
    explains_with(
        bed,
        MASTERS_ONLY,
        "web/first",
        &["2 tasks must start together"],
    );
    bed.kubectl("delete pod -n web first second");
}

fn cordon(bed: &mut Bed) {
    bed.kubectl("cordon n1");
    settles(bed, "drained", 0);
    let cancel = format!("node drain {} --cancel", bed.site.node("n1"));
    bed.site.cli(&cancel).stderr_has("kubectl uncordon");
    let mut late = pod_in("default", "late", "50m");
    late["spec"]["nodeName"] = "n1".into();
    bed.run(&late);
    explains(bed, "late", &["node overhead"]);

    bed.site.kill("kube");
    bed.kubectl("uncordon n1");
    bed.site.restart("kube");
    settles(bed, "ready", 2);
    assert_untouched(bed, "-n web pod/owner");
}

fn drain(bed: &mut Bed) {
    let drain = format!("node drain {}", bed.site.node("n1"));
    bed.site
        .cli(&format!("{drain} --deadline=2s --wait"))
        .done();
    bed.until("node/n1", "to be cordoned", is_cordoned);
    bed.kubectl("wait --for=delete -n web pod/owner --timeout=60s");
    bed.kubectl("uncordon n1");
    bed.until("node/n1", "to be cordoned again", is_cordoned);
    settles(bed, "drained", 0);

    bed.site.kill("kube");
    bed.site.cli(&format!("{drain} --cancel")).done();
    bed.site.restart("kube");
    bed.until("node/n1", "to be uncordoned", |node| !is_cordoned(node));
    settles(bed, "ready", 3);
    assert_untouched(bed, "pod/other");

    bed.kubectl("drain n1 --force");
    settles(bed, "drained", 0);
    bed.site.cli(&drain).done();
    bed.site.cli(&format!("{drain} --cancel")).done();
    settles(bed, "drained", 0);
    assert!(is_cordoned(&bed.get("node/n1").expect("the Node")));
}
