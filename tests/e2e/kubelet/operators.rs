//! The real JobSet controller and MPI operator run gangs, on two nodes of two CPUs each.

use mete_test_support::{tool, tool_path};
use serde_json::{Value, json};

use super::bed::{Bed, CONTROL, Options, TIMEOUT, container, is_running};
use super::gangs::until_tasks;
use super::workloads::VOLCANO;
use crate::support::{holds, within};

/// One leader of 0.3 CPUs and two workers of 1.5.
const MEMBERS: usize = 3;

fn template(cpu: &str) -> Value {
    // A launcher that exits with 0 has completed its job.
    let script = "trap 'exit 143' TERM; sleep 9999 & wait";
    let main = container("main", script, json!({ "requests": { "cpu": cpu } }));
    json!({ "spec": { "terminationGracePeriodSeconds": 2, "containers": [main] } })
}

pub(super) fn install(bed: &Bed, file: &str) {
    let file = tool_path("operators").join(file);
    bed.kubectl(&format!("apply --server-side -f {}", file.display()));
    bed.wait_for_crds();
}

/// Its webhooks use the API server's certificate, which is valid for the control machine.
pub(super) fn start_jobset(bed: &mut Bed, program: &str) {
    install(bed, "jobset.x-k8s.io_jobsets.yaml");
    let settings = json!({
        "apiVersion": "config.jobset.x-k8s.io/v1alpha1", "kind": "Configuration",
        "internalCertManagement": { "enable": false },
        "leaderElection": { "leaderElect": false },
        "metrics": { "bindAddress": "0" },
        "webhook": { "certDir": bed.site.arg("jobset") },
    });
    let manifests = tool_path("operators").join("manifests.yaml");
    let script = format!(
        r#"cd {site}; mkdir jobset; cp plane/server.crt jobset/tls.crt; cp plane/server.key jobset/tls.key
        echo '{settings}' >jobset/settings
        kubectl create --dry-run=client -o json -f {manifests} | jq --arg ca "$(base64 -w0 plane/ca.crt)" \
          '.webhooks[].clientConfig |= {{url: ("https://{CONTROL}:9443" + .service.path), caBundle: $ca}}' |
          kubectl create -f -"#,
        site = bed.site.root().display(),
        manifests = manifests.display(),
    );
    bed.sh(CONTROL, &script).done();
    let config = format!("--config={}", bed.site.arg("jobset/settings"));
    bed.spawn(CONTROL, "jobset", &[program, &config]);
}

fn jobset() -> Value {
    let job = |name: &str, count: u32, cpu: &str| {
        let mut template = template(cpu);
        template["metadata"]["labels"] = json!({ "mete/gang": "train", "mete/gang-size": "3" });
        let spec = json!({
            "parallelism": count, "completions": count, "backoffLimit": 0, "template": template,
        });
        json!({ "name": name, "template": { "spec": spec } })
    };
    json!({
        "apiVersion": "jobset.x-k8s.io/v1alpha2", "kind": "JobSet", "metadata": { "name": "train" },
        "spec": {
            "failurePolicy": { "maxRestarts": 9 },
            "replicatedJobs": [job("leader", 1, "300m"), job("workers", 2, "1500m")],
        },
    })
}

fn start_mpi_operator(bed: &mut Bed, program: &str) {
    bed.apply(VOLCANO);
    install(bed, "kubeflow.org_mpijobs.yaml");
    let replace =
        "kube manifests objects --mode kubelet --namespace default=ml --replace-scheduler volcano";
    bed.apply(bed.site.cli(replace).done());
    let flags = ["--gang-scheduling=volcano", "--lock-namespace=default"];
    bed.spawn(CONTROL, "mpi-operator", &[&[program], &flags[..]].concat());
}

/// It has nothing of mete's.
fn mpi_job() -> Value {
    json!({
        "apiVersion": "kubeflow.org/v2beta1", "kind": "MPIJob", "metadata": { "name": "ring" },
        "spec": { "mpiReplicaSpecs": {
            "Launcher": { "replicas": 1, "template": template("300m") },
            "Worker": { "replicas": 2, "template": template("1500m") },
        }},
    })
}

/// The pods that have neither ended nor been deleted.
fn pods(bed: &Bed) -> Vec<Value> {
    let all = bed.get("pods --field-selector=status.phase!=Failed,status.phase!=Succeeded");
    let all = all.expect("a list")["items"].as_array().cloned();
    let mut pods = all.expect("items");
    pods.retain(|pod| pod["metadata"]["deletionTimestamp"].is_null());
    pods
}

fn until_all_wait(bed: &Bed) {
    within(TIMEOUT, "the whole gang to wait", || {
        let pods = pods(bed);
        let waits = |pod: &&Value| pod["status"].to_string().contains("waits for room for 3");
        holds(pods.iter().filter(waits).count() == MEMBERS, || {
            json!(pods).to_string()
        })
    });
    until_tasks(bed, "ml", 0);
}

fn until_all_run(bed: &Bed) {
    within(TIMEOUT, "the whole gang to run", || {
        let pods = pods(bed);
        let running = pods.iter().filter(|pod| is_running(pod)).count();
        holds(running == MEMBERS, || json!(pods).to_string())
    });
}

fn set_owner(bed: &Bed, owner: &str, borrower: &str) {
    let set = |role, cpus| {
        format!("quota set {role} --guarantee cpu={cpus} --reclaim guarantee --grace 2s")
    };
    bed.site.cli(&set(borrower, 0)).done();
    bed.site.cli(&set(owner, 4)).done();
}

/// The job leaves room for the leader and one worker.
fn check_gang(bed: &Bed, workload: &Value) {
    set_owner(bed, "batch", "ml");
    let job = bed
        .site
        .cli("submit --cpus 1 --memory 16MiB -- sleep 9999")
        .done();
    until_tasks(bed, "batch", 1);
    let file = bed.site.path("workload.json");
    std::fs::write(&file, workload.to_string()).expect("writable");
    within(TIMEOUT, "the operator's webhook", || {
        bed.try_kubectl(&format!("apply -f {}", file.display()))
    });
    until_all_wait(bed);

    set_owner(bed, "ml", "batch");
    until_all_run(bed);
    until_tasks(bed, "batch", 0);

    set_owner(bed, "batch", "ml");
    until_tasks(bed, "batch", 1);
    until_all_wait(bed);

    bed.site
        .cli(&format!("batch cancel --yes {}", job.trim()))
        .done();
    until_all_run(bed);
    bed.kubectl(&format!(
        "delete --cascade=foreground -f {}",
        file.display()
    ));
}

fn check(options: Options<'_>) {
    let programs = tool("operators/jobset").zip(tool("operators/mpi-operator"));
    let Some((jobset_program, mpi_program)) = programs else {
        return;
    };
    let Some(mut bed) = Bed::start(Options {
        kube_flags: &["--namespace=default=ml"],
        ..options
    }) else {
        return;
    };
    start_mpi_operator(&mut bed, &mpi_program.to_string_lossy());
    start_jobset(&mut bed, &jobset_program.to_string_lossy());
    check_gang(&bed, &jobset());
    check_gang(&bed, &mpi_job());
}

#[test]
fn on_newest_kubernetes() {
    check(Options::newest());
}

#[test]
fn on_oldest_kubernetes() {
    check(Options::oldest());
}
