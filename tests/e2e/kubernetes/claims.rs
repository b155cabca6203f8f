//! Pods that use devices, both an agent's, for which batch jobs compete, and those of DRA drivers.
//! The framework has only the permissions in its manifests.

mod drivers;
mod shared;
mod tools;

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use crate::support::control_plane::ControlPlane;
use mete_test_support::containers::{Containerd, IMAGE, Release};
use serde_json::{Value, json};

use crate::kubernetes::{done, get, kubectl};
use crate::support::{Site, holds, kube, until};

/// One node with a control plane.
struct Fixture {
    plane: ControlPlane,
    _containerd: Containerd,
    site: Site,
    node: String,
}

/// A background process, killed on drop.
struct Background {
    child: Child,
    log: PathBuf,
}

impl Drop for Background {
    fn drop(&mut self) {
        let _gone = self.child.kill();
        let _gone = self.child.wait();
        if std::thread::panicking() {
            let log = std::fs::read_to_string(&self.log).unwrap_or_default();
            eprintln!("######## {}:\n{log}", self.log.display());
        }
    }
}

impl Fixture {
    fn start() -> Option<Self> {
        let mut site = Site::new();
        let mut plane = ControlPlane::start(&site.path("plane"))?;
        let containerd = Containerd::start(Release::Packaged, &site.path("containerd"))?;
        site.start_master();
        site.mete(&["quota", "set", "kubernetes", "--weight", "1"])
            .done();
        let plugins = site.arg("kubelet/device-plugins");
        let settings = format!("[devices]\nplugins = \"{plugins}\"\n");
        std::fs::write(site.path("agent.toml"), settings).expect("a file");
        let (file, socket) = (site.arg("agent.toml"), containerd.socket());
        let socket = socket.display().to_string();
        let whole = ["--cpus", "0-1", "--memory", "1GiB", "--containers", &socket];
        site.start_agent("n1", &[&whole[..], &["--config", &file]].concat());
        site.start_batch();

        plane.apply(&site.mete(&["kube", "manifests"]).done());
        let token = done(&plane, &["create", "token", "mete", "-n", "kube-system"]);
        let token = format!("--token={}", token.trim());
        done(&plane, &["config", "set-credentials", "mete", &token]);
        let context = ["set-context", "limited", "--cluster=mete", "--user=mete"];
        done(&plane, &[&["config"][..], &context].concat());
        let nodes = format!("{}:0", kube::own_address());
        let flags = ["--nodes-listen", &nodes, "--kube-context", "limited"];
        kube::start(&mut site, &mut plane, &flags);
        Some(Self {
            node: site.node("n1"),
            plane,
            _containerd: containerd,
            site,
        })
    }

    fn spawn(&self, name: &str, command: &mut Command) -> Background {
        let log = self.site.path(&format!("{name}.log"));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        command.stderr(File::create(&log).expect("a log"));
        let child = command.env_remove("KUBECONFIG").spawn().expect(name);
        Background { child, log }
    }

    fn apply(&self, items: &[Value]) {
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": items });
        self.plane.apply(&list.to_string());
    }

    /// The words of `line` are kubectl's arguments.
    fn kubectl(&self, line: &str) -> String {
        kubectl(&self.plane, line)
    }

    /// Waits until kubectl's output contains `text`.
    fn wait_for_output(&self, line: &str, text: &str) -> String {
        until(&format!("kubectl {line} to say {text}"), || {
            let output = self.plane.kubectl(&line.split(' ').collect::<Vec<_>>());
            let all = String::from_utf8_lossy(&output.stdout).into_owned();
            holds(all.contains(text), || format!("{output:?}")).map(|()| all)
        })
    }

    fn until_running(&self, name: &str) -> Value {
        until(&format!("the pod {name} to run"), || {
            let pod = get(&self.plane, &["pod", name])?;
            let status = &pod["status"];
            holds(status["phase"] == "Running", || status.to_string()).map(|()| pod)
        })
    }

    /// A container's report of its environment, files and CPUs.
    fn report_of(&self, pod: &str, container: &str) -> String {
        self.wait_for_output(&format!("logs {pod} -c {container}"), "Cpus_allowed_list")
    }
}

/// A container that prints its environment, files and CPUs, and keeps running.
fn container(name: &str, resources: &Value) -> Value {
    let script = "trap exit TERM; env; ls /tmp; grep Cpus_allowed_list /proc/self/status; \
                  sleep 1000 & wait";
    json!({
        "name": name, "image": IMAGE, "imagePullPolicy": "Never",
        "command": ["sh", "-c", script], "resources": resources,
    })
}

/// Uses the host network, so that its addresses cannot clash with a concurrent test's.
fn pod(name: &str, resources: &Value) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name },
        "spec": {
            "hostNetwork": true, "terminationGracePeriodSeconds": 1,
            "containers": [container("main", resources)],
        },
    })
}

fn pod_with(name: &str, claim: &str) -> Value {
    let mut pod = pod(name, &json!({ "claims": [{ "name": "it" }] }));
    pod["spec"]["resourceClaims"] = json!([{ "name": "it", "resourceClaimName": claim }]);
    pod
}

fn object(kind: &str, name: &str, spec: &Value) -> Value {
    json!({
        "apiVersion": "resource.k8s.io/v1", "kind": kind, "metadata": { "name": name },
        "spec": spec,
    })
}

/// A request for one device of each class: `r0`, `r1` and so on.
fn claim(name: &str, classes: &[&str]) -> Value {
    let requests = classes.iter().enumerate().map(|(index, class)| {
        json!({ "name": format!("r{index}"), "exactly": { "deviceClassName": class } })
    });
    let requests: Vec<Value> = requests.collect();
    object(
        "ResourceClaim",
        name,
        &json!({ "devices": { "requests": requests } }),
    )
}

#[test]
fn pods_get_claimed_devices() {
    let Some(plugin) = mete_test_support::tool("go/sample-device-plugin") else {
        return;
    };
    let Some(mut fixture) = Fixture::start() else {
        return;
    };
    let _metrics = tools::metrics_server(&fixture);
    let _plugin = shared::plugin(&fixture, &plugin);
    shared::scheduler_choice_is_granted(&fixture);
    shared::pinned_pod_gets_plugin_device(&fixture);
    tools::terminal(&fixture, "pinned");
    shared::prebound_pod_shows_grant(&fixture);
    shared::lost_race_reallocates_device(&fixture);
    shared::claim_preempts_batch(&fixture);
    drivers::all(&mut fixture);
    tools::top(&fixture, "owner");
    fixture.kubectl("delete pods --all");
    for plugin_file in ["/tmp/Dev-1", "/tmp/Dev-2"] {
        drop(std::fs::remove_file(plugin_file));
    }
}
