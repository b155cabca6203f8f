//! Runs pods from a real Kubernetes control plane on a real mete cluster, connected by `mete kube
//! start`.

mod budgets;
mod chart;
mod claims;

mod machines;
mod mixed;
mod node_status;
mod outages;
mod outcomes;
mod permissions;
mod pod_fields;
mod preemption;
mod retries;
mod secure;
mod sharing;
mod sizes;
pub(crate) mod stage;
mod upgrade;

use std::io::{BufRead as _, BufReader, Read as _};
use std::net::TcpStream;

use crate::support::control_plane::{self, ControlPlane};
use crate::support::{Site, holds, kube, until};
use mete_test_support::containers::{Containerd, IMAGE, Release};
use serde_json::{Value, json};

/// The output of `kubectl get -o json`.
fn get(plane: &ControlPlane, what: &[&str]) -> Result<Value, String> {
    let output = plane.kubectl(&[&["get", "-o", "json"], what].concat());
    let text = String::from_utf8_lossy(&output.stdout);
    serde_json::from_str(&text).map_err(|_| format!("{output:?}"))
}

fn pods(plane: &ControlPlane, label: &str) -> Result<Vec<Value>, String> {
    let list = get(plane, &["pods", "-l", &format!("app={label}")])?;
    Ok(list["items"].as_array().cloned().unwrap_or_default())
}

/// Whether a pod is running, ready and has an address.
fn is_running(pod: &Value) -> bool {
    let conditions = pod["status"]["conditions"].as_array();
    let mut conditions = conditions.into_iter().flatten();
    let is_ready = conditions.any(|it| it["type"] == "Ready" && it["status"] == "True");
    is_ready && pod["status"]["phase"] == "Running" && pod["status"]["podIP"].is_string()
}

fn name_of(pod: &Value) -> String {
    pod["metadata"]["name"].as_str().expect("a name").to_owned()
}

/// Runs kubectl, which must succeed, and returns its stdout.
fn done(plane: &ControlPlane, arguments: &[&str]) -> String {
    let output = plane.kubectl(arguments);
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Like [`done`], for a line of arguments that are separated by spaces.
fn kubectl(plane: &ControlPlane, line: &str) -> String {
    done(plane, &line.split(' ').collect::<Vec<_>>())
}

/// A Deployment whose pods serve a value from their ConfigMap.
fn deployment(name: &str, replicas: u32, cpu: &str) -> String {
    let resources = json!({ "cpu": cpu, "memory": "32Mi" });
    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": { "name": name },
        "spec": {
            "replicas": replicas,
            "selector": { "matchLabels": { "app": name } },
            "template": {
                "metadata": { "labels": { "app": name } },
                "spec": {
                    "terminationGracePeriodSeconds": 1,
                    "containers": [{
                        "name": "main", "image": IMAGE, "imagePullPolicy": "Never",
                        "command": ["sh", "-c", SERVE],
                        "resources": { "requests": resources, "limits": resources },
                        "readinessProbe": { "tcpSocket": { "port": 8080 }, "periodSeconds": 1 },
                        "volumeMounts": [{ "name": "settings", "mountPath": "/settings" }],
                    }],
                    "volumes": [{ "name": "settings", "configMap": { "name": "settings" } }],
                },
            },
        },
    })
    .to_string()
}

/// The script of [`deployment`].
const SERVE: &str = "echo up; exec nc -ll -p 8080 -e cat /settings/color";

/// The ConfigMap and Secret that the pods use.
const SETTINGS: &str = r#"{"apiVersion": "v1", "kind": "List", "items": [
{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "settings"},
 "data": {"color": "blue"}},
{"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "keys"},
 "stringData": {"door": "s3cret"}}]}"#;

/// A Job with an init container, and a container that prints its files and variables.
const JOB: &str = r#"{"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "once"},
"spec": {"backoffLimit": 0, "template": {"spec": {"restartPolicy": "Never",
 "volumes": [{"name": "work", "emptyDir": {}}],
 "initContainers": [{"name": "before", "image": "IMAGE", "imagePullPolicy": "Never",
  "command": ["sh", "-c", "echo from a step > /data/step"],
  "volumeMounts": [{"name": "work", "mountPath": "/data"}]}],
 "containers": [{"name": "main", "image": "IMAGE", "imagePullPolicy": "Never",
  "command": ["sh", "-c",
   "cat /data/step; sleep 1; echo $KEY on $NODE; wc -c < /var/run/secrets/$API/namespace"],
  "env": [{"name": "KEY", "valueFrom": {"secretKeyRef": {"name": "keys", "key": "door"}}},
   {"name": "API", "value": "kubernetes.io/serviceaccount"},
   {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}],
  "volumeMounts": [{"name": "work", "mountPath": "/data"}]}]}}}}"#;

/// A pod with a `nodeName`.
const PREBOUND: &str = r#"{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "NAME"},
"spec": {"nodeName": "NODE", "terminationGracePeriodSeconds": 1,
 "containers": [{"name": "main", "image": "IMAGE", "imagePullPolicy": "Never",
 "command": ["sleep", "1000"], "resources": {"requests": {"cpu": "CPU"}}}]}}"#;

/// A DaemonSet or StatefulSet.
const SET: &str = r#"{"apiVersion": "apps/v1", "kind": "KIND", "metadata": {"name": "set"},
"spec": {"selector": {"matchLabels": {"app": "set"}},
 "template": {"metadata": {"labels": {"app": "set"}}, "spec": {"terminationGracePeriodSeconds": 1,
 "containers": [{"name": "main", "image": "IMAGE", "imagePullPolicy": "Never",
 "command": ["sleep", "1000"], "resources": {"requests": {"cpu": "10m"}}}]}}}}"#;

/// A Guaranteed pod with a whole CPU and an open stdin.
const PINNED: &str = r#"{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "pinned"},
"spec": {"restartPolicy": "Never", "containers": [{"name": "main", "image": "IMAGE",
 "imagePullPolicy": "Never", "stdin": true, "stdinOnce": true,
 "command": ["sh", "-c", "grep Cpus_allowed_list /proc/self/status; head -n 1"],
 "resources": {"limits": {"cpu": "1", "memory": "32Mi"}}}]}}"#;

/// Checks logs, exec, cp and port forwarding.
fn pod_access(site: &Site, plane: &ControlPlane, pod: &str) {
    assert_eq!(done(plane, &["logs", pod]), "up\n");
    let exec = |script: &str| {
        plane.kubectl_with_input(&["exec", "-i", pod, "--", "sh", "-c", script], "typed")
    };
    let output = exec("cat; echo; echo aside >&2; exit 3");
    assert_eq!(output.status.code(), Some(3), "{output:?}");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "typed\n");
    assert!(
        String::from_utf8_lossy(&output.stderr).starts_with("aside\n"),
        "{output:?}"
    );

    std::fs::write(site.path("carried"), "there and back").expect("a file");
    let (from, back) = (site.arg("carried"), site.arg("returned"));
    let inside = format!("{pod}:/tmp/carried");
    done(plane, &["cp", &from, &inside]);
    done(plane, &["cp", &inside, &back]);
    let returned = std::fs::read_to_string(&back).expect("it came back");
    assert_eq!(returned, "there and back");

    let mut forward = plane.spawn_kubectl(&["port-forward", pod, ":8080"]);
    // Keep the pipe open: kubectl keeps logging, and would exit if it were closed.
    let mut lines = BufReader::new(forward.stdout.take().expect("a pipe")).lines();
    let line = lines.next().expect("a line").expect("text");
    let port = line.strip_prefix("Forwarding from 127.0.0.1:");
    let port = port.and_then(|rest| rest.split(' ').next()?.parse::<u16>().ok());
    let mut stream = TcpStream::connect(("127.0.0.1", port.expect(&line))).expect("it listens");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("it answers");
    forward.kill().expect("it is there");
    let ended = forward.wait_with_output().expect("its end");
    assert_eq!(answer, "blue", "{ended:?}");
}

/// Checks the usage metrics that tools fetch through the API server's node proxy.
fn node_metrics(plane: &ControlPlane, node: &str, pod: &str) {
    let proxy = format!("/api/v1/nodes/{node}/proxy");
    let fetch = |path: &str| kubectl(plane, &format!("get --raw {proxy}/{path}"));
    let summary: Value = serde_json::from_str(&fetch("stats/summary")).expect("JSON");
    let mut pods = summary["pods"].as_array().expect("pods").iter();
    let ours = pods
        .find(|it| it["podRef"]["name"] == pod)
        .expect("this one");
    assert!(
        ours["memory"]["workingSetBytes"].as_u64() > Some(0),
        "{ours}"
    );
    let metrics = fetch("metrics/cadvisor");
    let named = format!("image={IMAGE:?},namespace=\"default\",pod={pod:?}");
    assert_eq!(metrics.matches(&named).count(), 3, "{metrics}");
    let metrics = fetch("metrics/resource");
    let named = format!("pod=\"{pod}\"");
    assert!(
        metrics.lines().any(|line| line.contains(&named)),
        "{metrics}"
    );
}

/// Pods that bypass the scheduler: one fits, and the other reports the missing resource.
fn prebound_pods(plane: &ControlPlane, node: &str) {
    for (name, cpu) in [("small", "50m"), ("large", "64")] {
        let pod = PREBOUND.replace("IMAGE", IMAGE).replace("NODE", node);
        plane.apply(&pod.replace("NAME", name).replace("CPU", cpu));
    }
    kubectl(plane, "wait --for=condition=ready --timeout=60s pod/small");
    until("the large one to be refused", || {
        let pod = get(plane, &["pod", "large"])?;
        let status = &pod["status"];
        let is_refused = status["phase"] == "Failed" && status["reason"] == "OutOfcpu";
        holds(is_refused, || status.to_string())
    });
    done(plane, &["delete", "pod", "small", "large"]);

    // Many at once, as from DaemonSets. Each must get its grant.
    let names: Vec<String> = (0..16).map(|number| format!("pod/put-{number}")).collect();
    let pods = names.iter().map(|name| {
        let name = name.trim_start_matches("pod/");
        let pod = PREBOUND.replace("IMAGE", IMAGE).replace("NODE", node);
        pod.replace("NAME", name).replace("CPU", "10m")
    });
    let items = pods.collect::<Vec<String>>().join(",");
    plane.apply(&format!(
        r#"{{"apiVersion": "v1", "kind": "List", "items": [{items}]}}"#
    ));
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let ready = ["wait", "--for=condition=ready", "--timeout=90s"];
    done(plane, &[&ready[..], &names].concat());
    done(plane, &[&["delete"][..], &names].concat());
}

/// Batch reclaims its guarantee: a pod is evicted through the Eviction API, and the job runs.
fn batch_reclaims(site: &Site, plane: &ControlPlane) {
    site.cli("quota set batch --guarantee cpu=1.6 --grace 10s")
        .done();
    let before: Vec<String> = pods(plane, "web")
        .expect("pods")
        .iter()
        .map(name_of)
        .collect();
    let job = "run --cpus 1.5 --memory 16MiB -- echo mine";
    assert_eq!(site.cli(job).done(), "mine");
    let after = pods(plane, "web").expect("pods");
    assert!(
        after.iter().any(|pod| !before.contains(&name_of(pod))),
        "nobody left: {before:?}"
    );
    assert!(
        after.iter().all(|pod| pod["status"]["phase"] != "Failed"),
        "{after:?}"
    );
}

/// Runs a DaemonSet and a StatefulSet. A drain leaves only the DaemonSet's pod.
fn sets_and_drain(plane: &ControlPlane, node: &str) {
    for kind in ["DaemonSet", "StatefulSet"] {
        plane.apply(&SET.replace("IMAGE", IMAGE).replace("KIND", kind));
        let set = format!("{kind}/set");
        done(plane, &["rollout", "status", &set, "--timeout", "60s"]);
    }
    done(plane, &["get", "pod", "set-0"]);
    let drain = "--ignore-daemonsets --delete-emptydir-data --force --timeout 60s";
    kubectl(plane, &format!("drain {node} {drain}"));
    let remaining = pods(plane, "set").expect("pods");
    let on_node = remaining
        .iter()
        .filter(|pod| pod["spec"]["nodeName"] == node);
    assert_eq!(on_node.count(), 1, "{remaining:?}");
    done(plane, &["uncordon", node]);
    done(plane, &["delete", "daemonset,statefulset", "set"]);
}

/// A namespace that is mapped to a role has a ResourceQuota, which counts its pods.
fn namespace_quota(plane: &ControlPlane) {
    done(plane, &["create", "namespace", "shop"]);
    until("the quota to be there", || {
        let quota = get(plane, &["resourcequota", "mete", "-n", "shop"])?;
        let has_limit = quota["status"]["hard"]["requests.cpu"] == "300m";
        holds(has_limit, || quota.to_string())
    });
    let run = [
        "run",
        "till",
        "-n",
        "shop",
        "--image",
        IMAGE,
        "--image-pull-policy",
        "Never",
    ];
    let overrides = r#"--overrides={"spec":{"containers":[{"name":"till","image":"IMAGE",
"imagePullPolicy":"Never","command":["sleep","1000"],"resources":{"requests":{"cpu":"100m"}}}],
"terminationGracePeriodSeconds":1}}"#;
    done(
        plane,
        &[&run[..], &[&overrides.replace("IMAGE", IMAGE)]].concat(),
    );
    until("its use to be told", || {
        let quota = get(plane, &["resourcequota", "mete", "-n", "shop"])?;
        let annotations = &quota["metadata"]["annotations"];
        let annotation = |name: &str| {
            annotations[format!("mete/{name}")]
                .as_str()
                .unwrap_or_default()
        };
        // It has no guarantee, so all of its usage is borrowed.
        let is_reported =
            ["used", "borrowed", "target"].map(|name| annotation(name).contains("cpu=100m"));
        let revision = annotation("revision").parse::<u64>();
        holds(
            is_reported == [true; 3] && revision.is_ok_and(|it| it > 0),
            || quota.to_string(),
        )
    });
    done(plane, &["delete", "namespace", "shop"]);
}

/// Pods are unaffected by a framework crash, and the next process adopts them.
fn framework_crash(site: &mut Site, plane: &ControlPlane) {
    let before = pods(plane, "web").expect("pods");
    site.kill("kube");
    site.restart("kube");
    until("logs to be there again", || {
        let output = plane.kubectl(&["logs", &name_of(&before[0])]);
        holds(output.stdout == b"up\n", || format!("{output:?}"))
    });
    let containers = |pods: &[Value]| -> Vec<Value> {
        let statuses = pods.iter().map(|pod| &pod["status"]["containerStatuses"]);
        statuses.cloned().collect()
    };
    let after = pods(plane, "web").expect("pods");
    assert_eq!(containers(&after), containers(&before));
}

/// Runs [`JOB`] and follows its log.
fn job_with_init_container(plane: &ControlPlane, node: &str) {
    plane.apply(&JOB.replace("IMAGE", IMAGE));
    until("the job to have a log", || {
        let output = plane.kubectl(&["logs", "-f", "job/once"]);
        let text = String::from_utf8_lossy(&output.stdout);
        let wanted = format!("from a step\ns3cret on {node}\n7\n");
        holds(text == wanted, || format!("{output:?}"))
    });
    let wait = "wait --for=condition=complete --timeout=60s job/once";
    kubectl(plane, wait);
}

/// A Guaranteed pod gets an exclusive core, and exits after a line from `kubectl attach`.
fn pinned_pod(plane: &ControlPlane) {
    plane.apply(&PINNED.replace("IMAGE", IMAGE));
    kubectl(plane, "wait --for=condition=ready --timeout=60s pod/pinned");
    let pod = get(plane, &["pod", "pinned"]).expect("the pod");
    let granted = pod["metadata"]["annotations"]["mete/granted"].as_str();
    let granted: Value = serde_json::from_str(granted.expect("a note")).expect("JSON");
    let core = granted["cores"].as_str().expect("a core");
    let log = done(plane, &["logs", "pinned"]);
    assert_eq!(
        log.trim_end(),
        format!("Cpus_allowed_list:\t{core}"),
        "{pod}"
    );
    until("the grant to be told as an event", || {
        let events = done(plane, &["events", "--for", "pod/pinned"]);
        holds(events.contains(&format!("Granted cores {core}")), || events)
    });
    let attached = plane.kubectl_with_input(&["attach", "-i", "pinned"], "a last word\n");
    let output = String::from_utf8_lossy(&attached.stdout).into_owned();
    assert!(output.contains("a last word"), "{attached:?}");
    until("the pod to have succeeded", || {
        let pod = get(plane, &["pod", "pinned"])?;
        holds(pod["status"]["phase"] == "Succeeded", || pod.to_string())
    });
}

/// The control plane with the framework as its extender.
fn start_kube(site: &mut Site, plane: &mut ControlPlane) {
    let kubeconfig = plane.kubeconfig().display().to_string();
    let checked = site.mete(&["kube", "check", "--kubeconfig", &kubeconfig]);
    assert_eq!(checked.code, 0, "{checked}");
    let nodes = format!("{}:0", kube::own_address());
    let flags = ["--nodes-listen", &nodes, "--namespace", "shop=shop"];
    kube::start(site, plane, &flags);
}

/// Creates three pods with quota for two. The third stays unbound and reports why. Returns the
/// first two.
fn quota_limits_binding(site: &Site, plane: &ControlPlane, node: &str) -> Vec<Value> {
    plane.apply(&deployment("web", 3, "200m"));
    let running = until("two pods to run", || {
        let pods = pods(plane, "web")?;
        let running: Vec<Value> = pods.iter().filter(|pod| is_running(pod)).cloned().collect();
        let why = || json!(pods).to_string();
        holds(running.len() == 2, why).map(|()| running)
    });
    for pod in &running {
        assert_eq!(pod["spec"]["nodeName"], node);
    }
    until("the third to say why it waits", || {
        let pods = pods(plane, "web")?;
        let waiting = pods.iter().find(|pod| !is_running(pod));
        let waiting = waiting.ok_or("nobody waits")?;
        assert!(waiting["spec"]["nodeName"].is_null(), "{waiting}");
        let conditions = waiting["status"]["conditions"].to_string();
        holds(conditions.contains("QUOTA_LIMIT"), || conditions)
    });
    assert_eq!(tasks(site), 2);

    // With a higher limit, the third starts by itself.
    site.mete(&["quota", "set", "kubernetes", "--limit", "cpu=2"])
        .done();
    until("the third to run", || {
        let pods = pods(plane, "web")?;
        holds(pods.iter().all(is_running), || json!(pods).to_string())
    });
    running
}

/// How many tasks run.
fn tasks(site: &Site) -> usize {
    let tasks = site.json(&["task", "list"]);
    let tasks = tasks.items().iter();
    tasks.filter(|task| task["phase"] == "RUNNING").count()
}

#[test]
fn demo_succeeds() {
    let site = Site::new();
    // The demo has the same prerequisites as containerd.
    let supported = Containerd::start(Release::Packaged, &site.path("containerd")).map(drop);
    let Some(programs) = supported.and_then(|()| control_plane::programs()) else {
        return;
    };
    let programs = programs.display().to_string();
    // Socket paths would be too long in the site's temporary directory.
    let environment = [("METE_KUBERNETES_BIN", &*programs), ("TMPDIR", "/tmp")];
    let output = crate::support::command::run(&site, &["demo", "--kubernetes"], &environment);
    assert!(output.done().ends_with("all checks passed"), "{output}");
}

#[test]
fn binding_requires_grant() {
    let mut site = Site::new();
    let Some(mut plane) = ControlPlane::start(&site.path("plane")) else {
        return;
    };
    let Some(containerd) = Containerd::start(Release::Packaged, &site.path("containerd")) else {
        return;
    };
    site.start_master();
    site.mete(&["quota", "set", "kubernetes", "--limit", "cpu=0.5"])
        .done();
    site.mete(&["quota", "set", "shop", "--limit", "cpu=0.3"])
        .done();
    let socket = containerd.socket().display().to_string();
    let whole = ["--cpus", "0-1", "--memory", "1GiB", "--containers", &socket];
    site.start_agent("n1", &whole);
    start_kube(&mut site, &mut plane);
    let node = site.node("n1");
    plane.apply(SETTINGS);
    let running = quota_limits_binding(&site, &plane, &node);

    // A batch array shares the agent meanwhile.
    site.start_batch();
    let array = "submit --cpus 0.05 --memory 16MiB --array 0-1 -- true";
    let array = site.cli(array).done();
    let pod = name_of(&running[0]);
    pod_access(&site, &plane, &pod);
    node_metrics(&plane, &node, &pod);
    job_with_init_container(&plane, &node);
    pinned_pod(&plane);
    prebound_pods(&plane, &node);
    namespace_quota(&plane);
    let ended = site.mete(&["batch", "wait", &array, "--timeout", "60s"]);
    assert_eq!(ended.code, 0, "{ended}");
    framework_crash(&mut site, &plane);
    batch_reclaims(&site, &plane);
    sets_and_drain(&plane, &node);

    done(&plane, &["delete", "deployment", "web"]);
    until("pods and tasks to be gone", || {
        let pods = pods(&plane, "web")?;
        let tasks = tasks(&site);
        holds(pods.is_empty() && tasks == 0, || {
            format!("{tasks} tasks, {}", json!(pods))
        })
    });
}
