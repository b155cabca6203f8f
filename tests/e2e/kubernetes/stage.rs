//! A control plane, a master, the framework, and one agent with two CPUs and a container runtime.

use std::time::Duration;

use crate::support::control_plane::{ControlPlane, NEWEST};
use mete_test_support::containers::{Containerd, IMAGE, Release};
use serde_json::{Value, json};

use crate::kubernetes::{done, get, is_running, kubectl};
use crate::support::{Site, holds, kube, within};

/// Kubernetes takes half a minute to mark a node as unreachable.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct Stage {
    pub(crate) containerd: Option<Containerd>,
    pub(crate) plane: ControlPlane,
    pub(crate) site: Site,
}

/// A container that runs a script and then waits for SIGTERM.
pub(crate) fn container(name: &str, script: &str, resources: Value) -> Value {
    let script = format!("{script}\ntrap 'exit 0' TERM; sleep 10000 & wait");
    json!({
        "name": name, "image": IMAGE, "imagePullPolicy": "Never",
        "command": ["sh", "-c", script], "resources": resources,
    })
}

/// A pod of these containers.
pub(crate) fn pod(name: &str, containers: &[Value]) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name },
        "spec": { "terminationGracePeriodSeconds": 2, "containers": containers },
    })
}

/// One of the conditions of a pod or node; null if it has none of that kind.
pub(crate) fn condition<'a>(object: &'a Value, kind: &str) -> &'a Value {
    let mut all = object["status"]["conditions"]
        .as_array()
        .into_iter()
        .flatten();
    all.find(|it| it["type"] == kind).unwrap_or(&Value::Null)
}

/// The status of a pod's first container.
pub(crate) fn first(pod: &Value) -> &Value {
    &pod["status"]["containerStatuses"][0]
}

/// The granted cores in a pod's annotation.
pub(crate) fn cores(pod: &Value) -> String {
    let granted = pod["metadata"]["annotations"]["mete/granted"].as_str();
    let granted: Value = serde_json::from_str(granted.unwrap_or("{}")).expect("JSON");
    granted["cores"].as_str().unwrap_or_default().to_owned()
}

impl Stage {
    /// `None` if the test is skipped.
    pub(crate) fn new() -> Option<Self> {
        Self::on(&["--cpus=0-1", "--memory=1GiB"])
    }

    /// Like [`Self::new`], with these agent flags.
    pub(crate) fn on(agent_flags: &[&str]) -> Option<Self> {
        Self::at(Site::new(), agent_flags)
    }

    /// Like [`Self::on`], in an existing site where nothing runs yet.
    pub(crate) fn at(site: Site, agent_flags: &[&str]) -> Option<Self> {
        Self::with_kubernetes(NEWEST, site, agent_flags)
    }

    /// Like [`Self::at`], with the Kubernetes binaries in this directory below `target/tools`.
    pub(crate) fn with_kubernetes(
        release: &str,
        mut site: Site,
        agent_flags: &[&str],
    ) -> Option<Self> {
        let containerd = Containerd::start(Release::Packaged, &site.path("containerd"))?;
        let mut plane = ControlPlane::start_release(release, &site.path("plane"))?;
        site.start_master();
        site.mete(&["quota", "set", "kubernetes"]).done();
        let settings = format!("[devices]\nplugins = \"{}\"\n", site.arg("plugins"));
        std::fs::write(site.path("agent.toml"), settings).expect("a file");
        let (file, socket) = (
            site.arg("agent.toml"),
            containerd.socket().display().to_string(),
        );
        let flags = ["--containers", &socket, "--config", &file];
        site.start_agent("n1", &[agent_flags, &flags].concat());
        let nodes = format!("{}:0", kube::own_address());
        kube::start(
            &mut site,
            &mut plane,
            &["--nodes-listen", &nodes, "--band=cheap=spill"],
        );
        Some(Self {
            containerd: Some(containerd),
            plane,
            site,
        })
    }

    /// Waits until an object such as `pod/NAME` meets a condition, and returns it.
    pub(crate) fn until(&self, object: &str, what: &str, check: impl Fn(&Value) -> bool) -> Value {
        within(TIMEOUT, &format!("{object}: {what}"), || {
            let found = get(&self.plane, &[object])?;
            holds(check(&found), || found.to_string()).map(|()| found)
        })
    }

    /// Waits until a pod, `pod/NAME`, is in this phase.
    pub(crate) fn until_phase(&self, pod: &str, phase: &str) {
        self.until(pod, phase, |found| found["status"]["phase"] == phase);
    }

    /// Runs kubectl with the words of `line`, which must succeed.
    pub(crate) fn kubectl(&self, line: &str) -> String {
        kubectl(&self.plane, line)
    }

    pub(crate) fn containerd(&self) -> &Containerd {
        self.containerd.as_ref().expect("it runs")
    }

    /// Waits until a daemon has logged this text.
    pub(crate) fn wait_for_log(&mut self, daemon: &str, text: &str) {
        within(TIMEOUT, text, || {
            let log = self.site.daemon(daemon).alive()?;
            holds(log.contains(text), || log)
        });
    }

    /// Creates a pod and waits until it is ready.
    pub(crate) fn run(&self, pod: &Value) -> Value {
        self.plane.apply(&pod.to_string());
        self.until(
            &format!("pod/{}", crate::kubernetes::name_of(pod)),
            "to run",
            is_running,
        )
    }

    /// Runs a script in a container and returns its output.
    pub(crate) fn exec(&self, pod: &str, container: &str, script: &str) -> String {
        let output = done(
            &self.plane,
            &["exec", pod, "-c", container, "--", "sh", "-c", script],
        );
        output.trim().to_owned()
    }

    pub(crate) fn delete(&self, pod: &str) {
        done(&self.plane, &["delete", "--timeout=60s", "pod", pod]);
    }
}
