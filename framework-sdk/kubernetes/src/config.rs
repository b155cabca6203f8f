//! The framework's settings, and the API server client that they describe.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use kube::config::{KubeConfigOptions, Kubeconfig};
use mete_sdk::SessionConfig;
use mete_sdk::model::quota::Band;
use serde::{Deserialize, Serialize};

use crate::endpoint::Interface;
use crate::error::Error;
use crate::extender_tls::ExtenderTls;

/// Connect and read timeout for the API server.
pub(crate) const API_TIMEOUT: Duration = Duration::from_secs(8);

/// The scheduler of pods that name none.
pub(crate) const DEFAULT_SCHEDULER: &str = "default-scheduler";

/// The backend that runs the pods.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// The agents run them, and each appears as a virtual node.
    #[default]
    Virtual,
    /// The cluster's own kubelets run them, and an agent on each node accounts for the resources.
    Kubelet,
}

/// The container of the pods that show the nodes' tasks to Kubernetes.
#[derive(Clone, Debug)]
pub struct PlaceholderImage {
    /// An image whose program only waits.
    pub name: String,
    /// The program's arguments.
    pub args: Vec<String>,
    /// The Secret in `mete-system` with the registry login.
    pub pull_secret: Option<String>,
}

/// The framework's settings.
#[derive(Clone, Debug)]
pub struct Config {
    /// The broker session. Its first role is charged for namespaces without a role of their own.
    pub session: SessionConfig,
    /// Whether kubelets or agents run the pods.
    pub mode: Mode,
    /// The name of the scheduler that calls the extender; see [`Config::scheduler_name`].
    pub scheduler: Option<String>,
    /// Further schedulers whose pods the admission policy sends to mete's, in mapped namespaces.
    pub replaced_schedulers: Vec<String>,
    /// The sidecars serve a webhook that does the work of a mutating admission policy.
    pub webhook: bool,
    /// Enables placeholder pods.
    pub placeholders: Option<PlaceholderImage>,
    /// Beside a kubelet, a Guaranteed pod gets exclusive cores without asking for them.
    pub pins_guaranteed: bool,
    /// Runs in a pod with its kube-scheduler, whose Lease decides which replica is active.
    pub sidecar: bool,
    /// How long other tasks may run on a kubelet's node after it is cordoned or, with placeholders,
    /// drained.
    pub cordon_grace: Duration,
    /// The keys of Node taints that keep new tasks away.
    pub cordon_taints: Vec<String>,
    /// Roles of namespaces. A key that ends in `*` matches by prefix.
    pub namespaces: BTreeMap<String, String>,
    /// Roles by `NAMESPACE/QUEUE`, which a workload selects with a label. The namespace may end in `*`.
    pub queues: BTreeMap<String, String>,
    /// Whether quota holds for the GPUs that Kubernetes gives out by itself. `None` keeps what the
    /// framework had before, and means `true` for a new one.
    pub gpu_quota: Option<bool>,
    /// Whether Jobs wait and are preempted whole, and no ResourceQuota refuses their pods. `None` as above.
    pub whole_jobs: Option<bool>,
    /// The Nodes whose GPU plugin the admission policy points at the agent. A name may end in `*`.
    pub shared_gpu_nodes: Vec<String>,
    /// Bands of PriorityClasses; pods of all others are ordinary work.
    pub bands: BTreeMap<String, Band>,
    /// The kubeconfig file. The default is `KUBECONFIG`, then the user's file, then the in-cluster
    /// credentials.
    pub kubeconfig: Option<PathBuf>,
    /// The kubeconfig context. The default is the current one.
    pub context: Option<String>,
    /// The nodes' kubelet API, for logs and exec; `None` disables it.
    pub interface: Option<Interface>,
    /// Set in a secure cluster. Without it, the extender is plaintext and unauthenticated.
    pub extender_tls: Option<ExtenderTls>,
    /// The pods' DNS servers. The default is the `kube-dns` Service, then the node's resolver.
    pub cluster_dns: Vec<String>,
    /// The cluster's DNS domain; empty means `cluster.local`.
    pub cluster_domain: String,
    /// Maximum number of pods per node.
    pub max_pods: u32,
    /// The unsafe sysctls that pods on virtual nodes may set: names, or `PREFIX*`.
    pub allowed_sysctls: Vec<String>,
}

impl Config {
    /// Namespaces that no pattern matches, so that their pods never wait for mete.
    pub const SYSTEM_NAMESPACES: [&str; 2] = ["kube-system", "mete-system"];

    /// The default settings for these masters and this role.
    #[must_use]
    pub fn new(masters: Vec<String>, role: &str) -> Self {
        Self {
            session: SessionConfig::new(masters, "kubernetes", role),
            mode: Mode::default(),
            scheduler: None,
            replaced_schedulers: Vec::new(),
            webhook: false,
            placeholders: None,
            pins_guaranteed: true,
            cordon_taints: Vec::new(),
            cordon_grace: Duration::from_secs(60),
            sidecar: false,
            namespaces: BTreeMap::new(),
            queues: BTreeMap::new(),
            gpu_quota: None,
            whole_jobs: None,
            shared_gpu_nodes: Vec::new(),
            bands: BTreeMap::new(),
            kubeconfig: None,
            context: None,
            interface: Some(Interface::default()),
            extender_tls: None,
            cluster_dns: Vec::new(),
            cluster_domain: String::new(),
            max_pods: 110,
            allowed_sysctls: Vec::new(),
        }
    }

    /// The configured scheduler name, or the mode's default.
    #[must_use]
    pub fn scheduler_name(&self) -> &str {
        self.scheduler.as_deref().unwrap_or(match self.mode {
            Mode::Virtual => DEFAULT_SCHEDULER,
            Mode::Kubelet => "mete",
        })
    }

    /// Whether a pod names the scheduler that calls the extender.
    pub(crate) fn schedules(&self, pod: &Pod) -> bool {
        let named = pod
            .spec
            .as_ref()
            .and_then(|it| it.scheduler_name.as_deref());
        named.unwrap_or(DEFAULT_SCHEDULER) == self.scheduler_name()
    }

    /// The role that a namespace is mapped to, by its name or else by the longest pattern.
    #[must_use]
    pub fn mapped_role(&self, namespace: &str) -> Option<&str> {
        let all = self.namespaces.iter().map(|(key, role)| (&**key, &**role));
        best_match(namespace, all)
    }

    /// The role of a namespace's queue.
    pub(crate) fn queue_role(&self, namespace: &str, queue: &str) -> Option<&str> {
        let named = self.all_queues().filter(|it| it.1 == queue);
        best_match(namespace, named.map(|(key, _, role)| (key, role)))
    }

    /// The names of a namespace's queues.
    pub(crate) fn queues_of(&self, namespace: &str) -> BTreeSet<&str> {
        let own = self
            .all_queues()
            .filter(|it| matches_namespace(it.0, namespace));
        own.map(|it| it.1).collect()
    }

    /// Each queue's namespace or pattern, name and role.
    pub(crate) fn all_queues(&self) -> impl Iterator<Item = (&str, &str, &str)> {
        self.queues.iter().filter_map(|(key, role)| {
            let (namespace, name) = key.split_once('/')?;
            Some((namespace, name, &**role))
        })
    }

    pub(crate) fn enforces_gpus(&self) -> bool {
        self.gpu_quota == Some(true)
    }

    pub(crate) fn keeps_jobs_whole(&self) -> bool {
        self.whole_jobs == Some(true)
    }

    pub(crate) fn shares_gpus_of(&self, node: &str) -> bool {
        self.shared_gpu_nodes.iter().any(|it| matches(it, node))
    }

    /// Creates the API server client.
    ///
    /// # Errors
    /// [`Error::Credentials`] if the kubeconfig is missing or invalid.
    pub async fn client(&self) -> Result<Client, Error> {
        Ok(self.connect(Some(API_TIMEOUT)).await?.0)
    }

    /// Returns a client with this read timeout, and the API server's `host:port`. Watches need no
    /// read timeout, since they detect a dead connection themselves.
    pub(crate) async fn connect(
        &self,
        read_timeout: Option<Duration>,
    ) -> Result<(Client, String), Error> {
        let options = KubeConfigOptions {
            context: self.context.clone(),
            ..KubeConfigOptions::default()
        };
        let mut config = match &self.kubeconfig {
            Some(path) => {
                let file = Kubeconfig::read_from(path).map_err(credentials_error)?;
                let config = kube::Config::from_custom_kubeconfig(file, &options).await;
                config.map_err(credentials_error)?
            }
            None if self.context.is_some() => {
                let config = kube::Config::from_kubeconfig(&options).await;
                config.map_err(credentials_error)?
            }
            None => kube::Config::infer().await.map_err(credentials_error)?,
        };
        let url = &config.cluster_url;
        let default_port = if url.scheme_str() == Some("http") {
            80
        } else {
            443
        };
        let port = url.port_u16().unwrap_or(default_port);
        let address = format!("{}:{port}", url.host().unwrap_or_default());
        // Like kubectl, ignore the environment's proxy for a server on this machine.
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_local = host == "localhost"
            || host
                .parse()
                .is_ok_and(|it: std::net::IpAddr| it.is_loopback());
        let inherited =
            ["HTTPS_PROXY", "https_proxy"].map(|name| std::env::var(name).ok()?.parse().ok());
        if is_local && inherited.contains(&config.proxy_url) {
            config.proxy_url = None;
        }
        if let Some(proxy) = config.proxy_url.take_if(|it| it.scheme().is_none()) {
            config.proxy_url = Some(
                format!("http://{proxy}")
                    .parse()
                    .map_err(credentials_error)?,
            );
        }
        config.connect_timeout = Some(API_TIMEOUT);
        config.read_timeout = read_timeout;
        config.reset_reader_on_write = true;
        Ok((
            Client::try_from(config).map_err(credentials_error)?,
            address,
        ))
    }
}

/// Whether a name equals a pattern, or starts with what precedes its `*`.
fn matches(pattern: &str, name: &str) -> bool {
    pattern
        .strip_suffix('*')
        .map_or(pattern == name, |prefix| name.starts_with(prefix))
}

fn matches_namespace(pattern: &str, namespace: &str) -> bool {
    pattern == namespace
        || matches(pattern, namespace) && !Config::SYSTEM_NAMESPACES.contains(&namespace)
}

/// The role under a namespace's own name, or else under the longest pattern.
fn best_match<'a>(
    namespace: &str,
    roles: impl Iterator<Item = (&'a str, &'a str)>,
) -> Option<&'a str> {
    let matching = roles.filter(|(key, _)| matches_namespace(key, namespace));
    Some(
        matching
            .max_by_key(|(key, _)| (*key == namespace, key.len()))?
            .1,
    )
}

fn credentials_error(error: impl ToString) -> Error {
    Error::Credentials(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exact_name_beats_longest_pattern() {
        let mut config = Config::new(Vec::new(), "default");
        let mapped = [
            ("*", "all"),
            ("team-*", "teams"),
            ("team-a", "a"),
            ("team-a*", "as"),
        ];
        config.namespaces = mapped
            .map(|(key, role)| (key.to_owned(), role.to_owned()))
            .into();
        let roles = ["team-a", "team-ab", "team-b", "web", "kube-system"];
        assert_eq!(
            roles.map(|namespace| config.mapped_role(namespace)),
            [Some("a"), Some("as"), Some("teams"), Some("all"), None]
        );
    }
}
