//! Jobs wait, start and are preempted whole, on two nodes of two CPUs each.

mod adoption;

use mete_test_support::tool;
use serde_json::{Value, json};

use super::bed::{Bed, CONTROL, IMAGE, Options, TIMEOUT, is_running};
use super::gangs::until_tasks;
use super::operators::{install, start_jobset};
use crate::support::{holds, within};

/// A Job without retries. Its pods fail when they are stopped, and succeed once `/done` exists.
fn job(name: &str, pods: u32, cpu: &str) -> Value {
    let main = json!({
        "name": "main", "image": IMAGE, "imagePullPolicy": "Never", "resources": { "requests": { "cpu": cpu } },
        "command": ["sh", "-c", "trap 'exit 143' TERM; until [ -e /done ]; do sleep 0.5; done"],
    });
    let template = json!({ "spec": { "restartPolicy": "Never", "containers": [main] } });
    json!({
        "apiVersion": "batch/v1", "kind": "Job", "metadata": { "name": name },
        "spec": { "parallelism": pods, "completions": pods, "backoffLimit": 0, "template": template },
    })
}

fn quota(bed: &Bed, line: &str) {
    bed.site.cli(&format!("quota set {line}")).done();
}

/// Waits until so many of the selected pods run and so many wait, and returns the former.
fn until_pods(bed: &Bed, selector: &str, running: usize, waiting: usize) -> Vec<Value> {
    let what = format!("{running} running and {waiting} waiting pods of {selector}");
    within(TIMEOUT, &what, || {
        let all = bed.get(&format!("pods -l {selector}"))?;
        let all = all["items"].as_array().cloned().unwrap_or_default();
        let waits = |it: &&Value| {
            it["spec"]["nodeName"].is_null() && it["status"].to_string().contains("Unschedulable")
        };
        let runs = Vec::from_iter(all.iter().filter(|it| is_running(it)).cloned());
        holds(
            (runs.len(), all.iter().filter(waits).count()) == (running, waiting),
            || json!(all).to_string(),
        )
        .map(|()| runs)
    })
}

fn finish(bed: &Bed, pods: &[Value]) {
    for name in pods.iter().filter_map(|it| it["metadata"]["name"].as_str()) {
        // The container may end before the command has answered.
        let _ended = bed.try_kubectl(&format!("exec {name} -- sh -c ': > /done'"));
    }
}

/// A workload of `pods` pods, which together need both nodes, loses them three times to their owner.
fn survives_preemption(bed: &Bed, workload: &Value, (selector, pods): (&str, usize)) {
    let file = bed.site.path("workload.json");
    std::fs::write(&file, workload.to_string()).expect("writable");
    within(TIMEOUT, "the operator", || {
        bed.try_kubectl(&format!("apply -f {}", file.display()))
    });
    for _ in 0..3 {
        until_pods(bed, selector, pods, 0);
        let owner = bed
            .site
            .cli("submit --cpus 1.5 --memory 16MiB -- sleep 9999")
            .done();
        until_tasks(bed, "batch", 1);
        until_pods(bed, selector, 0, pods);
        bed.site
            .cli(&format!("batch cancel --yes {}", owner.trim()))
            .done();
    }
    let running = until_pods(bed, selector, pods, 0);
    let object = format!("-f {}", file.display());
    // Each suspension and each resumption is a change of its spec.
    assert_eq!(
        bed.get(&object).expect("it exists")["metadata"]["generation"],
        7
    );
    finish(bed, &running);
    let ended = bed.until(&object, "to end", |it| {
        ["Complete", "Succeeded", "Failed\""]
            .iter()
            .any(|word| it["status"]["conditions"].to_string().contains(word))
    });
    assert!(
        !ended["status"]["conditions"].to_string().contains("Failed"),
        "{ended}"
    );
    assert!(
        ended["status"]["failed"].is_null()
            && ended["status"]["restarts"].as_u64().unwrap_or(0) == 0,
        "{ended}"
    );
    bed.kubectl(&format!("delete --cascade=foreground {object}"));
}

fn check_preemption(options: Options<'_>) {
    let Some((jobset, mpi)) = tool("operators/jobset").zip(tool("operators/mpi-operator")) else {
        return;
    };
    let Some(mut bed) = Bed::start(Options {
        kube_flags: &["--namespace=default=ml"],
        ..options
    }) else {
        return;
    };
    start_jobset(&mut bed, &jobset.to_string_lossy());
    install(&bed, "kubeflow.org_mpijobs.yaml");
    bed.spawn(
        CONTROL,
        "mpi-operator",
        &[&mpi.to_string_lossy(), "--lock-namespace=default"],
    );
    quota(
        &bed,
        "batch --guarantee cpu=2 --reclaim guarantee --grace 8s",
    );
    let mut once = job("once", 2, "1500m");
    survives_preemption(&bed, &once, ("job-name=once", 2));
    let rule =
        json!({ "action": "FailJob", "onExitCodes": { "operator": "NotIn", "values": [0] } });
    once["spec"]["podFailurePolicy"] = json!({ "rules": [rule] });
    survives_preemption(&bed, &once, ("job-name=once", 2));

    let replicated =
        |name| json!({ "name": name, "template": { "spec": job(name, 1, "1500m")["spec"] } });
    let jobset = json!({
        "apiVersion": "jobset.x-k8s.io/v1alpha2", "kind": "JobSet", "metadata": { "name": "set" },
        "spec": { "replicatedJobs": [replicated("a"), replicated("b")] },
    });
    survives_preemption(&bed, &jobset, ("jobset.sigs.k8s.io/jobset-name=set", 2));

    let mut role = json!({ "replicas": 1, "template": job("", 1, "1500m")["spec"]["template"] });
    role["template"]["spec"]["terminationGracePeriodSeconds"] = 2.into();
    let mpi = json!({
        "apiVersion": "kubeflow.org/v2beta1", "kind": "MPIJob", "metadata": { "name": "ring" },
        "spec": { "runPolicy": { "backoffLimit": 0 }, "mpiReplicaSpecs": { "Launcher": role, "Worker": role } },
    });
    survives_preemption(&bed, &mpi, ("training.kubeflow.org/job-name=ring", 2));
}

#[test]
fn preemption_on_newest_kubernetes() {
    check_preemption(Options::newest());
}

#[test]
fn preemption_on_oldest_kubernetes() {
    check_preemption(Options::oldest());
}

fn ten_gangs_run_in_turn(bed: &Bed) {
    quota(bed, "ml --limit cpu=0.4");
    let jobs = (0..10).map(|number| {
        let mut job = job(&format!("turn-{number}"), 4, "100m");
        job["spec"]["template"]["spec"]["containers"][0]["command"] = json!(["sleep", "1"]);
        job
    });
    bed.apply(json!({ "apiVersion": "v1", "kind": "List", "items": Vec::from_iter(jobs) }));
    bed.kubectl("wait --for=condition=Complete --timeout=300s jobs --all");
    let pods = bed.get("pods").expect("a list");
    let time = |pod: &Value, field: &str| {
        pod["status"]["containerStatuses"][0]["state"]["terminated"][field].to_string()
    };
    let runs = pods["items"].as_array().expect("items").iter();
    let mut runs = Vec::from_iter(runs.map(|it| {
        (
            time(it, "startedAt"),
            time(it, "finishedAt"),
            it["metadata"]["generateName"].to_string(),
        )
    }));
    runs.sort();
    let turns = Vec::from_iter(runs.chunk_by(|a, b| a.2 == b.2));
    assert_eq!(
        Vec::from_iter(turns.iter().map(|it| it.len())),
        [4; 10],
        "{runs:?}"
    );
    assert!(
        turns
            .windows(2)
            .all(|two| two[0].iter().all(|it| it.1 <= two[1][0].0)),
        "{runs:?}"
    );
    assert!(!bed.kubectl("events").contains("FailedCreate"));
    bed.kubectl("delete jobs --all --cascade=foreground");
}

fn urgent(mut job: Value) -> Value {
    job["spec"]["template"]["spec"]["priorityClassName"] = "high".into();
    job
}

/// The nodes have room, but the role does not.
fn priority_preempts_at_the_limit(bed: &Bed) {
    bed.apply(job("low", 2, "200m"));
    until_pods(bed, "job-name=low", 2, 0);
    for pods in [1, 2] {
        bed.apply(urgent(job("high", pods, "200m")));
        until_pods(bed, "job-name=high", pods as usize, 0);
        until_pods(bed, "job-name=low", 0, 2);
        bed.kubectl("delete job high --cascade=foreground");
        until_pods(bed, "job-name=low", 2, 0);
    }
    bed.kubectl("delete job low --cascade=foreground");
    quota(bed, "ml --limit cpu=100");
}

/// The gang would fit beside the other pods if it could spread.
fn gang_preempts_within_its_domain(bed: &Bed) {
    for name in ["low-1", "low-2"] {
        let mut low = job(name, 1, "1200m");
        low["spec"]["template"]["metadata"] = json!({ "labels": { "kind": "low" } });
        bed.apply(low);
    }
    until_pods(bed, "kind=low", 2, 0);
    let mut gang = urgent(job("close", 2, "600m"));
    gang["spec"]["template"]["metadata"] = json!({ "annotations": { "mete/together": "node" } });
    bed.apply(gang);
    let members = until_pods(bed, "job-name=close", 2, 0);
    assert_eq!(
        members[0]["spec"]["nodeName"],
        members[1]["spec"]["nodeName"]
    );
    until_pods(bed, "kind=low", 1, 1);
    bed.kubectl("delete jobs --all --cascade=foreground");
}

/// Its last pods are fewer than its parallelism.
fn job_with_waves_completes(bed: &Bed) {
    let mut waves = job("waves", 3, "100m");
    waves["spec"]["completions"] = 7.into();
    waves["spec"]["template"]["spec"]["containers"][0]["command"] = json!(["true"]);
    bed.apply(waves);
    bed.kubectl("wait --for=condition=Complete --timeout=120s job/waves");
}

fn check_queue(options: Options<'_>) {
    let Some(bed) = Bed::start(Options {
        kube_flags: &["--namespace=default=ml"],
        ..options
    }) else {
        return;
    };
    bed.kubectl("create priorityclass high --value=1000");
    ten_gangs_run_in_turn(&bed);
    priority_preempts_at_the_limit(&bed);
    gang_preempts_within_its_domain(&bed);
    job_with_waves_completes(&bed);
}

#[test]
fn queue_on_newest_kubernetes() {
    check_queue(Options::newest());
}

#[test]
fn queue_on_oldest_kubernetes() {
    check_queue(Options::oldest());
}
