//! A preemption takes the cheapest victims, and none in vain.

use serde_json::{Value, json};

use super::bed::{Bed, CONTROL, Options, TIMEOUT, is_running};
use super::gangs::{member, one_node, sized, until_refused, until_running, until_tasks};
use super::placeholders::{attempts, on_node, submit_on};
use crate::support::{holds, within};

const REFUSE_BINDINGS: &str = r#"apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: refuse}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods/binding]}]
  validations: [{expression: "!(CONDITION)", message: no bindings today}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: refuse}
spec: {policyName: refuse, validationActions: [Deny]}"#;

const SLOW_VOLUME: &str = "apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: slow}
provisioner: example.com/absent
volumeBindingMode: WaitForFirstConsumer
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {storageClassName: slow, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}";

const VOLUME: &str = "apiVersion: v1
kind: PersistentVolume
metadata: {name: late}
spec:
  storageClassName: slow
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  hostPath: {path: /var/lib/late, type: DirectoryOrCreate}
  claimRef: {namespace: default, name: data}";

fn guarantee(bed: &Bed, role: &str) {
    let line = format!("quota set {role} --guarantee cpu=2 --grace 2s");
    bed.site.cli(&line).done();
}

pub(super) fn explains(bed: &Bed, pod: &str, text: &str) {
    within(TIMEOUT, &format!("why pod {pod} to say '{text}'"), || {
        let why = bed.sh(CONTROL, &format!("mete why pod {pod}")).to_string();
        holds(why.contains(text), || why)
    });
}

fn pod_names(bed: &Bed) -> String {
    bed.kubectl("get pods -o jsonpath={.items[*].metadata.name}")
}

pub(super) fn owned_by(owner: &Value, mut pod: Value) -> Value {
    let metadata = &owner["metadata"];
    pod["metadata"]["ownerReferences"] = json!([{
        "apiVersion": "v1", "kind": owner["kind"], "name": metadata["name"], "uid": metadata["uid"],
        "controller": true,
    }]);
    pod
}

/// Has a job reclaim some CPU, and waits until one of these sets of pods is left.
fn leaves(bed: &Bed, cpus: &str, expected: &[&str]) {
    let job = submit_on(bed, "n1", cpus);
    until_tasks(bed, "batch", 1);
    within(TIMEOUT, "the victims to go", || {
        let names = pod_names(bed);
        holds(expected.contains(&names.as_str()), || names)
    });
    bed.site.cli(&format!("batch cancel --yes {job}")).done();
    bed.kubectl("delete pods --all");
}

pub(super) fn until_protected(bed: &Bed, pod: &str) {
    within(TIMEOUT, &format!("{pod} to be protected"), || {
        let task = bed
            .site
            .cli(&format!("task show default/{pod}"))
            .to_string();
        holds(task.contains("protected"), || task)
    });
}

/// Returns once the policy, which must cover n2, is in force. The API server takes a second for that.
fn refuse_bindings(bed: &Bed, condition: &str) {
    bed.apply(REFUSE_BINDINGS.replace("CONDITION", condition));
    let binding = json!({"metadata": {"name": "absent"}, "target": {"name": "n2"}});
    std::fs::write(bed.site.path("binding.json"), binding.to_string()).expect("a file");
    let path = "/api/v1/namespaces/default/pods/absent/binding";
    let create = format!("create --raw {path} -f {}", bed.site.arg("binding.json"));
    within(TIMEOUT, "the admission policy", || {
        let error = bed.try_kubectl(&create).expect_err("no such pod");
        holds(error.contains("no bindings today"), || error.clone())
    });
}

#[test]
fn spares_costly_pods() {
    let Some(bed) = one_node() else { return };
    guarantee(&bed, "batch");
    bed.kubectl("create configmap operator");
    let operator = bed.get("configmap/operator").expect("an owner");
    let managed = |pod| owned_by(&operator, pod);

    bed.run(&managed(sized("scratch", "1")));
    let mut db = managed(sized("db", "900m"));
    db["metadata"]["labels"] = json!({ "app": "db" });
    bed.run(&db);
    bed.kubectl("create pdb db --selector app=db --min-available 1");
    until_protected(&bed, "db");
    leaves(&bed, "0.8", &["db"]);
    let tickets = bed.site.json(&["ticket", "list", "--all"]);
    assert_eq!(
        tickets.items()[0]["places"][0]["victims"][0]["pod"],
        "default/scratch"
    );

    let driver = bed.run(&managed(sized("driver", "500m")));
    bed.run(&owned_by(&driver, sized("executor", "1400m")));
    until_protected(&bed, "driver");
    leaves(&bed, "0.5", &["driver"]);

    bed.run(&managed(sized("single", "600m")));
    bed.apply(managed(member("a-launcher", "2", "300m")));
    bed.apply(managed(member("a-worker", "2", "1")));
    until_running(&bed, "a-launcher a-worker");
    leaves(&bed, "0.3", &["single", "a-launcher a-worker"]);
}

#[test]
fn refused_binding_preempts_once() {
    let Some(bed) = one_node() else { return };
    guarantee(&bed, "ml");
    // The job's attempts then count its preemptions.
    bed.site.cli("policy set cluster suspend=false").done();
    refuse_bindings(&bed, "true");
    submit_on(&bed, "n1", "1.5");
    until_tasks(&bed, "batch", 1);
    bed.apply(sized("owner", "1"));
    until_refused(&bed, "owner", "no bindings today");
    explains(&bed, "owner", "no bindings today");
    // Without the backoff, the job would be preempted several times until the fourth dry run.
    within(TIMEOUT, "four dry runs", || {
        let metrics = bed.kubectl("get --raw /metrics");
        let mut dry_runs = metrics.lines().filter(|it| {
            it.starts_with("apiserver_request_total")
                && it.contains(r#"dry_run="All""#)
                && it.contains(r#"subresource="binding""#)
        });
        let count = dry_runs
            .next()
            .and_then(|it| it.rsplit(' ').next()?.parse::<u32>().ok());
        holds(count >= Some(4), || format!("{count:?}"))
    });
    assert_eq!(attempts(&bed), [2]);
    bed.kubectl("delete validatingadmissionpolicybinding refuse");
    until_running(&bed, "owner");
}

#[test]
fn grant_outlasts_slow_volume() {
    let Some(bed) = one_node() else { return };
    guarantee(&bed, "ml");
    bed.apply(SLOW_VOLUME);
    submit_on(&bed, "n1", "1.5");
    until_tasks(&bed, "batch", 1);
    let mut pod = sized("owner", "1");
    pod["spec"]["volumes"] =
        json!([{ "name": "data", "persistentVolumeClaim": { "claimName": "data" } }]);
    bed.apply(pod);
    explains(&bed, "owner", "waits for the pod's volumes: data");
    // A grant without a bound pod otherwise ends within 45 s.
    let waited = std::time::Instant::now();
    bed.until("pod/owner", "to keep its grant for a minute", |_| {
        assert_eq!(attempts(&bed), [0; 0]);
        waited.elapsed().as_secs() >= 60
    });
    bed.apply(VOLUME);
    bed.until("pod/owner", "to run", is_running);
    assert_eq!(
        bed.site.json(&["task", "show", "default/owner"]).one()["attempt"],
        1
    );
    bed.site.cli("task kill default/owner").done();
}

#[test]
fn overdue_victim_is_replaced() {
    let Some(mut bed) = Bed::start(Options {
        kube_flags: &["--namespace", "default=ml"],
        ..Options::default()
    }) else {
        return;
    };
    guarantee(&bed, "batch");
    bed.run(&on_node("n1", sized("large", "1700m")));
    bed.run(&on_node("n2", sized("small", "1100m")));
    bed.site.kill("kubelet-n2");
    bed.site
        .cli("submit --cpus 1 --memory 16MiB -- sleep 9999")
        .done();
    explains(&bed, "small", "the kubelet has not stopped the pod");
    until_tasks(&bed, "batch", 1);
    let tickets = bed.site.json(&["ticket", "list", "--all"]).0.to_string();
    assert!(
        tickets.contains("has not stopped a pod in time"),
        "{tickets}"
    );
}

#[test]
fn refused_node_is_avoided() {
    let Some(bed) = Bed::start(Options {
        kube_flags: &["--namespace", "default=ml"],
        ..Options::default()
    }) else {
        return;
    };
    refuse_bindings(&bed, "object.target.name == 'n2'");
    bed.run(&on_node("n1", sized("first", "1500m")));
    bed.apply(on_node("n2", sized("stuck", "1m")));
    until_refused(&bed, "stuck", "no bindings today");
    bed.apply(sized("second", "1"));
    until_refused(&bed, "second", "no bindings today");
    bed.kubectl("delete pod first");
    until_running(&bed, "second");
}
