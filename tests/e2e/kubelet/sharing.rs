//! A StatefulSet, a Deployment and a batch array share two nodes, and each owner reclaims its part.
//!
//! Every pod and task requests 0.45 CPUs, so the nodes hold eight in addition to the cluster's DNS.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::bed::{Bed, Options, TIMEOUT, condition, container};
use super::gangs::runs;
use crate::support::{holds, within};

const GRACE: Duration = Duration::from_secs(15);

/// A victim is killed at most 10 s after the grace. The rest is for a loaded machine.
const SLACK: Duration = Duration::from_secs(30);

pub(super) const SERVE: &str =
    "mkdir -p /tmp/www; echo hello >/tmp/www/index.html; httpd -p 8080 -h /tmp/www";

pub(super) const FETCH: &str = "wget -qO- http://front.web.svc.cluster.local";

pub(super) const SERVICE: &str = "apiVersion: v1
kind: Service
metadata: {name: front, namespace: web}
spec: {selector: {app: front}, ports: [{port: 80, targetPort: 8080}]}";

pub(super) fn deployment(namespace: &str, name: &str, replicas: u32, script: &str) -> Value {
    let main = container("main", script, json!({ "requests": { "cpu": "450m" } }));
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": { "namespace": namespace, "name": name },
        "spec": {
            "replicas": replicas,
            "selector": { "matchLabels": { "app": name } },
            "template": { "metadata": { "labels": { "app": name } }, "spec": { "containers": [main] } },
        },
    })
}

pub(super) fn until_ready(bed: &Bed, workload: &str, replicas: u32) {
    bed.until(workload, "to be ready", |it| {
        it["status"]["readyReplicas"] == replicas
    });
}

pub(super) fn until_served(bed: &Bed, client: &str) {
    let page = within(TIMEOUT, "the Service", || {
        bed.try_kubectl(&format!("exec {client} -- {FETCH}"))
    });
    assert_eq!(page, "hello");
}

/// Waits until `batch`, `web` and `lab` have this many tasks.
fn shares(bed: &Bed, timeout: Duration, expected: [usize; 3]) {
    let begun = Instant::now();
    within(timeout, &format!("shares of {expected:?}"), || {
        let tasks = bed.site.json(&["task", "list"]);
        let running = || tasks.items().iter().filter(|it| runs(it));
        let found =
            ["batch", "web", "lab"].map(|role| running().filter(|it| it["role"] == role).count());
        holds(found == expected, || {
            format!("{found:?}\n{}", bed.kubectl("get pods -A -o wide"))
        })
    });
    eprintln!("shares of {expected:?} after {:.1?}", begun.elapsed());
}

fn guarantee(bed: &Bed, role: &str, cpus: &str) {
    let terms = format!("--reclaim=guarantee --grace={}s", GRACE.as_secs());
    bed.site
        .cli(&format!("quota set {role} --guarantee=cpu={cpus} {terms}"))
        .done();
}

fn submit_array(bed: &Bed) -> String {
    let job = bed
        .site
        .cli("submit --array=0-7 --cpus=0.45 --memory=16MiB -- sleep 10000");
    job.done().trim().to_owned()
}

#[test]
fn namespaces_and_batch_reclaim_guarantees() {
    let Some(bed) = Bed::start(Options {
        services: true,
        kube_flags: &["--namespace", "web=web", "--namespace", "lab=lab"],
        ..Options::default()
    }) else {
        return;
    };
    guarantee(&bed, "web", "1.8");
    pods_reclaim_from_batch(&bed);
    // Until here batch owns nothing: its owned tasks could keep the pods off the node of their volumes.
    guarantee(&bed, "batch", "1.8");
    batch_reclaims_from_pods(&bed);
    namespaces_reclaim_from_each_other(&bed);
    let events = bed.kubectl("get events -A");
    assert!(
        !events.contains("OutOf"),
        "a kubelet rejected a pod: {events}"
    );
}

fn pods_reclaim_from_batch(bed: &Bed) {
    let array = submit_array(bed);
    // Both volumes are on one node, so only preemption there helps.
    bed.local_volume("a", "n2");
    bed.local_volume("b", "n2");
    bed.apply(SERVICE);
    shares(bed, TIMEOUT, [8, 0, 0]);

    let mut db = deployment("web", "db", 2, "");
    db["kind"] = "StatefulSet".into();
    db["spec"]["podManagementPolicy"] = "Parallel".into();
    db["spec"]["template"]["spec"]["containers"][0]["volumeMounts"] =
        json!([{ "name": "data", "mountPath": "/data" }]);
    db["spec"]["volumeClaimTemplates"] = json!([{ "metadata": { "name": "data" }, "spec": {
        "storageClassName": "local", "accessModes": ["ReadWriteOnce"],
        "resources": { "requests": { "storage": "1Gi" } },
    }}]);
    bed.apply(db);
    bed.apply(deployment("web", "front", 2, SERVE));
    shares(bed, GRACE + SLACK, [4, 4, 0]);
    until_ready(bed, "-n web statefulset/db", 2);
    until_served(bed, "-n web db-0");
    for pod in ["db-0", "db-1"] {
        bed.exec(
            &format!("-n web {pod}"),
            &format!("echo {pod} >/data/owner"),
        );
    }
    bed.site.cli(&format!("batch cancel {array} --yes")).done();
}

/// The borrowers ignore SIGTERM, ask for an hour to stop, and their budget lets only two go.
fn batch_reclaims_from_pods(bed: &Bed) {
    // Unprotected pods would go before those that a budget protects.
    for app in ["db", "front"] {
        bed.kubectl(&format!(
            "-n web create pdb {app} --selector=app={app} --min-available=2"
        ));
    }
    let mut slow = deployment("web", "slow", 4, "trap '' TERM; sleep 10000");
    slow["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] = 3600.into();
    slow["spec"]["template"]["metadata"]["finalizers"] = json!(["example.com/keep"]);
    bed.apply(slow);
    bed.kubectl("-n web create pdb slow --selector=app=slow --min-available=2");
    bed.until("-n web pdb/slow", "to allow two", |it| {
        it["status"]["disruptionsAllowed"] == 2
    });
    bed.until("-n web quota/mete", "to show the loan", |it| {
        it["metadata"]["annotations"]["mete/borrowed"]
            .to_string()
            .contains("cpu=1800m")
    });

    let array = submit_array(bed);
    shares(bed, GRACE + SLACK, [4, 4, 0]);
    let pods = bed.get("-n web pods").expect("a list");
    let pods = pods["items"].as_array().expect("items").iter();
    let mut reasons: Vec<&str> = pods
        .filter_map(|it| condition(it, "DisruptionTarget")["reason"].as_str())
        .collect();
    reasons.sort_unstable();
    assert_eq!(
        reasons,
        [["EvictionByEvictionAPI"; 2], ["TerminationByMete"; 2]].concat()
    );
    until_served(bed, "-n web db-0");
    bed.kubectl("-n web delete pdb db front");
    bed.kubectl("-n web scale deployment/slow --replicas=0");
    bed.until("-n web deployment/slow", "to be empty", |it| {
        it["status"]["replicas"].is_null()
    });
    bed.site.cli(&format!("batch cancel {array} --yes")).done();
}

fn namespaces_reclaim_from_each_other(bed: &Bed) {
    guarantee(bed, "batch", "0");
    guarantee(bed, "lab", "1.8");
    bed.apply(deployment("lab", "train", 8, ""));
    shares(bed, TIMEOUT, [0, 4, 4]);
    guarantee(bed, "web", "0");
    guarantee(bed, "lab", "3.6");
    shares(bed, GRACE + SLACK, [0, 0, 8]);
    until_ready(bed, "-n lab deployment/train", 8);

    guarantee(bed, "lab", "1.8");
    guarantee(bed, "web", "1.8");
    shares(bed, GRACE + SLACK, [0, 4, 4]);
    until_ready(bed, "-n web statefulset/db", 2);
    for pod in ["db-0", "db-1"] {
        assert_eq!(bed.exec(&format!("-n web {pod}"), "cat /data/owner"), pod);
    }
    until_served(bed, "-n web db-1");
}
