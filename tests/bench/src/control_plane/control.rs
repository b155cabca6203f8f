//! A Kubernetes control plane on loopback (etcd, API server, controller manager and scheduler),
//! with helpers that run kubectl against it.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use mete_kubernetes::manifests;
use mete_model::Code;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;

use super::process::LoggedProcess;
use super::programs::Programs;
use super::{certificates, free_port, make, write};
use crate::error::{BenchError, Outcome};

/// For everything to be ready.
const TIMEOUT: Duration = Duration::from_secs(90);

/// The API server's fixed flags.
const SERVER: [(&str, &str); 17] = [
    ("bind-address", "127.0.0.1"),
    ("advertise-address", "127.0.0.1"),
    ("endpoint-reconciler-type", "none"),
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

/// A running control plane.
#[derive(Debug)]
pub struct ControlPlane {
    /// In start order. They stop in reverse, since each needs the earlier ones.
    parts: Vec<LoggedProcess>,
    programs: Programs,
    directory: PathBuf,
}

impl ControlPlane {
    /// Starts all but the scheduler, and waits until pods can be made. Everything is kept below
    /// `directory`.
    ///
    /// # Errors
    /// A part has ended, or is late.
    pub async fn start(programs: Programs, directory: &Path) -> Outcome<Self> {
        make(directory)?;
        certificates::make(directory, &[Ipv4Addr::LOCALHOST.into()])?;
        let mut plane = Self {
            parts: Vec::new(),
            programs,
            directory: directory.to_owned(),
        };
        let (store, server) = (free_port()?, free_port()?);
        plane.begin_store(store)?;
        plane.write_credentials(server)?;
        let mut flags = vec![
            ("etcd-servers", format!("http://127.0.0.1:{store}")),
            ("secure-port", server.to_string()),
        ];
        flags.extend(SERVER.map(|(name, value)| (name, value.to_owned())));
        plane.begin("kube-apiserver", &flags)?;
        let ready = ["get", "--raw", "/readyz"];
        plane.until("the API server to be ready", &ready).await?;
        let flags = CONTROLLERS.map(|(name, value)| (name, value.to_owned()));
        plane.begin("kube-controller-manager", &flags)?;
        // Without it no pod is taken.
        let account = ["get", "serviceaccount", "default"];
        plane.until("the controllers to be ready", &account).await?;
        Ok(plane)
    }

    /// Starts the scheduler, which asks the framework at `extender`, a `host:port`.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn schedule(&mut self, extender: &str) -> Outcome {
        let scheduler = self.scheduler(Some(extender))?;
        self.parts.push(scheduler);
        Ok(())
    }

    /// Starts a scheduler, with or without an extender, that runs until it is dropped.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn scheduler(&self, extender: Option<&str>) -> Outcome<LoggedProcess> {
        let kubeconfig = self.kubeconfig().display().to_string();
        let asked = format!("http://{}", extender.unwrap_or_default());
        let mut configuration = manifests::scheduler(&asked, &kubeconfig);
        if extender.is_none() {
            configuration["extenders"] = json!([]);
        }
        // Its own limit of 50 calls a second is for servers that many share.
        configuration["clientConnection"]["qps"] = json!(1_000);
        configuration["clientConnection"]["burst"] = json!(1_000);
        // There is no other one that could lead.
        configuration["leaderElection"] = json!({ "leaderElect": false });
        let file = self.directory.join("scheduler.json");
        write(&file, &configuration.to_string())?;
        let file = file.display().to_string();
        self.part(
            "kube-scheduler",
            &[("config", file), ("secure-port", "0".to_owned())],
        )
    }

    fn begin(&mut self, program: &'static str, flags: &[(&str, String)]) -> Outcome {
        let part = self.part(program, flags)?;
        self.parts.push(part);
        Ok(())
    }

    fn part(&self, program: &'static str, flags: &[(&str, String)]) -> Outcome<LoggedProcess> {
        let flags = flags
            .iter()
            .map(|(name, value)| format!("--{name}={value}"));
        let mut command = Command::new(self.programs.path(program));
        command.args(flags).current_dir(&self.directory);
        LoggedProcess::begin(program, &self.directory, &mut command)
    }

    fn begin_store(&mut self, port: u16) -> Outcome {
        let clients = format!("http://127.0.0.1:{port}");
        // Nobody joins: nobody has to reach it.
        let nobody = "http://127.0.0.1:1";
        let flags = [
            ("data-dir", "etcd".to_owned()),
            ("listen-client-urls", clients.clone()),
            ("advertise-client-urls", clients),
            ("listen-peer-urls", "http://127.0.0.1:0".to_owned()),
            ("initial-advertise-peer-urls", nobody.to_owned()),
            ("initial-cluster", format!("default={nobody}")),
            ("unsafe-no-fsync", "true".to_owned()),
        ];
        self.begin("etcd", &flags)
    }

    fn write_credentials(&self, port: u16) -> Outcome {
        let file = |name: &str| self.directory.join(name).display().to_string();
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "mete",
            "clusters": [{ "name": "mete", "cluster": {
                "server": format!("https://{}:{port}", IpAddr::from(Ipv4Addr::LOCALHOST)),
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
            // It keeps what it knows of the API below the user's own folder otherwise.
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
            let sentence = format!("kubectl {}: {}", arguments.join(" "), why.trim());
            BenchError::new(Code::ExecFailed, sentence)
        };
        let child = self.command(arguments).spawn();
        let mut child = child.map_err(|error| failed(error.to_string()))?;
        if let Some(mut stdin) = child.stdin.take() {
            // One that has ended before it has read all says why on its own.
            let _reads_no_more = stdin.write_all(input.as_bytes()).await;
        }
        let done = child.wait_with_output().await;
        let done = done.map_err(|error| failed(error.to_string()))?;
        if !done.status.success() {
            return Err(failed(String::from_utf8_lossy(&done.stderr).into_owned()));
        }
        Ok(String::from_utf8_lossy(&done.stdout).into_owned())
    }

    /// What kubectl prints.
    ///
    /// # Errors
    /// kubectl failed.
    pub async fn kubectl(&self, arguments: &[&str]) -> Outcome<String> {
        self.kubectl_with_input(arguments, "").await
    }

    /// Makes these objects, or brings them up to date.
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
    /// A part has ended, or `TIMED_OUT`.
    pub async fn until(&mut self, what: &str, arguments: &[&str]) -> Outcome {
        let until = Instant::now() + TIMEOUT;
        loop {
            let Err(error) = self.kubectl(arguments).await else {
                return Ok(());
            };
            self.parts.iter_mut().try_for_each(LoggedProcess::check)?;
            if Instant::now() > until {
                let sentence =
                    format!("timed out after {} s waiting for {what}", TIMEOUT.as_secs());
                return Err(BenchError::new(Code::TimedOut, sentence).fact(error.message));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

impl Drop for ControlPlane {
    fn drop(&mut self) {
        while let Some(last) = self.parts.pop() {
            drop(last);
        }
    }
}
