//! Finds the kubelet of this machine and reads its configuration.
//!
//! The kubelet is the process that serves the pod resources socket in its root directory. Other
//! kubelets that are visible in `/proc`, such as those of nested clusters, are thus never found.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use x509_parser::pem::Pem;

use crate::cgroup::{Hierarchies, KernelFiles, PodTree};

const POD_RESOURCES_SOCKET: &str = "pod-resources/kubelet.sock";
const DEFAULT_RUNTIME: &str = "/run/containerd/containerd.sock";
/// k3s embeds the kubelet, whose flags are then not visible.
const K3S_RUNTIME: &str = "/run/k3s/containerd/containerd.sock";

/// A kubelet on this machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Kubelet {
    /// The name of its Node.
    pub node_name: String,
    /// Its `--root-dir`.
    pub root_dir: PathBuf,
    /// Its `cgroupRoot`; `None` if it has no pod cgroups that the agent can see.
    pub cgroup_root: Option<String>,
    /// The socket of its container runtime.
    pub runtime_socket: PathBuf,
    /// The setting that makes it write cpusets itself, if any.
    pub static_policy: Option<String>,
}

impl Kubelet {
    /// The cgroups of its pods, if they exist yet.
    pub(crate) fn pod_tree(&self) -> Option<PodTree> {
        let hierarchies = Hierarchies::read("/proc".as_ref(), Some("/")).ok()?;
        PodTree::find(hierarchies, self.cgroup_root.as_ref()?)
    }

    /// Whether a pod may still have containers. Without pod cgroups, its directory tells.
    #[must_use]
    pub fn has_pod_cgroup(&self, uid: &str) -> bool {
        match self.pod_tree() {
            Some(tree) => tree.pod(&KernelFiles, uid).is_some(),
            None => self.root_dir.join("pods").join(uid).exists(),
        }
    }

    /// Whether its container runtime listens at `socket`.
    pub(crate) fn uses_runtime(&self, socket: &Path) -> bool {
        let own = socket_id(&self.runtime_socket);
        self.runtime_socket == socket || (own.is_some() && own == socket_id(socket))
    }

    /// Why the agent cannot set the cpusets of pods, as "problem; remedy".
    pub(crate) fn cpuset_problem(&self) -> Option<String> {
        match (&self.static_policy, &self.cgroup_root) {
            (Some(setting), _) => Some(format!(
                "the kubelet's {setting} is static, so it assigns cpusets itself; remove that \
                 setting from the kubelet"
            )),
            (None, None) => Some(
                "the agent cannot see the cgroups of the kubelet's pods; enable cgroupsPerQOS, and \
                 run both in the same cgroup namespace"
                    .to_owned(),
            ),
            (None, Some(_)) => None,
        }
    }
}

/// Changes whenever a socket is bound again.
pub(super) type SocketId = (u64, u64, i64, i64);

fn socket_id(socket: &Path) -> Option<SocketId> {
    let it = socket.metadata().ok()?;
    Some((it.dev(), it.ino(), it.ctime(), it.ctime_nsec()))
}

/// Identifies one start of the kubelet.
pub(super) fn instance(root_dir: &Path) -> Option<SocketId> {
    socket_id(&root_dir.join(POD_RESOURCES_SOCKET))
}

/// Whether a kubelet has used this directory and has not been reset since.
pub(super) fn is_installed(root_dir: &Path) -> bool {
    root_dir.join("pods").is_dir()
}

/// The process that listens at `socket`, if it is in this PID namespace.
pub(super) fn server_pid(socket: &Path) -> Option<i32> {
    let stream = UnixStream::connect(socket).ok()?;
    stream.set_nonblocking(true).ok()?;
    // Unlike rustix, tokio can represent the pid 0 of a peer in another namespace.
    let stream = tokio::net::UnixStream::from_std(stream).ok()?;
    stream.peer_cred().ok()?.pid().filter(|pid| *pid > 0)
}

/// The running kubelet with this root directory. Blocks briefly, and needs a tokio runtime.
pub(super) fn find(root_dir: &Path) -> Option<Kubelet> {
    if !is_installed(root_dir) {
        return None;
    }
    let pid = server_pid(&root_dir.join(POD_RESOURCES_SOCKET))?;
    let process = Process::read(format!("/proc/{pid}").into())?;
    // An agent serves the same socket on a machine without a kubelet.
    let is_agent = pid.unsigned_abs() == std::process::id() || process.is_named("mete");
    let namespace = |process: &Path| fs::read_link(process.join("ns/cgroup")).ok();
    let sees_cgroups = namespace(&process.directory) == namespace("/proc/self".as_ref());
    (!is_agent).then(|| process.describe(root_dir, sees_cgroups))
}

/// A process, through its directory in `/proc`.
struct Process {
    directory: PathBuf,
    arguments: Vec<String>,
}

impl Process {
    fn read(directory: PathBuf) -> Option<Self> {
        let line = fs::read_to_string(directory.join("cmdline")).ok()?;
        let arguments = line.split('\0').map(str::to_owned).collect();
        (!line.is_empty()).then_some(Self {
            directory,
            arguments,
        })
    }

    fn is_named(&self, prefix: &str) -> bool {
        fs::read_to_string(self.directory.join("comm")).is_ok_and(|it| it.starts_with(prefix))
    }

    fn flag(&self, name: &str) -> Option<&str> {
        let mut arguments = self.arguments.iter().enumerate().rev();
        let value = arguments.find_map(|(index, argument)| {
            match argument.strip_prefix("--")?.strip_prefix(name)? {
                "" => self.arguments.get(index + 1).map(String::as_str),
                rest => rest.strip_prefix('='),
            }
        });
        value.filter(|value| !value.is_empty())
    }

    /// A path as the process sees it.
    fn path(&self, path: &str) -> PathBuf {
        let base = if path.starts_with('/') { "root" } else { "cwd" };
        self.directory.join(base).join(path.trim_start_matches('/'))
    }

    /// The configuration file and its drop-ins, in rising precedence.
    fn configuration(&self) -> Vec<Value> {
        let drop_ins = self
            .flag("config-dir")
            .and_then(|it| fs::read_dir(self.path(it)).ok());
        let mut files: Vec<PathBuf> = drop_ins
            .into_iter()
            .flatten()
            .flatten()
            .map(|it| it.path())
            .collect();
        files.retain(|it| it.extension().is_some_and(|it| it == "conf"));
        files.sort();
        let files = self
            .flag("config")
            .map(|it| self.path(it))
            .into_iter()
            .chain(files);
        files
            .filter_map(|it| serde_saphyr::from_str(&fs::read_to_string(it).ok()?).ok())
            .collect()
    }

    /// The Node name in the client certificate.
    fn certified_name(&self) -> Option<String> {
        let directory = self.path(self.flag("cert-dir").unwrap_or("/var/lib/kubelet/pki"));
        let bytes = fs::read(directory.join("kubelet-client-current.pem")).ok()?;
        let pem = Pem::iter_from_buffer(&bytes)
            .map_while(Result::ok)
            .find(|it| it.label == "CERTIFICATE")?;
        let certificate = pem.parse_x509().ok()?;
        let name = certificate
            .subject()
            .iter_common_name()
            .next()?
            .as_str()
            .ok()?;
        name.strip_prefix("system:node:").map(str::to_owned)
    }

    fn describe(&self, root_dir: &Path, sees_cgroups: bool) -> Kubelet {
        let files = self.configuration();
        let setting = |flag: &str, key: &str| {
            self.flag(flag).map(str::to_owned).or_else(|| {
                let value = files.iter().rev().find_map(|file| file.get(key))?;
                Some(
                    value
                        .as_str()
                        .map_or_else(|| value.to_string(), str::to_owned),
                )
                .filter(|it| !it.is_empty())
            })
        };
        let host = rustix::system::uname();
        let host = host.nodename().to_string_lossy();
        let host = self.flag("hostname-override").unwrap_or(&host);
        let has_pod_cgroups =
            setting("cgroups-per-qos", "cgroupsPerQOS").as_deref() != Some("false");
        let endpoint = setting("container-runtime-endpoint", "containerRuntimeEndpoint");
        let default = if self.is_named("k3s") {
            K3S_RUNTIME
        } else {
            DEFAULT_RUNTIME
        };
        let static_policy = ["cpu", "memory"].into_iter().find(|manager| {
            let state = fs::read(root_dir.join(format!("{manager}_manager_state")));
            let state: Value =
                serde_json::from_slice(&state.unwrap_or_default()).unwrap_or_default();
            // The state file appears only some time after the socket.
            let configured = setting(
                &format!("{manager}-manager-policy"),
                &format!("{manager}ManagerPolicy"),
            );
            configured
                .as_deref()
                .or(state["policyName"].as_str())
                .is_some_and(|it| it.eq_ignore_ascii_case("static"))
        });
        Kubelet {
            node_name: self
                .certified_name()
                .unwrap_or_else(|| host.trim().to_lowercase()),
            root_dir: root_dir.to_owned(),
            cgroup_root: (sees_cgroups && has_pod_cgroups)
                .then(|| setting("cgroup-root", "cgroupRoot").unwrap_or_default()),
            runtime_socket: endpoint
                .as_deref()
                .unwrap_or(default)
                .trim_start_matches("unix://")
                .into(),
            static_policy: static_policy.map(|manager| format!("{manager}ManagerPolicy")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(root: &Path, file: &str, text: &str) {
        let path = root.join(file);
        fs::create_dir_all(path.parent().expect("a parent")).expect("writable");
        fs::write(path, text).expect("writable");
    }

    #[test]
    fn flags_override_drop_ins_and_file() {
        let at = tempfile::tempdir().expect("a directory");
        let line =
            "kubelet --config /k.yaml --config-dir=d --hostname-override=N7 --cgroup-root=/flag";
        put(at.path(), "cmdline", &line.replace(' ', "\0"));
        put(
            at.path(),
            "root/k.yaml",
            "cgroupRoot: /file\ncontainerRuntimeEndpoint: unix:///a\ncpuManagerPolicy: static",
        );
        put(
            at.path(),
            "cwd/d/1.conf",
            "containerRuntimeEndpoint: unix:///b",
        );
        let kubelet = Process::read(at.path().into())
            .expect("readable")
            .describe(at.path(), true);
        assert_eq!(kubelet.node_name, "n7");
        assert_eq!(kubelet.cgroup_root.as_deref(), Some("/flag"));
        assert_eq!(kubelet.runtime_socket, Path::new("/b"));
        assert!(
            kubelet
                .cpuset_problem()
                .expect("static")
                .contains("cpuManagerPolicy")
        );
    }

    #[tokio::test]
    async fn own_socket_is_not_a_kubelet() {
        let at = tempfile::tempdir().expect("a directory");
        put(at.path(), "pods/left-over", "");
        put(at.path(), "pod-resources/left-over", "");
        let _own =
            tokio::net::UnixListener::bind(at.path().join(POD_RESOURCES_SOCKET)).expect("free");
        assert_eq!(find(at.path()), None);
    }
}
