//! Reads and changes the bed's Kubernetes objects, as the administrator.

use std::fmt::Display;
use std::time::Duration;

use serde_json::Value;

use super::{Bed, TIMEOUT, is_running};
use crate::support::{holds, within};

/// Polling without a pause would keep a core busy with starting kubectl.
const POLL_INTERVAL: Duration = Duration::from_millis(400);

/// Polls until `check` succeeds, for at most [`TIMEOUT`].
pub(super) fn poll<T>(what: &str, mut check: impl FnMut() -> Result<T, String>) -> T {
    within(TIMEOUT, what, || {
        check().inspect_err(|_| std::thread::sleep(POLL_INTERVAL))
    })
}

impl Bed {
    /// Runs kubectl with arguments that are quoted as in a shell. Returns stdout, or else stderr.
    pub(crate) fn try_kubectl(&self, line: &str) -> Result<String, String> {
        let words = shlex::split(line).expect("balanced quotes");
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let output = self.plane.kubectl(&words);
        let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
        holds(output.status.success(), || text(&output.stderr)).map(|()| text(&output.stdout))
    }

    /// Like [`Self::try_kubectl`], for a command that must succeed.
    pub(crate) fn kubectl(&self, line: &str) -> String {
        let result = self.try_kubectl(line);
        result.unwrap_or_else(|error| panic!("kubectl {line}: {error}"))
    }

    /// Reads an object or a list, such as `-n web pod/a`.
    pub(crate) fn get(&self, object: &str) -> Result<Value, String> {
        let text = self.try_kubectl(&format!("get -o json {object}"))?;
        serde_json::from_str(&text).map_err(|error| error.to_string())
    }

    /// Applies JSON or YAML.
    pub(crate) fn apply(&self, objects: impl Display) {
        self.plane.apply(&objects.to_string());
    }

    /// Waits until an object meets a condition, and returns it.
    pub(crate) fn until(&self, object: &str, what: &str, check: impl Fn(&Value) -> bool) -> Value {
        poll(&format!("{object} {what}"), || {
            let found = self.get(object)?;
            holds(check(&found), || found.to_string()).map(|()| found)
        })
    }

    /// `kubectl wait` fails for a CRD that has no status yet.
    pub(crate) fn wait_for_crds(&self) {
        poll("the CRDs", || {
            self.try_kubectl("wait --for=condition=Established crd --all")
        });
    }

    /// Creates a pod and waits until it is ready.
    pub(crate) fn run(&self, pod: &Value) -> Value {
        self.apply(pod);
        let name = pod["metadata"]["name"].as_str().expect("a name");
        let namespace = pod["metadata"]["namespace"].as_str().unwrap_or("default");
        self.until(&format!("-n {namespace} pod/{name}"), "to run", is_running)
    }

    /// Runs a script in a pod, such as `-n web a`, and returns its output.
    pub(crate) fn exec(&self, pod: &str, script: &str) -> String {
        let script = shlex::try_quote(script).expect("no NUL");
        self.kubectl(&format!("exec {pod} -- sh -c {script}"))
    }

    /// Creates a namespace unless it exists, and waits until it admits pods.
    pub(crate) fn namespace(&self, name: &str) {
        self.apply(format!(
            "apiVersion: v1\nkind: Namespace\nmetadata: {{name: {name}}}"
        ));
        self.until(
            &format!("-n {name} serviceaccount/default"),
            "to exist",
            |_| true,
        );
    }

    /// Creates a PersistentVolume of the class `local`, in `/var/lib/volumes/NAME` on a node.
    pub(crate) fn local_volume(&self, name: &str, node: &str) {
        let path = format!("/var/lib/volumes/{name}");
        std::fs::create_dir_all(self.node_path(node, &path)).expect("writable");
        self.apply(format!(
            "apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {{name: local}}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
---
apiVersion: v1
kind: PersistentVolume
metadata: {{name: {name}}}
spec:
  storageClassName: local
  capacity: {{storage: 1Gi}}
  accessModes: [ReadWriteOnce]
  local: {{path: {path}}}
  nodeAffinity:
    required:
      nodeSelectorTerms:
      - matchExpressions: [{{key: kubernetes.io/hostname, operator: In, values: [{node}]}}]"
        ));
    }
}
