//! A control plane of Kubernetes of a test's own: etcd, API server, controllers and scheduler as
//! processes on loopback, certificates that nobody else trusts, and nothing left afterwards.
//!
//! `cargo xtask setup` builds the programs from `tests/kubernetes`, once for all checkouts.

use std::fs::File;
use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose,
};

use crate::{reserve, tool};

/// The address of the cluster's DNS service.
pub const CLUSTER_DNS: &str = "10.96.0.10";

/// For the API server to be ready; two cores may be busy with other tests.
const PATIENCE: Duration = Duration::from_secs(90);

/// A running control plane.
#[derive(Debug)]
pub struct ControlPlane {
    programs: PathBuf,
    directory: PathBuf,
    address: IpAddr,
    port: u16,
    /// etcd's.
    store: u16,
    /// In the order in which they were started.
    processes: Vec<(&'static str, Child)>,
}

impl ControlPlane {
    /// Starts all but the scheduler, and waits until pods can be made. Everything is kept below
    /// `directory`. `None` = the programs are not there; that is said.
    ///
    /// # Panics
    /// It is not ready in time.
    #[must_use]
    pub fn start(directory: &Path) -> Option<Self> {
        Self::start_at(directory, Ipv4Addr::LOCALHOST.into())
    }

    /// The same at this address. Unless it is loopback, the service `kubernetes` leads there.
    ///
    /// # Panics
    /// As [`ControlPlane::start`].
    #[must_use]
    pub fn start_at(directory: &Path, address: IpAddr) -> Option<Self> {
        let programs = programs()?;
        std::fs::create_dir_all(directory).expect("a directory for the control plane");
        let mut plane = Self {
            programs,
            directory: directory.to_owned(),
            address,
            port: reserve::port(),
            store: reserve::port(),
            processes: Vec::new(),
        };
        plane.certify();
        plane.begin_etcd(plane.store);
        plane.begin_api_server(plane.store);
        plane.wait("the API server to be ready", &["get", "--raw", "/readyz"]);
        plane.begin_controllers();
        // Without it no pod is taken.
        let account = ["get", "serviceaccount", "default"];
        plane.wait("the controllers to work", &account);
        Some(plane)
    }

    /// Starts the scheduler with this configuration; its `clientConnection` names
    /// [`ControlPlane::kubeconfig`].
    ///
    /// # Panics
    /// It cannot be started.
    pub fn schedule(&mut self, configuration: &str) {
        let file = self.write("scheduler.yaml", configuration);
        // With a lease it would end when the API server hangs.
        let alone = ("leader-elect", "false".into());
        self.begin(
            "kube-scheduler",
            &[("config", file), ("secure-port", "0".into()), alone],
        );
    }

    /// Starts Kubernetes' own node, to compare with: it has this container runtime, keeps its files
    /// below `directory` and is reached at `address`.
    ///
    /// # Panics
    /// It cannot be started.
    pub fn begin_kubelet(&mut self, directory: &Path, socket: &Path, address: IpAddr) {
        let logs = directory.join("logs");
        std::fs::create_dir_all(&logs).expect("writable");
        let (authority, port) = (self.authority(), reserve::port());
        let settings = format!(
            r#"{{"apiVersion":"kubelet.config.k8s.io/v1beta1","kind":"KubeletConfiguration",
"address":"{address}","port":{port},"healthzPort":0,"authentication":{{
 "anonymous":{{"enabled":false}},"webhook":{{"enabled":false}},
 "x509":{{"clientCAFile":"{}"}}}},"authorization":{{"mode":"AlwaysAllow"}},
 "evictionHard":{{"nodefs.available":"1Gi"}},
"cgroupDriver":"cgroupfs","failCgroupV1":false,"failSwapOn":false,"podLogsDir":"{}",
"clusterDNS":["{CLUSTER_DNS}"],"clusterDomain":"cluster.local","imageGCHighThresholdPercent":100,
"imagePullCredentialsVerificationPolicy":"NeverVerify",
"containerRuntimeEndpoint":"unix://{}"}}"#,
            authority.display(),
            logs.display(),
            socket.display()
        );
        let place = |name: &str| directory.join(name).display().to_string();
        let flags = [
            ("config", self.write("kubelet.json", &settings)),
            ("kubeconfig", self.kubeconfig().display().to_string()),
            ("root-dir", place("root")),
            ("cert-dir", place("own")),
            ("hostname-override", "kubelet".to_owned()),
            ("node-ip", address.to_string()),
        ];
        self.begin("kubelet", &flags);
    }

    /// Has the API server take connections and answer nothing, or go on.
    ///
    /// # Panics
    /// It has ended.
    pub fn freeze(&self, is_frozen: bool) {
        use rustix::process::{Pid, Signal, kill_process};
        let signal = if is_frozen {
            Signal::STOP
        } else {
            Signal::CONT
        };
        for (_, server) in self
            .processes
            .iter()
            .filter(|(name, _)| *name == "kube-apiserver")
        {
            kill_process(Pid::from_child(server), signal).expect("it runs");
        }
    }

    /// Kills the API server, and waits for the next one.
    ///
    /// # Panics
    /// That is not ready in time.
    pub fn restart_api_server(&mut self) {
        for (_, mut server) in self
            .processes
            .extract_if(.., |(name, _)| *name == "kube-apiserver")
        {
            server
                .kill()
                .and_then(|()| server.wait())
                .expect("it is ours");
        }
        self.begin_api_server(self.store);
        self.wait("the API server to be back", &["get", "--raw", "/readyz"]);
    }

    /// One of the programs of `tests/kubernetes`.
    #[must_use]
    pub fn program(&self, name: &str) -> PathBuf {
        self.programs.join(name)
    }

    /// The credentials of an administrator.
    #[must_use]
    pub fn kubeconfig(&self) -> PathBuf {
        self.directory.join("admin.kubeconfig")
    }

    /// The authority that all certificates here are of.
    #[must_use]
    pub fn authority(&self) -> PathBuf {
        self.directory.join("ca.crt")
    }

    /// Runs kubectl as the administrator.
    ///
    /// # Panics
    /// It cannot be started.
    #[must_use]
    pub fn kubectl(&self, arguments: &[&str]) -> Output {
        self.fed(arguments, "")
    }

    /// `kubectl apply` of these objects.
    ///
    /// # Panics
    /// They are refused.
    pub fn apply(&self, objects: &str) {
        let applied = self.fed(&["apply", "-f", "-"], objects);
        assert!(applied.status.success(), "{applied:?}");
    }

    /// kubectl as the administrator, with pipes to it.
    ///
    /// # Panics
    /// It cannot be started.
    #[must_use]
    pub fn begin_kubectl(&self, arguments: &[&str]) -> Child {
        Command::new(self.programs.join("kubectl"))
            .arg("--kubeconfig")
            .arg(self.kubeconfig())
            .args(arguments)
            .env("HOME", &self.directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("kubectl starts")
    }

    /// Runs kubectl with this input.
    ///
    /// # Panics
    /// It cannot be started.
    #[must_use]
    pub fn fed(&self, arguments: &[&str], input: &str) -> Output {
        let mut child = self.begin_kubectl(arguments);
        let mut stdin = child.stdin.take().expect("a pipe");
        // One that has ended before it has read all says why on its own.
        let _reads_no_more = stdin.write_all(input.as_bytes());
        drop(stdin);
        child.wait_with_output().expect("its end")
    }

    fn wait(&mut self, what: &str, arguments: &[&str]) {
        let until = Instant::now() + PATIENCE;
        loop {
            let asked = self.kubectl(arguments);
            if asked.status.success() {
                return;
            }
            for (name, process) in &mut self.processes {
                let ended = process.try_wait().ok().flatten();
                let log = self.directory.join(format!("{name}.log"));
                assert!(ended.is_none(), "{name} has ended: {}", last_words(&log));
            }
            assert!(Instant::now() < until, "waited for {what}; {asked:?}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    fn begin(&mut self, program: &'static str, flags: &[(&str, String)]) {
        self.begin_other(program, &self.program(program), flags);
    }

    /// Starts a program that ends with the control plane.
    pub(crate) fn begin_other(
        &mut self,
        program: &'static str,
        path: &Path,
        flags: &[(&str, String)],
    ) {
        let log = self.directory.join(format!("{program}.log"));
        let log = File::create(log).expect("a log file");
        let flags = flags
            .iter()
            .map(|(name, value)| format!("--{name}={value}"));
        let process = Command::new(path)
            .args(flags)
            .current_dir(&self.directory)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a descriptor"))
            .stderr(log)
            .spawn();
        let process = process.unwrap_or_else(|error| panic!("{program} does not start: {error}"));
        self.processes.push((program, process));
    }

    fn begin_etcd(&mut self, port: u16) {
        let clients = format!("http://127.0.0.1:{port}");
        // Nobody joins: nobody has to reach it.
        let nobody = "http://127.0.0.1:1";
        self.begin(
            "etcd",
            &[
                ("data-dir", "etcd".into()),
                ("listen-client-urls", clients.clone()),
                ("advertise-client-urls", clients),
                ("listen-peer-urls", "http://127.0.0.1:0".into()),
                ("initial-advertise-peer-urls", nobody.into()),
                ("initial-cluster", format!("default={nobody}")),
                ("unsafe-no-fsync", "true".into()),
            ],
        );
    }

    fn begin_api_server(&mut self, store: u16) {
        let flags = [
            ("etcd-servers", format!("http://127.0.0.1:{store}")),
            ("secure-port", self.port.to_string()),
            ("bind-address", self.address.to_string()),
            ("advertise-address", self.address.to_string()),
        ];
        let endpoints = if self.address.is_loopback() {
            "none"
        } else {
            "lease"
        };
        let same = [
            ("endpoint-reconciler-type", endpoints),
            ("tls-cert-file", "server.crt"),
            ("tls-private-key-file", "server.key"),
            ("client-ca-file", "ca.crt"),
            ("service-account-issuer", "https://kubernetes.default.svc"),
            ("service-account-signing-key-file", "accounts.key"),
            ("service-account-key-file", "accounts.pub"),
            ("service-account-max-token-expiration", "2h"),
            ("service-cluster-ip-range", "10.96.0.0/16"),
            ("authorization-mode", "Node,RBAC"),
            ("enable-admission-plugins", "NodeRestriction"),
            ("kubelet-client-certificate", "admin.crt"),
            ("kubelet-client-key", "admin.key"),
            ("kubelet-preferred-address-types", "InternalIP"),
            // For servers that it passes calls on to, such as metrics-server.
            ("proxy-client-cert-file", "proxy.crt"),
            ("proxy-client-key-file", "proxy.key"),
            ("requestheader-client-ca-file", "ca.crt"),
            ("requestheader-allowed-names", "proxy"),
            ("requestheader-username-headers", "X-Remote-User"),
            ("requestheader-group-headers", "X-Remote-Group"),
            ("requestheader-extra-headers-prefix", "X-Remote-Extra-"),
            ("allow-privileged", "true"),
            ("profiling", "false"),
        ];
        let same = same.map(|(name, value)| (name, value.to_owned()));
        self.begin("kube-apiserver", &[&flags[..], &same[..]].concat());
    }

    fn begin_controllers(&mut self) {
        let file = || "admin.kubeconfig".to_owned();
        self.begin(
            "kube-controller-manager",
            &[
                ("kubeconfig", file()),
                ("authentication-kubeconfig", file()),
                ("authorization-kubeconfig", file()),
                ("root-ca-file", "ca.crt".into()),
                ("service-account-private-key-file", "accounts.key".into()),
                ("leader-elect", "false".into()),
                ("use-service-account-credentials", "true".into()),
                ("secure-port", "0".into()),
                ("node-monitor-period", "2s".into()),
                ("node-monitor-grace-period", "20s".into()),
            ],
        );
    }

    fn write(&self, name: &str, text: &str) -> String {
        let path = self.directory.join(name);
        std::fs::write(&path, text).expect("writable");
        path.display().to_string()
    }

    /// Makes an authority, and what it vouches for: the API server and an administrator.
    fn certify(&self) {
        let key = || KeyPair::generate().expect("a key");
        let mut authority = CertificateParams::new([]).expect("no names");
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        authority.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let name = &mut authority.distinguished_name;
        name.push(DnType::CommonName, "mete test");
        let authority = CertifiedIssuer::self_signed(authority, key()).expect("signed");
        self.write("ca.crt", &authority.pem());
        let issue = |file: &str, names: Vec<String>, usage: ExtendedKeyUsagePurpose| {
            let mut params = CertificateParams::new(names).expect("good names");
            params.extended_key_usages = vec![usage];
            let name = &mut params.distinguished_name;
            name.push(DnType::CommonName, file);
            name.push(DnType::OrganizationName, "system:masters");
            let own = key();
            let signed = params.signed_by(&own, &authority).expect("signed");
            self.write(&format!("{file}.crt"), &signed.pem());
            self.write(&format!("{file}.key"), &own.serialize_pem());
        };
        let address = self.address.to_string();
        let server = [&address, "localhost", "10.96.0.1", "kubernetes.default.svc"];
        let server = server.map(str::to_owned).into();
        issue("server", server, ExtendedKeyUsagePurpose::ServerAuth);
        issue("admin", Vec::new(), ExtendedKeyUsagePurpose::ClientAuth);
        issue("proxy", Vec::new(), ExtendedKeyUsagePurpose::ClientAuth);
        let accounts = key();
        self.write("accounts.key", &accounts.serialize_pem());
        self.write("accounts.pub", &accounts.public_key_pem());
        let (at, port) = (self.directory.display(), self.port);
        let kubeconfig = format!(
            r#"{{"apiVersion":"v1","kind":"Config","current-context":"test",
"clusters":[{{"name":"test","cluster":{{"server":"https://{address}:{port}",
"certificate-authority":"{at}/ca.crt"}}}}],
"users":[{{"name":"admin","user":{{"client-certificate":"{at}/admin.crt",
"client-key":"{at}/admin.key"}}}}],
"contexts":[{{"name":"test","context":{{"cluster":"test","user":"admin"}}}}]}}
"#
        );
        self.write("admin.kubeconfig", &kubeconfig);
    }
}

impl Drop for ControlPlane {
    fn drop(&mut self) {
        for (name, process) in self.processes.iter_mut().rev() {
            let _gone = process.kill();
            let _gone = process.wait();
            if std::thread::panicking() {
                let log = last_words(&self.directory.join(format!("{name}.log")));
                let told = writeln!(std::io::stderr(), "######## {name}:\n{log}");
                drop(told);
            }
        }
    }
}

/// The end of a log.
fn last_words(log: &Path) -> String {
    let log = std::fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = log.lines().collect();
    lines[lines.len().saturating_sub(20)..].join("\n")
}

/// The folder of the control plane's programs; reports a skip if they are missing.
#[must_use]
pub fn programs() -> Option<PathBuf> {
    tool("kubernetes/kube-apiserver")?
        .parent()
        .map(Path::to_owned)
}
