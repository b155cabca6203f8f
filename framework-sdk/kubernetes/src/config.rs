//! The framework's settings, and the API server client that they describe.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use kube::Client;
use kube::config::{KubeConfigOptions, Kubeconfig};
use mete_sdk::SessionConfig;
use mete_sdk::model::quota::Band;

use crate::endpoint::Interface;
use crate::error::Error;
use crate::extender_tls::ExtenderTls;

/// Connect and read timeout for the API server.
pub(crate) const API_TIMEOUT: Duration = Duration::from_secs(8);

/// The framework's settings.
#[derive(Clone, Debug)]
pub struct Config {
    /// The broker session. Its first role is charged for namespaces without a role of their own.
    pub session: SessionConfig,
    /// Roles of namespaces.
    pub namespaces: BTreeMap<String, String>,
    /// Bands of PriorityClasses; pods of all others are ordinary work.
    pub bands: BTreeMap<String, Band>,
    /// The kubeconfig file. The default is `KUBECONFIG`, then the user's file, then the in-cluster
    /// credentials.
    pub kubeconfig: Option<PathBuf>,
    /// Which context of the file; `None` = its current one.
    pub context: Option<String>,
    /// The nodes' kubelet API, for logs and exec; `None` disables it.
    pub interface: Option<Interface>,
    /// Set in a secure cluster. Without it, the extender serves anybody in plaintext.
    pub extender_tls: Option<ExtenderTls>,
    /// The pods' DNS servers. The default is the `kube-dns` Service, then the node's resolver.
    pub cluster_dns: Vec<String>,
    /// The cluster's DNS domain; empty means `cluster.local`.
    pub cluster_domain: String,
    /// Maximum number of pods per node.
    pub most_pods: u32,
}

impl Config {
    /// The default settings for these masters and this role.
    #[must_use]
    pub fn new(masters: Vec<String>, role: &str) -> Self {
        Self {
            session: SessionConfig::new(masters, "kubernetes", role),
            namespaces: BTreeMap::new(),
            bands: BTreeMap::new(),
            kubeconfig: None,
            context: None,
            interface: Some(Interface::default()),
            extender_tls: None,
            cluster_dns: Vec::new(),
            cluster_domain: String::new(),
            most_pods: 110,
        }
    }

    /// Makes the client of the API server.
    ///
    /// # Errors
    /// [`Error::Credentials`], with what is wrong.
    pub async fn client(&self) -> Result<Client, Error> {
        Ok(self.reach(Some(API_TIMEOUT)).await?.0)
    }

    /// Returns a client with this read timeout, and the API server's `host:port`. Watches need no
    /// read timeout, since they detect a dead connection themselves.
    pub(crate) async fn reach(
        &self,
        read_timeout: Option<Duration>,
    ) -> Result<(Client, String), Error> {
        let options = KubeConfigOptions {
            context: self.context.clone(),
            ..KubeConfigOptions::default()
        };
        let mut config = match &self.kubeconfig {
            Some(path) => {
                let file = Kubeconfig::read_from(path).map_err(unusable)?;
                let config = kube::Config::from_custom_kubeconfig(file, &options).await;
                config.map_err(unusable)?
            }
            None if self.context.is_some() => {
                let config = kube::Config::from_kubeconfig(&options).await;
                config.map_err(unusable)?
            }
            None => kube::Config::infer().await.map_err(unusable)?,
        };
        let url = &config.cluster_url;
        let usual = if url.scheme_str() == Some("http") {
            80
        } else {
            443
        };
        let port = url.port_u16().unwrap_or(usual);
        let address = format!("{}:{port}", url.host().unwrap_or_default());
        config.connect_timeout = Some(API_TIMEOUT);
        config.read_timeout = read_timeout;
        config.reset_reader_on_write = true;
        Ok((Client::try_from(config).map_err(unusable)?, address))
    }
}

fn unusable(error: impl ToString) -> Error {
    Error::Credentials(error.to_string())
}
