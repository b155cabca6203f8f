//! A Kubernetes control plane (etcd, API server, controller manager and scheduler), with helpers
//! that run kubectl against it.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use mete_cli::error::{CliError, Outcome};
use mete_kubernetes::manifests;
use mete_model::Code;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;

use super::process::LoggedProcess;
use super::programs::Programs;
use super::{certificates, free_port, make, write};

/// How long a component may take to become ready.
const TIMEOUT: Duration = Duration::from_secs(90);

/// The name of the API server's process.
pub const API_SERVER: &str = "kube-apiserver";

/// The API server's fixed flags.
const SERVER: [(&str, &str); 14] = [
    ("tls-cert-file", "server.crt"),
    ("tls-private-key-file", "server.key"),
    ("client-ca-file", "ca.crt"),
    ("service-account-issuer", "https://kubernetes.default.svc"),
    ("service-account-signing-key-file", "accounts.key"),
    ("service-account-key-file", "accounts.pub"),
    ("service-cluster-ip-range", "10.96.0.0/16"),
    ("authorization-mode", "Node,RBAC"),
    ("enable-admission-plugins", "NodeRestriction"),
    ("kubelet-client-certificate", "admin.crt"),
    ("kubelet-client-key", "admin.key"),
    ("kubelet-preferred-address-types", "InternalIP"),
    ("allow-privileged", "true"),
    ("profiling", "false"),
];

/// The controller manager's flags. Node monitoring keeps its defaults.
const CONTROLLERS: [(&str, &str); 9] = [
    // With the usual 20 calls a second, a thousand new nodes keep their taints for minutes.
    ("kube-api-qps", "200"),
    ("kubeconfig", "admin.kubeconfig"),
    ("authentication-kubeconfig", "admin.kubeconfig"),
    ("authorization-kubeconfig", "admin.kubeconfig"),
    ("root-ca-file", "ca.crt"),
    ("service-account-private-key-file", "accounts.key"),
    ("leader-elect", "false"),
    ("use-service-account-credentials", "true"),
    ("secure-port", "0"),
];

/// Where a control plane listens, and the flags that it adds to the fixed ones.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The API server's address. Unless it is loopback, the Service `kubernetes` leads there.
    pub api_server: SocketAddr,
    /// etcd's loopback port.
    pub etcd_port: u16,
    /// More flags for the API server.
    pub api_server_flags: &'static [(&'static str, &'static str)],
    /// More flags for the controller manager.
    pub controller_flags: &'static [(&'static str, &'static str)],
}

/// A running control plane.
#[derive(Debug)]
pub struct ControlPlane {
    /// In start order. They stop in reverse, since each needs the earlier ones.
    processes: Vec<LoggedProcess>,
    programs: Programs,
    directory: PathBuf,
    options: Options,
}

impl ControlPlane {
    /// Starts everything but the scheduler on loopback, and waits until pods can be created. All
    /// files are below `directory`.
    ///
    /// # Errors
    /// A component exited or was not ready in time.
    pub async fn start(programs: Programs, directory: &Path) -> Outcome<Self> {
        let options = Options {
            api_server: (Ipv4Addr::LOCALHOST, free_port()?).into(),
            etcd_port: free_port()?,
            api_server_flags: &[],
            controller_flags: &[],
        };
        Self::start_with(programs, directory, options).await
    }

    /// Like [`Self::start`], with these options.
    pub async fn start_with(
        programs: Programs,
        directory: &Path,
        options: Options,
    ) -> Outcome<Self> {
        make(directory)?;
        certificates::make(directory, options.api_server.ip())?;
        let mut plane = Self {
            processes: Vec::new(),
            programs,
            directory: directory.to_owned(),
            options,
        };
        plane.start_etcd()?;
        plane.write_credentials()?;
        plane.start_api_server().await?;
        let flags = [&CONTROLLERS, options.controller_flags].concat();
        plane.add("kube-controller-manager", &flags)?;
        // The API server refuses pods until this account exists.
        let account = ["get", "serviceaccount", "default"];
        plane.until("the controllers to be ready", &account).await?;
        Ok(plane)
    }

    /// Starts the API server, killing the previous one, and waits until it is ready.
    pub async fn start_api_server(&mut self) -> Outcome {
        self.processes
            .retain(|process| process.name() != API_SERVER);
        let address = self.options.api_server;
        let (ip, port) = (address.ip().to_string(), address.port().to_string());
        let etcd = self.etcd_url();
        let reconciler = if address.ip().is_loopback() {
            "none"
        } else {
            "lease"
        };
        let address_flags: &[(&str, &str)] = &[
            ("etcd-servers", &etcd),
            ("secure-port", &port),
            ("bind-address", &ip),
            ("advertise-address", &ip),
            ("endpoint-reconciler-type", reconciler),
        ];
        self.add(
            API_SERVER,
            &[address_flags, &SERVER, self.options.api_server_flags].concat(),
        )?;
        let ready = ["get", "--raw", "/readyz"];
        self.until("the API server to be ready", &ready).await
    }

    /// Starts the scheduler, which asks the framework at `extender`, a `host:port`.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn schedule(&mut self, extender: &str) -> Outcome {
        let scheduler = self.scheduler(Some(extender))?;
        self.processes.push(scheduler);
        Ok(())
    }

    /// Starts a scheduler, with or without an extender, that runs until it is dropped.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn scheduler(&self, extender: Option<&str>) -> Outcome<LoggedProcess> {
        let kubeconfig = self.kubeconfig().display().to_string();
        let url = format!("http://{}", extender.unwrap_or_default());
        let mut configuration = manifests::scheduler(&url, &kubeconfig);
        if extender.is_none() {
            configuration["extenders"] = json!([]);
        }
        self.spawn_scheduler("scheduler.json", configuration)
    }

    /// Starts the scheduler `name` of a framework in kubelet mode. It runs until it is dropped.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn second_scheduler(&self, extender: &str, name: &str) -> Outcome<LoggedProcess> {
        let kubeconfig = self.kubeconfig().display().to_string();
        let configuration =
            manifests::second_scheduler(&format!("http://{extender}"), &kubeconfig, name);
        self.spawn_scheduler("second-scheduler.json", configuration)
    }

    fn spawn_scheduler(&self, file: &str, mut configuration: Value) -> Outcome<LoggedProcess> {
        // The default limit of 50 calls a second is meant for shared servers.
        configuration["clientConnection"]["qps"] = json!(1_000);
        configuration["clientConnection"]["burst"] = json!(1_000);
        // There is only one replica.
        configuration["leaderElection"] = json!({ "leaderElect": false });
        let file = self.directory.join(file);
        write(&file, &configuration.to_string())?;
        let file = file.display().to_string();
        self.spawn("kube-scheduler", &[("config", &file), ("secure-port", "0")])
    }

    /// Starts a process that ends with the control plane. `program` is one of [`Self::programs`] or
    /// an absolute path.
    pub fn add(&mut self, program: &str, flags: &[(&str, &str)]) -> Outcome {
        let process = self.spawn(program, flags)?;
        self.processes.push(process);
        Ok(())
    }

    fn spawn(&self, program: &str, flags: &[(&str, &str)]) -> Outcome<LoggedProcess> {
        let flags = flags
            .iter()
            .map(|(name, value)| format!("--{name}={value}"));
        let mut command = Command::new(self.programs.path(program));
        command.args(flags).current_dir(&self.directory);
        let name = program.rsplit('/').next().unwrap_or(program);
        LoggedProcess::start(name, &self.directory, &mut command)
    }

    fn etcd_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.options.etcd_port)
    }

    fn start_etcd(&mut self) -> Outcome {
        let clients = self.etcd_url();
        // It has no peers, so the advertised peer address is never used.
        let flags = [
            ("data-dir", "etcd"),
            ("listen-client-urls", &clients),
            ("advertise-client-urls", &clients),
            ("listen-peer-urls", "http://127.0.0.1:0"),
            ("initial-advertise-peer-urls", "http://127.0.0.1:1"),
            ("initial-cluster", "default=http://127.0.0.1:1"),
            ("unsafe-no-fsync", "true"),
        ];
        self.add("etcd", &flags)
    }

    fn write_credentials(&self) -> Outcome {
        let file = |name: &str| self.directory.join(name).display().to_string();
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "mete",
            "clusters": [{ "name": "mete", "cluster": {
                "server": format!("https://{}", self.options.api_server),
                "certificate-authority": file("ca.crt"),
            }}],
            "users": [{ "name": "admin", "user": {
                "client-certificate": file("admin.crt"), "client-key": file("admin.key"),
            }}],
            "contexts": [{ "name": "mete", "context": { "cluster": "mete", "user": "admin" }}],
        });
        write(&self.kubeconfig(), &config.to_string())
    }

    /// The credentials of its administrator.
    #[must_use]
    pub fn kubeconfig(&self) -> PathBuf {
        self.directory.join("admin.kubeconfig")
    }

    /// The CA certificate file.
    #[must_use]
    pub fn authority(&self) -> PathBuf {
        self.directory.join("ca.crt")
    }

    /// Its processes, in start order.
    #[must_use]
    pub fn processes(&self) -> &[LoggedProcess] {
        &self.processes
    }

    /// Where the programs are.
    #[must_use]
    pub fn programs(&self) -> &Programs {
        &self.programs
    }

    /// kubectl as the administrator.
    #[must_use]
    pub fn command(&self, arguments: &[&str]) -> tokio::process::Command {
        let mut command = tokio::process::Command::new(self.programs.path("kubectl"));
        command
            .arg("--kubeconfig")
            .arg(self.kubeconfig())
            .args(arguments)
            // Otherwise kubectl writes its discovery cache to the user's home.
            .env("HOME", &self.directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        command
    }

    /// Runs kubectl with `input` on stdin and returns its output.
    ///
    /// # Errors
    /// kubectl failed.
    pub async fn kubectl_with_input(&self, arguments: &[&str], input: &str) -> Outcome<String> {
        let failed = |why: String| {
            let message = format!("kubectl {}: {}", arguments.join(" "), why.trim());
            CliError::new(Code::ExecFailed, message)
        };
        let child = self.command(arguments).spawn();
        let mut child = child.map_err(|error| failed(error.to_string()))?;
        if let Some(mut stdin) = child.stdin.take() {
            // If kubectl exits before reading all input, its stderr has the reason.
            let _closed = stdin.write_all(input.as_bytes()).await;
        }
        let output = child.wait_with_output().await;
        let output = output.map_err(|error| failed(error.to_string()))?;
        if !output.status.success() {
            return Err(failed(String::from_utf8_lossy(&output.stderr).into_owned()));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Runs kubectl and returns its output.
    ///
    /// # Errors
    /// kubectl failed.
    pub async fn kubectl(&self, arguments: &[&str]) -> Outcome<String> {
        self.kubectl_with_input(arguments, "").await
    }

    /// Creates or updates these objects.
    ///
    /// # Errors
    /// The API server refuses one.
    pub async fn apply(&self, objects: &Value) -> Outcome {
        let objects = objects.to_string();
        self.kubectl_with_input(&["apply", "-f", "-"], &objects)
            .await
            .map(drop)
    }

    /// Repeats a kubectl command until it succeeds.
    ///
    /// # Errors
    /// A component has exited, or `TIMED_OUT`.
    pub async fn until(&mut self, what: &str, arguments: &[&str]) -> Outcome {
        let until = Instant::now() + TIMEOUT;
        loop {
            let Err(error) = self.kubectl(arguments).await else {
                return Ok(());
            };
            self.processes
                .iter_mut()
                .try_for_each(LoggedProcess::check)?;
            if Instant::now() > until {
                let message = format!("timed out after {} s waiting for {what}", TIMEOUT.as_secs());
                return Err(CliError::new(Code::TimedOut, message).detail(error.message));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

impl Drop for ControlPlane {
    fn drop(&mut self) {
        while let Some(last) = self.processes.pop() {
            drop(last);
        }
    }
}
