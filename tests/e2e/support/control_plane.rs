//! A blocking interface to [`mete_local_kubernetes`]'s control plane, which panics on errors and
//! can inject API server faults.

use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::process::{Child, Output};

use mete_local_kubernetes::control::{self, API_SERVER, Options};
use mete_local_kubernetes::programs::Programs;
use mete_test_support::{reserve, tool};
use rustix::process::{Pid, Signal, kill_process};

use super::framework::runtime;

/// The newest supported Kubernetes, below `target/tools`. The long suite builds it from source.
pub(crate) const NEWEST: &str = "kubernetes";
/// The oldest supported Kubernetes, which is prebuilt.
pub(crate) const OLDEST: &str = "kubernetes-oldest/bin";

/// The address of the cluster's DNS service.
pub(crate) const CLUSTER_DNS: &str = "10.96.0.10";

const API_SERVER_FLAGS: &[(&str, &str)] = &[
    ("service-account-max-token-expiration", "2h"),
    // For aggregated API servers, such as metrics-server.
    ("proxy-client-cert-file", "proxy.crt"),
    ("proxy-client-key-file", "proxy.key"),
    ("requestheader-client-ca-file", "ca.crt"),
    ("requestheader-allowed-names", "proxy"),
    ("requestheader-username-headers", "X-Remote-User"),
    ("requestheader-group-headers", "X-Remote-Group"),
    ("requestheader-extra-headers-prefix", "X-Remote-Extra-"),
];

const CONTROLLER_FLAGS: &[(&str, &str)] = &[
    ("node-monitor-period", "2s"),
    ("node-monitor-grace-period", "20s"),
];

/// A running control plane. If the test fails, it prints the end of each log.
#[derive(Debug)]
pub(crate) struct ControlPlane(control::ControlPlane);

impl ControlPlane {
    /// Starts everything but the scheduler. Reports a skip if the binaries are missing.
    pub(crate) fn start(directory: &Path) -> Option<Self> {
        Self::start_release(NEWEST, directory)
    }

    /// Like [`Self::start`], with [`NEWEST`] or [`OLDEST`].
    pub(crate) fn start_release(release: &str, directory: &Path) -> Option<Self> {
        let (programs, address) = (programs_of(release)?, Ipv4Addr::LOCALHOST.into());
        Some(Self::start_with(
            programs,
            directory,
            address,
            &[],
            CONTROLLER_FLAGS,
        ))
    }

    /// Like [`Self::start`], with the API server at this address.
    pub(crate) fn start_at(directory: &Path, address: IpAddr) -> Option<Self> {
        Some(Self::start_with(
            programs()?,
            directory,
            address,
            &[],
            CONTROLLER_FLAGS,
        ))
    }

    /// Like [`Self::start_at`], with these binaries and more flags.
    pub(crate) fn start_with(
        programs: PathBuf,
        directory: &Path,
        address: IpAddr,
        api_server_flags: &[(&'static str, &'static str)],
        controller_flags: &[(&'static str, &'static str)],
    ) -> Self {
        let options = Options {
            api_server: (address, reserve::port()).into(),
            etcd_port: reserve::port(),
            api_server_flags: [API_SERVER_FLAGS, api_server_flags].concat().leak(),
            controller_flags: controller_flags.to_vec().leak(),
        };
        let start = control::ControlPlane::start_with(Programs(programs), directory, options);
        Self(runtime().block_on(start).expect("a control plane"))
    }

    /// Starts the scheduler with this configuration.
    pub(crate) fn schedule(&mut self, configuration: &str) {
        let file = self.write("scheduler.yaml", configuration);
        // With leader election, it would exit when the API server hangs.
        let flags = [
            ("leader-elect", "false"),
            ("secure-port", "0"),
            ("config", &file),
        ];
        self.add("kube-scheduler", &flags);
    }

    /// Starts a process that ends with the control plane.
    pub(crate) fn add(&mut self, program: &str, flags: &[(&str, &str)]) {
        self.0.add(program, flags).expect("the program starts");
    }

    /// Suspends or resumes the API server. While suspended, it takes connections and never answers.
    pub(crate) fn freeze(&self, is_frozen: bool) {
        let signal = if is_frozen {
            Signal::STOP
        } else {
            Signal::CONT
        };
        let server = self.0.processes().iter().find(|it| it.name() == API_SERVER);
        let pid = server.and_then(|it| Pid::from_raw(it.pid().cast_signed()));
        kill_process(pid.expect("an API server"), signal).expect("it runs");
    }

    /// Kills the API server, and waits for the next one.
    pub(crate) fn restart_api_server(&mut self) {
        runtime()
            .block_on(self.0.start_api_server())
            .expect("an API server");
    }

    /// One of the programs of `tests/kubernetes`.
    pub(crate) fn program(&self, name: &str) -> PathBuf {
        self.0.programs().path(name)
    }

    /// The administrator's credentials.
    pub(crate) fn kubeconfig(&self) -> PathBuf {
        self.0.kubeconfig()
    }

    /// The CA certificate file.
    pub(crate) fn authority(&self) -> PathBuf {
        self.0.authority()
    }

    pub(crate) fn kubectl(&self, arguments: &[&str]) -> Output {
        self.kubectl_with_input(arguments, "")
    }

    pub(crate) fn apply(&self, objects: &str) {
        let applied = self.kubectl_with_input(&["apply", "-f", "-"], objects);
        assert!(applied.status.success(), "{applied:?}");
    }

    /// Starts kubectl as the administrator, with piped input and output.
    pub(crate) fn spawn_kubectl(&self, arguments: &[&str]) -> Child {
        self.0
            .command(arguments)
            .into_std()
            .spawn()
            .expect("kubectl starts")
    }

    pub(crate) fn kubectl_with_input(&self, arguments: &[&str], input: &str) -> Output {
        let mut child = self.spawn_kubectl(arguments);
        let mut stdin = child.stdin.take().expect("a pipe");
        // If kubectl exits before it has read everything, its output has the reason.
        let _exited = stdin.write_all(input.as_bytes());
        drop(stdin);
        child.wait_with_output().expect("kubectl exits")
    }

    fn write(&self, name: &str, text: &str) -> String {
        let path = self.kubeconfig().with_file_name(name);
        std::fs::write(&path, text).expect("writable");
        path.display().to_string()
    }
}

impl Drop for ControlPlane {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for process in self.0.processes() {
            let log = process.log();
            let lines: Vec<&str> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(20)..].join("\n");
            eprintln!("######## {}:\n{tail}", process.name());
        }
    }
}

/// The directory of the control plane's binaries. Reports a skip if they are missing.
pub(crate) fn programs() -> Option<PathBuf> {
    programs_of(NEWEST)
}

fn programs_of(release: &str) -> Option<PathBuf> {
    tool(&format!("{release}/kube-apiserver"))?
        .parent()
        .map(Path::to_owned)
}
