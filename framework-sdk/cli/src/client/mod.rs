//! Adapts the admin client of `mete-client` to commands, which report errors as [`CliError`].

pub mod completions;
pub mod context;
pub mod preflight;

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use mete_client::admin as library;
pub use mete_client::admin::{admin, events, explain};
use mete_client::security::Credentials;
use mete_proto::admin::v1::{Filter, Kind, Object};
use mete_proto::batch::v1::batch_service_client::BatchServiceClient;
use mete_proto::node::v1::node_service_client::NodeServiceClient;
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::error::{CliError, Outcome};
use crate::output::note;

/// A client for one cluster's masters. See [`library::Cluster`] for what its methods do.
#[derive(Clone, Debug)]
pub struct Cluster(library::Cluster);

#[allow(missing_docs, reason = "the library documents these methods")]
impl Cluster {
    #[must_use]
    pub fn new(masters: Vec<String>, timeout: Duration) -> Self {
        Self(library::Cluster::new(masters, timeout))
    }

    /// Also finds this user's credentials for the cluster, and makes them the process's.
    #[must_use]
    pub fn as_user(masters: Vec<String>, timeout: Duration) -> Self {
        Credentials::set_for_process(Credentials::discover(&masters, None));
        Self::new(masters, timeout)
    }

    #[must_use]
    pub fn local(self, local: bool) -> Self {
        Self(self.0.local(local))
    }

    #[must_use]
    pub fn remembering(self, file: std::path::PathBuf) -> Self {
        Self(self.0.remembering(file))
    }

    #[must_use]
    pub fn within(&self, max: Duration) -> Self {
        Self(self.0.within(max))
    }

    pub async fn call<T, F>(&self, call: impl Fn(Channel) -> F) -> Outcome<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        Ok(self.0.call(call).await?)
    }

    pub async fn read<T, F>(&self, call: impl Fn(Channel) -> F) -> Outcome<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        Ok(self.0.read(call).await?)
    }

    pub async fn list(&self, kind: Kind, filter: Filter) -> Outcome<(u64, Vec<Object>)> {
        Ok(self.0.list(kind, filter).await?)
    }

    pub async fn some(
        &self,
        limit: usize,
        kind: Kind,
        filter: Filter,
    ) -> Outcome<(u64, Vec<Object>)> {
        Ok(self.0.some(limit, kind, filter).await?)
    }

    /// Also prints a warning if the answer may be stale.
    pub async fn get(&self, kind: Kind, name: &str) -> Outcome<(u64, Object)> {
        let found = self.0.get(kind, name).await;
        if let Some(behind) = self.behind() {
            note(&format!("warning: {behind}"));
        }
        Ok(found?)
    }

    pub async fn target(&self, kind: Kind, name: &str) -> Outcome<Object> {
        Ok(self.0.target(kind, name).await?)
    }

    pub async fn batch(&self) -> Outcome<BatchServiceClient<Channel>> {
        Ok(self.0.batch().await?)
    }

    pub async fn batch_channel(&self) -> Outcome<Channel> {
        Ok(self.0.batch_channel().await?)
    }

    pub async fn ask_batch<T, F>(
        &self,
        call: impl FnOnce(BatchServiceClient<Channel>) -> F,
    ) -> Outcome<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        Ok(self.0.ask_batch(call).await?)
    }
}

impl Deref for Cluster {
    type Target = library::Cluster;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

/// The node API of an agent.
///
/// # Errors
/// `UNREACHABLE`.
pub async fn node(address: &str) -> Outcome<NodeServiceClient<Channel>> {
    library::node(address).await.map_err(CliError::from)
}
