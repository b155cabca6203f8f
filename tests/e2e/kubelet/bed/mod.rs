//! A Kubernetes cluster with real kubelets and containerd 2, and a mete cluster on the same machines.
//!
//! The test's thread moves to the control machine, a network namespace with the control plane, the
//! master and the frameworks, so it must create its threads after [`Bed::start`]. The nodes `n1`
//! and `n2` have kubeadm's paths, and share only the host's PIDs, `/dev` and `/tmp`.
//!
//! All but the control plane are daemons of the [`Site`]: `master`, `batch`, `kube`, `scheduler`
//! (mete's), `n1` (the agent), `kubelet-n1` and `containerd-n1`.

mod command;
mod kubectl;
mod kubernetes;
mod machine;
mod mete;

use std::path::{Path, PathBuf};
use std::time::Duration;

pub(crate) use mete_test_support::containers::IMAGE;
use mete_test_support::{skip, tool, tool_path};
use serde_json::Value;

use self::machine::Machine;
pub(crate) use crate::kubernetes::stage::{condition, container, cores, pod};
use crate::support::command::{Answer, run_command};
use crate::support::control_plane::{ControlPlane, NEWEST, OLDEST};
use crate::support::daemon::program;
use crate::support::{CLIENT, METE, Site};

/// The control machine's address.
pub(crate) const CONTROL: &str = "10.99.0.1";

/// The deadline for anything that Kubernetes does.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Options<'a> {
    pub(crate) nodes: usize,
    /// The nodes whose containerd has NRI turned off.
    pub(crate) without_nri: &'a [&'a str],
    /// Whether to run kube-proxy and CoreDNS.
    pub(crate) services: bool,
    pub(crate) secure: bool,
    /// Whether to call [`Bed::start_mete`].
    pub(crate) mete: bool,
    /// Whether to call [`Bed::start_framework`] after it, with `kube_flags`.
    pub(crate) framework: bool,
    pub(crate) kube_flags: &'a [&'a str],
    pub(crate) agent_flags: &'a [&'a str],
    /// Each node's `/etc/mete/agent.toml`.
    pub(crate) agent_settings: &'a str,
    /// YAML that replaces or adds top-level keys of the kubelets' configuration.
    pub(crate) kubelet_settings: &'a str,
    /// The directory of the Kubernetes binaries: absolute, or below `target/tools`.
    pub(crate) kubernetes: &'a str,
    /// More flags for the API server. `feature-gates` also goes to the cluster's other components.
    pub(crate) cluster_flags: &'static [(&'static str, &'static str)],
}

impl Default for Options<'_> {
    /// The newest Kubernetes, unless `METE_BED_OLDEST` is set.
    fn default() -> Self {
        match std::env::var_os("METE_BED_OLDEST") {
            Some(_) => Self::oldest(),
            None => Self::newest(),
        }
    }
}

impl Options<'_> {
    /// The oldest Kubernetes, with the mutating admission policies that later ones have by default.
    pub(crate) fn oldest() -> Self {
        Self {
            kubernetes: OLDEST,
            cluster_flags: &[
                ("feature-gates", "MutatingAdmissionPolicy=true"),
                (
                    "runtime-config",
                    "admissionregistration.k8s.io/v1beta1=true",
                ),
            ],
            ..Self::newest()
        }
    }

    pub(crate) fn newest() -> Self {
        Self {
            nodes: 2,
            without_nri: &[],
            services: false,
            secure: false,
            mete: true,
            framework: true,
            kube_flags: &[],
            agent_flags: &["--cpus=0-1", "--memory=2GiB"],
            agent_settings: "",
            kubelet_settings: "",
            kubernetes: NEWEST,
            cluster_flags: &[],
        }
    }
}

#[derive(Debug)]
pub(crate) struct Bed {
    // Dropped first: the site would kill the scripts that clean up.
    machines: Vec<Machine>,
    pub(crate) plane: ControlPlane,
    pub(crate) site: Site,
    is_secure: bool,
    agent_flags: Vec<String>,
    feature_gates: &'static str,
}

/// Whether a pod runs and is ready.
pub(crate) fn is_running(pod: &Value) -> bool {
    pod["status"]["phase"] == "Running" && condition(pod, "Ready")["status"] == "True"
}

impl Bed {
    /// Starts the cluster and waits until it can run pods. `None` if the test is skipped.
    pub(crate) fn start(options: Options<'_>) -> Option<Self> {
        let site = Site::new();
        if !site.may_mount() {
            skip("kubelets need root and namespaces");
            return None;
        }
        machine::enter_control_machine(&site);
        install_programs(&site, &options)?;
        let flags = options.cluster_flags;
        let gates = flags.iter().find(|(name, _)| *name == "feature-gates");
        let feature_gates = gates.map_or("", |(_, value)| value);
        let plane = ControlPlane::start_with(
            site.path("bin"),
            &site.path("plane"),
            CONTROL.parse().expect("an address"),
            &[flags, &[("service-account-max-token-expiration", "24h")]].concat(),
            &[("feature-gates", feature_gates)],
        );
        let machines = (1..=options.nodes).map(|number| Machine::start(&site, number));
        let mut bed = Self {
            machines: machines.collect(),
            plane,
            site,
            is_secure: options.secure,
            agent_flags: options.agent_flags.iter().map(|&it| it.into()).collect(),
            feature_gates,
        };
        bed.set_mete_prefix(CLIENT, CONTROL, None);
        bed.start_kubernetes(&options);
        for machine in &bed.machines {
            machine.write("/etc/mete/agent.toml", options.agent_settings);
        }
        if options.mete {
            bed.start_mete();
            if options.framework {
                bed.start_framework(options.kube_flags);
            }
        }
        Some(bed)
    }

    /// The names of the Nodes. [`Site::node`] gives their names in mete.
    pub(crate) fn nodes(&self) -> Vec<String> {
        self.machines.iter().map(|it| it.name.clone()).collect()
    }

    /// Runs a script on a node or on [`CONTROL`], with `mete`, `kubectl` and `ctr` on its path.
    pub(crate) fn sh(&self, machine: &str, script: &str) -> Answer {
        let mut command = program(&self.site, "env");
        command.args(self.enter(machine, Some("master")));
        run_command(&self.site, command, &["sh", "-ec", script], None)
    }

    /// Starts any program as the site's daemon `name`, on a node or on [`CONTROL`].
    pub(crate) fn spawn(&mut self, machine: &str, name: &str, command: &[&str]) {
        self.set_prefix(name, self.enter(machine, None), r#"exec "$@""#);
        self.site.spawn(name, command);
    }

    /// Where the test finds a node's file.
    pub(crate) fn node_path(&self, node: &str, path: &str) -> PathBuf {
        self.machine(node).path(path)
    }

    /// Imports an image archive on every node.
    pub(crate) fn import(&self, archive: &Path) {
        let import = format!("ctr images import --local '{}'", archive.display());
        for node in self.nodes() {
            self.sh(&node, &import).done();
        }
    }

    fn machine(&self, node: &str) -> &Machine {
        let found = self.machines.iter().find(|it| it.name == node);
        found.unwrap_or_else(|| panic!("the bed has no node {node}"))
    }

    /// The command prefix that runs a program on a machine. In a secure cluster, it has the
    /// credentials in this directory of the site.
    fn enter(&self, machine: &str, credentials: Option<&str>) -> Vec<String> {
        let path = std::env::var("PATH").unwrap_or_default();
        let mut prefix = vec![
            "env".to_owned(),
            format!("PATH={}:{path}:/usr/sbin", self.site.arg("bin")),
            format!("KUBECONFIG={}", self.plane.kubeconfig().display()),
        ];
        let credentials = credentials.filter(|_| self.is_secure);
        prefix.extend(credentials.map(|it| format!("METE_CREDENTIALS={}", self.site.arg(it))));
        if machine != CONTROL {
            prefix.extend(["on", machine].map(str::to_owned));
        }
        prefix
    }

    fn set_mete_prefix(&mut self, name: &str, machine: &str, credentials: Option<&str>) {
        self.set_prefix(name, self.enter(machine, credentials), r#"exec mete "$@""#);
    }

    fn set_prefix(&mut self, name: &str, mut prefix: Vec<String>, script: &str) {
        // The site appends the built binary's path, which becomes `$0`.
        prefix.extend(["sh", "-c", script].map(str::to_owned));
        self.site.set_prefix(name, prefix);
    }
}

impl Drop for Bed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let script = "kubectl --request-timeout=10s get nodes,pods --all-namespaces -o wide
                kubectl --request-timeout=10s events --all-namespaces | tail -n 40";
            eprintln!("######## Kubernetes\n{}", self.sh(CONTROL, script).stdout);
        }
    }
}

/// Links the cluster's programs into the site's `bin`. `None` if one is missing.
fn install_programs(site: &Site, options: &Options<'_>) -> Option<()> {
    let kubernetes = "kube-apiserver kube-controller-manager kube-scheduler kubectl kubelet";
    let mut wanted = vec![
        (options.kubernetes, kubernetes),
        match options.kubernetes {
            OLDEST => (OLDEST, "etcd"),
            _ => (NEWEST, "etcd test-driver steered-driver"),
        },
        ("containerd", "containerd containerd-shim-runc-v2 ctr"),
    ];
    if options.services {
        let has_proxy = tool_path(options.kubernetes).join("kube-proxy").exists();
        let proxy = if has_proxy {
            options.kubernetes
        } else {
            "conformance"
        };
        wanted.extend([(proxy, "kube-proxy"), ("coredns/bin", "coredns")]);
    }
    for (directory, names) in wanted {
        for name in names.split(' ') {
            let program = tool(&format!("{directory}/{name}"))?;
            std::os::unix::fs::symlink(program, site.path("bin").join(name)).expect("writable");
        }
    }
    // A build must not replace mete under a running cluster.
    let built = std::env::var("METE_BED_BINARY").unwrap_or_else(|_| METE.to_owned());
    let copy = [
        "-c",
        r#"ln -L "$0" "$1" || cp "$0" "$1""#,
        &built,
        &site.arg("bin/mete"),
    ];
    run_command(site, std::process::Command::new("sh"), &copy, None).done();
    Some(())
}
