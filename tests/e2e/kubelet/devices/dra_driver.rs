//! Quota holds for the GPUs of NVIDIA's DRA driver, and jobs can share them.

use mete_test_support::tool_path;
use serde_json::{Value, json};

use super::fixture::{Fixture, GPU, gpu_pod, poll};
use super::stock::{
    jobs_share_with_pods, limit_holds_and_owners_reclaim, quota, restart_framework, start,
    until_checked, until_used,
};
use crate::kubelet::bed::{Bed, Options, container, pod};
use crate::kubelet::gangs::until_tasks;
use crate::support::{COVER, holds};

const DRIVER: &str = "gpu.nvidia.com";

/// The driver wants to find `nvidia-smi`, but calls it only to configure sharing.
fn start_driver(bed: &mut Bed) {
    let script = format!(
        "{COVER} -t tmpfs opt /opt; mkdir /opt/bin; cp /bin/true /opt/bin/nvidia-smi
        exec {} --node-name=n1 --image-name=- --container-driver-root=/ --cdi-root=/var/run/cdi \
            --nvidia-cdi-hook-path={} --kubeconfig=$KUBECONFIG",
        tool_path("nvidia/gpu-kubelet-plugin").display(),
        tool_path("nvidia/nvidia-cdi-hook").display(),
    );
    bed.spawn(
        "n1",
        "driver",
        &["unshare", "--mount", "sh", "-ec", &script],
    );
}

fn object(kind: &str, metadata: Value, spec: Value) -> Value {
    json!({ "apiVersion": "resource.k8s.io/v1", "kind": kind, "metadata": metadata, "spec": spec })
}

fn claim_of(request: Value) -> Value {
    json!({ "devices": { "requests": [{ "name": "gpu", "exactly": request }] } })
}

/// Creates the class of the driver's chart, and in each namespace the template `one`.
fn create_class(bed: &Bed) {
    let expression =
        format!("device.driver == '{DRIVER}' && device.attributes['{DRIVER}'].type == 'gpu'");
    let class = json!({ "selectors": [{ "cel": { "expression": expression } }], "extendedResourceName": GPU });
    bed.apply(object("DeviceClass", json!({ "name": DRIVER }), class));
    for namespace in ["a", "b", "default"] {
        bed.apply(object(
            "ResourceClaimTemplate",
            json!({ "name": "one", "namespace": namespace }),
            json!({ "spec": claim_of(json!({ "deviceClassName": DRIVER })) }),
        ));
    }
}

fn claiming() -> Value {
    json!({ "claims": [{ "name": "gpu" }] })
}

fn with_claim(mut pod: Value) -> Value {
    pod["spec"]["resourceClaims"] = json!([{ "name": "gpu", "resourceClaimTemplateName": "one" }]);
    pod
}

fn until_hidden(bed: &Bed, count: usize) {
    poll(&format!("{count} hidden GPUs"), || {
        let names = bed.kubectl("-n mete-system get resourceclaims -o jsonpath={..device}");
        let distinct = std::collections::BTreeSet::from_iter(names.split_whitespace());
        holds(distinct.len() == count, || names.to_string())
    });
}

fn shared_claim_counts_once(bed: &Bed, spec: &Value) {
    bed.kubectl("-n a delete deployment work --cascade=foreground");
    quota(bed, "b --guarantee gpu=0");
    quota(bed, "a --guarantee gpu=0 --limit gpu=1");
    let claim = bed
        .get("-n a resourceclaimtemplate/one")
        .expect("the template")["spec"]["spec"]
        .take();
    let metadata = json!({ "name": "both", "namespace": "a" });
    bed.apply(json!({ "apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim", "metadata": metadata, "spec": claim }));
    let mut spec = spec.clone();
    spec["restartPolicy"] = "Never".into();
    spec["resourceClaims"] = json!([{ "name": "gpu", "resourceClaimName": "both" }]);
    bed.apply(json!({ "apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": { "parallelism": 2, "template": { "spec": spec } } }));
    until_used(bed, "a", ("gpu/a100", 1000), 2);
}

/// A pod with a claim of its own name, and its lock of the GPUs that it gets.
fn create_claiming(bed: &Bed, (namespace, name): (&str, &str), mut request: Value) {
    let metadata = json!({ "name": name, "namespace": namespace });
    request["deviceClassName"] = DRIVER.into();
    bed.apply(object("ResourceClaim", metadata.clone(), claim_of(request)));
    let mut pod = gpu_pod(name, "mete", claiming());
    pod["metadata"] = metadata;
    pod["spec"]["resourceClaims"] = json!([{ "name": "gpu", "resourceClaimName": name }]);
    bed.apply(pod);
}

/// Batch borrows all GPUs, and each pod costs it only those that the pod takes.
fn pods_reclaim_what_they_can_use(node: &Fixture) {
    let (bed, started) = (&node.bed, |name| node.started(name));
    quota(bed, "batch --guarantee gpu=0");
    quota(bed, "a --limit gpu=4 --guarantee gpu=4");
    quota(bed, "b --guarantee gpu=4");
    // The oldest job would be the last victim.
    let (first, gpu) = (node.submit("oldest", 1), started("oldest"));
    let rest = bed
        .site
        .cli("submit --array 1-7 --cpus 0.1 --memory 16MiB --gpus 1 -- sleep 9999")
        .done();
    until_tasks(bed, "batch", 8);
    bed.site.cli(&format!("batch hold {first} {rest}")).done();
    let expression = format!("device.attributes['{DRIVER}'].uuid == '{}'", gpu[0]);
    create_claiming(
        bed,
        ("a", "chooser"),
        json!({ "selectors": [{ "cel": { "expression": expression } }] }),
    );
    assert_eq!(started("chooser"), gpu);
    until_tasks(bed, "batch", 7);

    // Their tickets end together, with GPUs in any order.
    create_claiming(bed, ("a", "two"), json!({ "count": 2 }));
    create_claiming(bed, ("b", "three"), json!({ "count": 3 }));
    assert_eq!([started("two").len(), started("three").len()], [2, 3]);
    until_tasks(bed, "batch", 2);
    bed.site.cli(&format!("batch cancel {first} {rest}")).done();
    for team in ["a", "b"] {
        bed.kubectl(&format!("-n {team} delete pods --all"));
    }
    until_tasks(bed, "batch", 0);
    node.wait_for_devices("GPU-", 8);
}

/// A pod of the default scheduler avoids the GPUs of jobs. One that cannot know of a job waits for it.
fn pod_never_gets_a_jobs_gpu(node: &mut Fixture) {
    let foreign = |name| with_claim(gpu_pod(name, "default-scheduler", claiming()));
    let most = node.submit("most", 7);
    assert_eq!(node.started("most").len(), 7);
    until_hidden(&node.bed, 7);
    node.bed.apply(foreign("beside"));
    assert_eq!(node.started("beside").len(), 1);
    node.bed.kubectl("delete pod beside");
    node.wait_for_devices("GPU-", 8);
    until_used(&node.bed, "kubernetes", ("gpu/a100", 0), 0);
    until_hidden(&node.bed, 7);

    node.bed.site.kill("kube");
    let late = node.submit("late", 1);
    let last = node.started("late");
    node.bed.apply(foreign("crossed"));
    poll("a refused sandbox", || {
        let events = node
            .bed
            .kubectl("get events --field-selector=involvedObject.name=crossed");
        holds(events.contains("the pod waits for its GPUs"), || {
            events.to_string()
        })
    });
    assert_eq!(node.report("crossed"), None);
    node.bed.site.restart("kube");
    node.bed.site.cli(&format!("batch cancel {late}")).done();
    assert_eq!(node.started("crossed"), last);
    node.bed.site.cli(&format!("batch cancel {most}")).done();
    until_hidden(&node.bed, 0);
}

/// The kubelet's checkpoint does not say that such a claim leaves its GPUs to others.
fn monitor_holds_nothing(node: &Fixture) {
    let bed = &node.bed;
    bed.kubectl("label namespace default resource.kubernetes.io/admin-access=true");
    let all = json!({ "deviceClassName": DRIVER, "allocationMode": "All", "adminAccess": true });
    bed.apply(object(
        "ResourceClaim",
        json!({ "name": "all" }),
        claim_of(all),
    ));
    let mut monitor = pod("monitor", &[container("main", "", claiming())]);
    monitor["spec"]["resourceClaims"] = json!([{ "name": "gpu", "resourceClaimName": "all" }]);
    monitor["spec"]["schedulerName"] = "default-scheduler".into();
    bed.run(&monitor);
    let job = node.submit("watched", 7);
    assert_eq!(node.started("watched").len(), 7);
    bed.site.cli(&format!("batch cancel {job}")).done();
}

/// The pod `crossed` holds a GPU. While the driver is away, not even a new agent gives that to a job.
fn driver_restart_frees_nothing(node: &mut Fixture) {
    node.bed.site.daemon("driver").stop();
    node.bed.kubectl(&format!(
        "delete resourceslices --field-selector=spec.driver={DRIVER}"
    ));
    node.wait_for_devices("GPU-", 0);
    node.bed.site.restart("n1");
    node.bed
        .site
        .wait_for_log("n1", "has registered with the kubelet");
    node.bed.site.restart("driver");
    until_checked(&node.bed, "--share-gpus n1", (true, "for pods and jobs"));
    node.submit("rest", 7);
    assert_eq!(node.started("rest").len(), 7);
}

fn check_driver(options: Options<'_>) {
    let Some(mut node) = start(options, &[]) else {
        return;
    };
    let bed = &mut node.bed;
    start_driver(bed);
    create_class(bed);
    let spec = with_claim(pod("", &[container("main", "", claiming())]))["spec"].take();
    limit_holds_and_owners_reclaim(bed, &spec, "gpu/a100");
    let counted = format!("8 of {DRIVER} count as gpu/a100, for pods");
    until_checked(bed, "--share-gpus n1", (false, "jobs cannot use"));

    restart_framework(bed, &["--share-gpus=n1"]);
    until_checked(
        bed,
        "--share-gpus n1",
        (true, &format!("{counted} and jobs")),
    );
    jobs_share_with_pods(&node);

    node.bed.site.cli("batch cancel 1").done();
    until_tasks(&node.bed, "batch", 0);
    node.bed.kubectl("-n b delete deployment work");
    shared_claim_counts_once(&node.bed, &spec);
    node.bed
        .kubectl("-n a delete job both --cascade=foreground");
    node.wait_for_devices("GPU-", 8);
    pods_reclaim_what_they_can_use(&node);
    pod_never_gets_a_jobs_gpu(&mut node);
    monitor_holds_nothing(&node);
    driver_restart_frees_nothing(&mut node);
}

#[test]
fn on_newest_kubernetes() {
    check_driver(Options::newest());
}

#[test]
fn on_oldest_kubernetes() {
    check_driver(Options::oldest());
}
