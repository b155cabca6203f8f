//! The Kubernetes framework's settings.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use mete_client::security::Credentials;
use mete_kubernetes::{Config, ExtenderTls, Interface, Mode, PlaceholderImage, manifests};

use super::common::{FAILOVER_TIMEOUT_RANGE, faults_of};
use super::kinds::{
    COUNT_U32, DIRECTORY, DURATION, KUBELET_LISTEN, Kind, KubeletListen, ROLE, SWITCH, TEXT,
};
use super::{Daemon, common};
use crate::values;

type Setting = super::Setting<Kube>;

const MODE: Kind<Mode> = Kind {
    read: |text| match text {
        "kubelet" => Ok(Mode::Kubelet),
        "virtual" => Ok(Mode::Virtual),
        _ => Err("expected kubelet or virtual".to_owned()),
    },
    show: |mode| match mode {
        Mode::Kubelet => "kubelet".to_owned(),
        Mode::Virtual => "virtual".to_owned(),
    },
};

const LABEL_RULE: &str = "up to 63 lower-case letters, digits and inner hyphens";

const SCHEDULER: Kind<String> = Kind {
    read: |text| match is_dns_label(text) {
        true => Ok(text.to_owned()),
        false => Err(format!("expected {LABEL_RULE}")),
    },
    show: Clone::clone,
};

const NODE_PATTERN: Kind<String> = Kind {
    read: |text| match example_of(text).split('.').all(is_dns_label) {
        true => Ok(text.to_owned()),
        false => Err("expected a Node's name, or a prefix and *".to_owned()),
    },
    show: Clone::clone,
};

/// A name that a pattern matches.
fn example_of(pattern: &str) -> String {
    pattern
        .strip_suffix('*')
        .map_or(pattern.to_owned(), |prefix| format!("{prefix}a"))
}

/// Whether a key is `NAMESPACE/QUEUE`, with a queue that a label can name.
fn is_queue(key: &str) -> bool {
    key.split_once('/').is_some_and(|(namespace, queue)| {
        is_dns_label(&example_of(namespace))
            && namespace != manifests::SYSTEM_NAMESPACE
            && mete_model::text::is_word(queue, 63)
    })
}

fn is_dns_label(text: &str) -> bool {
    (1..=63).contains(&text.len())
        && text.trim_matches('-') == text
        && text
            .bytes()
            .all(|it| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'-'))
}

/// The settings of `kube start`.
#[derive(Clone, Debug)]
pub struct Kube {
    /// Where it serves metrics and health checks.
    pub metrics: Option<String>,
    /// `host:port` of the masters.
    pub masters: Vec<String>,
    /// Listen address of the scheduler extender.
    pub listen: String,
    /// Permits addresses that are not loopback.
    pub insecure: bool,
    /// Its name.
    pub name: String,
    /// Whether kubelets or virtual nodes run the pods.
    pub mode: Mode,
    /// The scheduler that calls the extender, if not the mode's default.
    pub scheduler: Option<String>,
    /// Further schedulers that it replaces in mapped namespaces.
    pub replaced_schedulers: Vec<String>,
    /// Runs in a pod of `kube manifests kubelet`.
    pub sidecar: bool,
    /// Serves the admission webhook from that pod.
    pub webhook: bool,
    /// The image of placeholder pods, which enables them.
    pub placeholder_image: Option<String>,
    /// The arguments of its program.
    pub placeholder_args: Vec<String>,
    /// The Secret with its registry's login.
    pub placeholder_pull_secret: Option<String>,
    /// Gives Guaranteed pods exclusive cores.
    pub pin_guaranteed: bool,
    /// The role that is charged for pods.
    pub role: String,
    /// Roles of namespaces that have one of their own.
    pub namespaces: BTreeMap<String, String>,
    /// Roles by `NAMESPACE/QUEUE`.
    pub queues: BTreeMap<String, String>,
    /// Whether quota holds for the GPUs that Kubernetes gives out by itself.
    pub gpu_quota: Option<bool>,
    /// Whether Jobs wait and are preempted whole.
    pub whole_jobs: Option<bool>,
    /// The Nodes whose GPUs pods share with tasks.
    pub share_gpus: Vec<String>,
    /// Bands of PriorityClasses.
    pub bands: BTreeMap<String, String>,
    /// Stay passive while another process with the same name is active.
    pub standby: bool,
    /// How long pods live without it.
    pub failover_timeout: Duration,
    /// The file with the credentials for the API server.
    pub kubeconfig: Option<PathBuf>,
    /// Which context of it.
    pub context: Option<String>,
    /// How long tasks may stay on a cordoned Node.
    pub cordon_grace: Duration,
    /// The keys of Node taints that keep new tasks away.
    pub cordon_taints: Vec<String>,
    /// Unsafe sysctls that pods on virtual nodes may set.
    pub allowed_sysctls: Vec<String>,
    /// The maximum number of pods on one node.
    pub pods: u32,
    /// DNS servers for pods.
    pub dns: Vec<String>,
    /// The cluster's DNS domain.
    pub domain: String,
    /// Where nodes serve the kubelet API.
    pub kubelet_listen: KubeletListen,
    /// The kubelet API's certificate file.
    pub certificate: Option<PathBuf>,
    /// File with its key.
    pub key: Option<PathBuf>,
    /// The CA file for verifying clients of the kubelet API and of a secure extender.
    pub client_authority: Option<PathBuf>,
}

impl Default for Kube {
    fn default() -> Self {
        Self {
            metrics: None,
            masters: Vec::new(),
            listen: "127.0.0.1:7446".to_owned(),
            insecure: false,
            name: "kubernetes".to_owned(),
            mode: Mode::Virtual,
            scheduler: None,
            replaced_schedulers: Vec::new(),
            sidecar: false,
            webhook: false,
            placeholder_image: None,
            placeholder_args: Vec::new(),
            placeholder_pull_secret: None,
            pin_guaranteed: true,
            role: "kubernetes".to_owned(),
            namespaces: BTreeMap::new(),
            queues: BTreeMap::new(),
            gpu_quota: None,
            whole_jobs: None,
            share_gpus: Vec::new(),
            bands: BTreeMap::new(),
            standby: false,
            failover_timeout: Duration::from_secs(7 * 86_400),
            kubeconfig: None,
            context: None,
            cordon_grace: Duration::from_secs(60),
            cordon_taints: Vec::new(),
            allowed_sysctls: Vec::new(),
            pods: 110,
            dns: Vec::new(),
            domain: "cluster.local".to_owned(),
            kubelet_listen: KubeletListen::Auto,
            certificate: None,
            key: None,
            client_authority: None,
        }
    }
}

impl Kube {
    /// Builds the framework's configuration.
    #[must_use]
    pub fn config(&self) -> Config {
        let mut config = Config::new(self.masters.clone(), &self.role);
        let session = &mut config.session;
        session.name.clone_from(&self.name);
        session.failover_timeout = Some(self.failover_timeout);
        let others: BTreeSet<&String> = self
            .namespaces
            .values()
            .chain(self.queues.values())
            .collect();
        let others = others.into_iter().filter(|role| **role != self.role);
        session.roles.extend(others.cloned());
        config.mode = self.mode;
        config.scheduler.clone_from(&self.scheduler);
        config
            .replaced_schedulers
            .clone_from(&self.replaced_schedulers);
        config.sidecar = self.sidecar;
        config.webhook = self.webhook;
        config.placeholders = self.placeholder_image.clone().map(|name| PlaceholderImage {
            name,
            args: self.placeholder_args.clone(),
            pull_secret: self.placeholder_pull_secret.clone(),
        });
        config.pins_guaranteed = self.pin_guaranteed;
        config.namespaces.clone_from(&self.namespaces);
        config.queues.clone_from(&self.queues);
        config.shared_gpu_nodes.clone_from(&self.share_gpus);
        (config.gpu_quota, config.whole_jobs) = (self.gpu_quota, self.whole_jobs);
        config.bands = self
            .bands
            .iter()
            .filter_map(|(class, band)| Some((class.clone(), values::band(band).ok()?)))
            .collect();
        config.kubeconfig.clone_from(&self.kubeconfig);
        config.context.clone_from(&self.context);
        config.cordon_grace = self.cordon_grace;
        config.cordon_taints.clone_from(&self.cordon_taints);
        config.allowed_sysctls.clone_from(&self.allowed_sysctls);
        config.max_pods = self.pods;
        config.cluster_dns.clone_from(&self.dns);
        config.cluster_domain.clone_from(&self.domain);
        config.interface = self.interface().filter(|_| self.mode == Mode::Virtual);
        // Only its own pod reaches a sidecar's extender.
        let credentials = Credentials::of_process().filter(|_| !self.sidecar);
        config.extender_tls = credentials.map(|it| self.extender_tls(it));
        config
    }

    /// The extender's settings in a secure cluster.
    #[must_use]
    pub fn extender_tls(&self, credentials: Credentials) -> ExtenderTls {
        ExtenderTls {
            credentials,
            client_authority: self.client_authority.clone(),
        }
    }

    fn mode_faults(&self) -> Vec<(&'static str, String)> {
        let mut faults = Vec::new();
        let shares = self.mode == Mode::Kubelet;
        for name in self.namespaces.keys() {
            let example = example_of(name);
            // Virtual nodes have always ignored names that no namespace can have.
            if (shares || name.contains('*')) && !is_dns_label(&example) {
                let why = format!(
                    "'{name}' is not a namespace: expected {LABEL_RULE}, or a prefix and *"
                );
                faults.push(("framework.namespaces", why));
            } else if shares && name == manifests::SYSTEM_NAMESPACE {
                let why = format!("{name} cannot be mapped: mete's own pods would wait for mete");
                faults.push(("framework.namespaces", why));
            }
        }
        for (key, role) in self
            .queues
            .iter()
            .filter(|(key, role)| !is_queue(key) || (ROLE.read)(role).is_err())
        {
            faults.push((
                "framework.queues",
                format!(
                    "'{key}={role}' is not NAMESPACE/QUEUE=ROLE, such as team-a/urgent=research"
                ),
            ));
        }
        if shares && self.scheduler.as_deref() == Some("default-scheduler") {
            let why = "kubelet mode runs a second scheduler, which needs a name of its own";
            faults.push(("cluster.scheduler", why.to_owned()));
        }
        if self
            .replaced_schedulers
            .iter()
            .any(|it| it == self.config().scheduler_name())
        {
            let why = "must not name mete's own scheduler";
            faults.push(("cluster.replaced_schedulers", why.to_owned()));
        }
        let for_kubelets = [
            (
                "cluster.replaced_schedulers",
                !self.replaced_schedulers.is_empty(),
            ),
            ("placeholders.image", self.placeholder_image.is_some()),
            ("nodes.pin_guaranteed", !self.pin_guaranteed),
            ("framework.queues", !self.queues.is_empty()),
            ("framework.gpu_quota", self.gpu_quota.is_some()),
            ("framework.whole_jobs", self.whole_jobs.is_some()),
            ("nodes.share_gpus", !self.share_gpus.is_empty()),
            ("nodes.cordon_taints", !self.cordon_taints.is_empty()),
        ];
        let misplaced = for_kubelets.into_iter().filter(|it| it.1 && !shares);
        faults.extend(misplaced.map(|(key, _)| (key, "needs kubelet mode".to_owned())));
        if self.webhook && !self.sidecar {
            faults.push(("framework.webhook", "needs framework.sidecar".to_owned()));
        }
        if self.sidecar && (!shares || super::listener_at(&self.listen, false).is_err()) {
            let why = "needs kubelet mode and a listen address on loopback";
            faults.push(("framework.sidecar", why.to_owned()));
        }
        faults
    }

    fn interface(&self) -> Option<Interface> {
        let listen = match self.kubelet_listen {
            KubeletListen::Off => return None,
            KubeletListen::Auto => None,
            KubeletListen::At(address) => Some(address),
        };
        Some(Interface {
            listen,
            certificate: self.certificate.clone().zip(self.key.clone()),
            client_authority: self.client_authority.clone(),
        })
    }
}

impl Daemon for Kube {
    const NAME: &'static str = "kube";

    fn settings() -> Vec<Setting> {
        let mut all = vec![
            common::masters(|kube: &mut Self| &mut kube.masters),
            common::listen(
                "Listen address of the extender that the kube-scheduler calls",
                |kube| &mut kube.listen,
            ),
            common::insecure(|kube| &mut kube.insecure),
            common::metrics("0.0.0.0:7456", |kube| &mut kube.metrics),
        ];
        all.extend(framework());
        all.extend(cluster());
        all.extend(nodes());
        all.extend(placeholders());
        all
    }

    fn listens(&self) -> Option<(&str, bool)> {
        Some((&self.listen, self.insecure))
    }

    fn credentials(&self, masters: &[String]) -> Option<Credentials> {
        Credentials::discover(masters, Some(&self.name))
    }

    fn faults(&self) -> Vec<(&'static str, String)> {
        let mut faults = faults_of(self.config().session.check(), |field| match field {
            "name" => "framework.name",
            _ => "framework.namespaces",
        });
        faults.extend(self.mode_faults());
        for band in self.bands.values() {
            if let Err(why) = values::band(band) {
                faults.push(("framework.bands", why));
            }
        }
        for address in &self.dns {
            if address.parse::<std::net::IpAddr>().is_err() {
                faults.push(("cluster.dns", format!("'{address}' is not an IP address")));
            }
        }
        if self.certificate.is_some() != self.key.is_some() {
            let why = "nodes.certificate and nodes.key must be set together";
            faults.push(("nodes.certificate", why.to_owned()));
        }
        faults
    }

    fn masters(&mut self) -> Option<&mut Vec<String>> {
        Some(&mut self.masters)
    }
}

fn framework() -> Vec<Setting> {
    vec![
        common::name("Name of the framework", |kube| &mut kube.name),
        Setting::one(
            "framework.mode",
            "Who runs the pods: kubelet for the cluster's own kubelets, or virtual for the agents",
            MODE,
            |kube| &mut kube.mode,
        )
        .flag("mode", "MODE"),
        Setting::switch(
            "framework.sidecar",
            "Run in a pod beside the scheduler, with credentials in a Secret; set by \
             mete kube manifests kubelet",
            |kube| &mut kube.sidecar,
        ),
        Setting::switch(
            "framework.webhook",
            "Serve the admission webhook from that pod; set by mete kube manifests kubelet",
            |kube| &mut kube.webhook,
        ),
        Setting::one(
            "framework.role",
            "Role that pods are charged to",
            ROLE,
            |kube| &mut kube.role,
        )
        .flag("role", "NAME"),
        Setting::pairs(
            "framework.namespaces",
            "Charge the pods of a namespace to another role; a name that ends in * is a prefix",
            &["team-a=research/a"],
            |kube| &mut kube.namespaces,
        )
        .flag("namespace", "NAMESPACE=ROLE"),
Setting::pairs("framework.queues", "Role of the workloads that select this queue of a namespace with a label", &["team-a/urgent=research/urgent"], |kube| &mut kube.queues).flag("queue", "NAMESPACE/QUEUE=ROLE"),
Setting::maybe("framework.gpu_quota", "Enforce quota for the GPUs that Kubernetes gives out by itself; by default as before, and \
             true for a new framework", SWITCH, "true", |kube| &mut kube.gpu_quota).flag("gpu-quota", "BOOL"),
Setting::maybe("framework.whole_jobs", "Let Jobs wait and be preempted whole, and mirror no hard ResourceQuota; by default as \
             before, and true for a new framework", SWITCH, "true", |kube| &mut kube.whole_jobs).flag("whole-jobs", "BOOL"),
        Setting::pairs(
            "framework.bands",
            "Band of a PriorityClass: spill, batch, production or system",
            &["urgent=production"],
            |kube| &mut kube.bands,
        )
        .flag("band", "CLASS=BAND"),
        Setting::switch(
            "framework.standby",
            "Stand by, and take over once no other process with this name has been active for 12 s",
            |kube| &mut kube.standby,
        )
        .flag("standby", ""),
        Setting::within(
            "framework.failover_timeout",
            "How long pods keep running while the framework is disconnected",
            DURATION,
            FAILOVER_TIMEOUT_RANGE,
            |kube| &mut kube.failover_timeout,
        ),
    ]
}

fn cluster() -> Vec<Setting> {
    vec![
        Setting::maybe(
            "cluster.kubeconfig",
            "Kubeconfig file for the API server; by default KUBECONFIG, the user's kubeconfig or \
             the in-cluster credentials",
            DIRECTORY,
            "/etc/mete/kubeconfig",
            |kube| &mut kube.kubeconfig,
        )
        .flag("kubeconfig", "FILE"),
        Setting::maybe(
            "cluster.context",
            "Kubeconfig context; by default the current one",
            TEXT,
            "production",
            |kube| &mut kube.context,
        )
        .flag("kube-context", "NAME"),
        Setting::maybe(
            "cluster.scheduler",
            "Name of the scheduler that calls the framework; by default mete in kubelet mode, \
             otherwise default-scheduler",
            SCHEDULER,
            "mete",
            |kube| &mut kube.scheduler,
        )
        .flag("scheduler-name", "NAME"),
        Setting::many(
            "cluster.replaced_schedulers",
            "Further schedulers whose pods the manifests send to mete's, in mapped namespaces",
            SCHEDULER,
            &["volcano"],
            |kube| &mut kube.replaced_schedulers,
        ),
        Setting::within(
            "cluster.pods",
            "Maximum number of pods per node",
            COUNT_U32,
            1..=10_000,
            |kube| &mut kube.pods,
        ),
        Setting::many(
            "cluster.dns",
            "DNS servers for pods; by default the kube-dns service or, if there is none, the \
             node's resolvers",
            TEXT,
            &["10.96.0.10"],
            |kube| &mut kube.dns,
        ),
        Setting::one(
            "cluster.domain",
            "DNS domain of the cluster",
            TEXT,
            |kube| &mut kube.domain,
        ),
    ]
}

fn nodes() -> Vec<Setting> {
    vec![
        Setting::one(
            "nodes.listen",
            "Listen address of the kubelet API (logs and exec); each node gets its own port, \
             starting with this one. off disables it, and auto uses the local address that \
             reaches the API server",
            KUBELET_LISTEN,
            |kube| &mut kube.kubelet_listen,
        )
        .flag("nodes-listen", "ADDR"),
        Setting::within(
            "nodes.cordon_grace",
            "Time that tasks get to leave a cordoned Node, or with placeholders a drained one",
            DURATION,
            Duration::ZERO..=Duration::from_secs(30 * 86_400),
            |kube| &mut kube.cordon_grace,
        )
        .flag("cordon-grace", "SPAN"),
        Setting::many(
            "nodes.cordon_taints",
            "Key of a Node taint that keeps new tasks and mete's pods off the node",
            TEXT,
            &["example.com/maintenance"],
            |kube| &mut kube.cordon_taints,
        )
        .flag("cordon-taint", "KEY"),
        Setting::many(
            "nodes.share_gpus",
            "Node whose GPUs tasks may use beside pods; a name that ends in * is a prefix",
            NODE_PATTERN,
            &["gpu-*"],
            |kube| &mut kube.share_gpus,
        )
        .flag("share-gpus", "NODE"),
        Setting::switch(
            "nodes.pin_guaranteed",
            "Beside a kubelet with NRI, give exclusive cores to Guaranteed pods that request whole CPUs",
            |kube| &mut kube.pin_guaranteed,
        ),
        Setting::many(
            "nodes.allowed_sysctls",
            "Unsafe sysctl that pods on virtual nodes may set; a name may end in *",
            TEXT,
            &["net.core.somaxconn"],
            |kube| &mut kube.allowed_sysctls,
        )
        .flag("allow-sysctl", "NAME"),
        Setting::maybe(
            "nodes.certificate",
            "Certificate file for the kubelet API; by default a self-signed certificate is used",
            DIRECTORY,
            "/etc/mete/node.crt",
            |kube| &mut kube.certificate,
        ),
        Setting::maybe(
            "nodes.key",
            "Private key file for nodes.certificate",
            DIRECTORY,
            "/etc/mete/node.key",
            |kube| &mut kube.key,
        ),
        Setting::maybe(
            "nodes.client_authority",
            "CA file for verifying clients of the kubelet API and, in a secure cluster, of the \
             extender; by default the CA that the API server publishes",
            DIRECTORY,
            "/etc/kubernetes/pki/ca.crt",
            |kube| &mut kube.client_authority,
        ),
    ]
}

fn placeholders() -> Vec<Setting> {
    vec![
        Setting::maybe(
            "placeholders.image",
            "Image whose program only waits; enables the pods that show tasks to Kubernetes",
            TEXT,
            "localhost/pause:1",
            |kube| &mut kube.placeholder_image,
        )
        .flag("placeholder-image", "IMAGE"),
        Setting::many(
            "placeholders.args",
            "Arguments for that program; mete's own image needs these",
            TEXT,
            &["kube", "pause"],
            |kube| &mut kube.placeholder_args,
        ),
        Setting::maybe(
            "placeholders.pull_secret",
            "Secret in mete-system with the registry login for that image",
            TEXT,
            "registry",
            |kube| &mut kube.placeholder_pull_secret,
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_invalid_namespaces() {
        let is_valid = |name: &str| {
            let namespaces = [(name.to_owned(), "web".to_owned())].into();
            Kube {
                mode: Mode::Kubelet,
                namespaces,
                ..Kube::default()
            }
            .mode_faults()
            .is_empty()
        };
        assert_eq!(
            ["web", "team-*", "*", "kube-system"].map(is_valid),
            [true; 4]
        );
        assert_eq!(
            ["", "Web", "a*b", "web-", "it's", "mete-system"].map(is_valid),
            [false; 6]
        );
    }
}
