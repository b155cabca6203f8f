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

/// A program beside the node, for as long as this is kept.
struct Beside {
    child: Child,
    log: PathBuf,
}

impl Drop for Beside {
    fn drop(&mut self) {
        let _gone = self.child.kill();
        let _gone = self.child.wait();
        if std::thread::panicking() {
            let said = std::fs::read_to_string(&self.log).unwrap_or_default();
            eprintln!("######## {}:\n{said}", self.log.display());
        }
    }
}

impl Fixture {
    fn begin() -> Option<Self> {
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

    fn beside(&self, name: &str, command: &mut Command) -> Beside {
        let log = self.site.path(&format!("{name}.log"));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        command.stderr(File::create(&log).expect("a log"));
        let child = command.env_remove("KUBECONFIG").spawn().expect(name);
        Beside { child, log }
    }

    fn apply(&self, items: &[Value]) {
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": items });
        self.plane.apply(&list.to_string());
    }

    /// The words of `line` are kubectl's arguments.
    fn kubectl(&self, line: &str) -> String {
        kubectl(&self.plane, line)
    }

    /// Waits until kubectl says a text.
    fn until_said(&self, line: &str, text: &str) -> String {
        until(&format!("kubectl {line} to say {text}"), || {
            let said = self.plane.kubectl(&line.split(' ').collect::<Vec<_>>());
            let all = String::from_utf8_lossy(&said.stdout).into_owned();
            holds(all.contains(text), || format!("{said:?}")).map(|()| all)
        })
    }

    fn until_running(&self, name: &str) -> Value {
        until(&format!("the pod {name} to run"), || {
            let pod = get(&self.plane, &["pod", name])?;
            let status = &pod["status"];
            holds(status["phase"] == "Running", || status.to_string()).map(|()| pod)
        })
    }

    /// What a container has said of itself.
    fn seen_by(&self, pod: &str, container: &str) -> String {
        self.until_said(&format!("logs {pod} -c {container}"), "Cpus_allowed_list")
    }
}

/// One that says what it has, and stays.
fn container(name: &str, resources: &Value) -> Value {
    let script = "trap exit TERM; env; ls /tmp; grep Cpus_allowed_list /proc/self/status; \
                  sleep 1000 & wait";
    json!({
        "name": name, "image": IMAGE, "imagePullPolicy": "Never",
        "command": ["sh", "-c", script], "resources": resources,
    })
}

/// On the node's network: the story beside this one has the addresses of this process.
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
fn pods_get_the_devices_of_their_claims() {
    let Some(plugin) = mete_test_support::tool("go/sample-device-plugin") else {
        return;
    };
    let Some(mut story) = Fixture::begin() else {
        return;
    };
    let _metrics = tools::metrics_server(&story);
    let _plugin = shared::plugin(&story, &plugin);
    shared::a_pod_gets_what_the_scheduler_chose(&story);
    shared::a_pinned_pod_with_a_plugins_device(&story);
    tools::a_terminal(&story, "pinned");
    shared::a_pod_that_names_its_node_shows_its_grant_too(&story);
    shared::a_device_that_batch_took_first_is_chosen_anew(&story);
    shared::a_claim_takes_back_what_batch_has_borrowed(&story);
    drivers::all(&mut story);
    tools::top(&story, "owner");
    story.kubectl("delete pods --all");
    for made_by_the_plugin in ["/tmp/Dev-1", "/tmp/Dev-2"] {
        drop(std::fs::remove_file(made_by_the_plugin));
    }
}
