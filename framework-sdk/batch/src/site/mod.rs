//! Fetches the site policy from the leader, and keeps its latest version.
//!
//! The submodules hold what else a site configures: its submit [`hook`], its [`mail`] program and the
//! [`roles`] that jobs may use.

pub(crate) mod hook;
pub(crate) mod mail;
mod program;
pub(crate) mod registration;
pub(crate) mod roles;
pub(crate) mod slurm;

use std::sync::Arc;
use std::time::Duration;

use mete_proto::admin::v1::GetPolicyRequest;
use mete_proto::admin::v1::policy_service_client::PolicyServiceClient;
use mete_proto::convert::policy::read_policy;
use mete_proto::convert::{At, whole};
use mete_proto::dial::SharedDial;
use mete_sdk::model::policy::{Key, Policy};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::Channel;

/// One version of the policy.
#[derive(Clone, Debug, Default)]
pub(crate) struct Site {
    pub policy: Arc<Policy>,
    /// A rule names Unix groups.
    pub needs_groups: bool,
    /// A rule gives whole nodes, whose size only the list of nodes tells.
    pub needs_nodes: bool,
    /// `None` under masters that have no policies.
    pub revision: Option<u64>,
}

impl Site {
    fn new(policy: Policy, revision: u64) -> Self {
        let has = |key| policy.tables.values().any(|rules| rules.has(key));
        Self {
            needs_groups: has(Key::AllowGroups) || has(Key::DenyGroups),
            needs_nodes: has(Key::WholeNodes),
            revision: Some(revision),
            policy: Arc::new(policy),
        }
    }
}

#[derive(Debug)]
pub(crate) struct SiteCache {
    dial: SharedDial,
    /// The connection to the leader, with its address.
    pub channel: Mutex<Option<(String, Channel)>>,
    pub known: watch::Sender<Option<Site>>,
    /// When the last check began.
    pub checked: tokio::sync::Mutex<Option<Instant>>,
}

impl SiteCache {
    pub(crate) fn new(dial: SharedDial) -> Self {
        Self {
            dial,
            channel: Mutex::default(),
            known: watch::Sender::new(None),
            checked: tokio::sync::Mutex::default(),
        }
    }

    /// Waits for the masters' first answer.
    pub(crate) async fn loaded(&self) {
        drop(self.known.subscribe().wait_for(Option::is_some).await);
    }

    pub(crate) fn revision(&self) -> Option<u64> {
        self.known.borrow().as_ref()?.revision
    }

    /// Returns `None` if the policy still has the known revision after `wait`.
    pub(crate) async fn fetch(
        &self,
        address: String,
        known_revision: Option<u64>,
        wait: Duration,
    ) -> Result<Option<Site>, Status> {
        let cached = self.channel.lock().clone().filter(|it| it.0 == address);
        let channel = match cached {
            Some((_, channel)) => channel,
            None => (self.dial.dial(&address).await)
                .map_err(|error| Status::unavailable(error.to_string()))?,
        };
        *self.channel.lock() = Some((address, channel.clone()));
        let request = GetPolicyRequest {
            known_revision,
            wait_ms: u64::try_from(wait.as_millis()).unwrap_or(0),
        };
        let response = PolicyServiceClient::new(channel)
            .get_policy(request)
            .await?
            .into_inner();
        if known_revision == Some(response.revision) {
            return Ok(None);
        }
        let policy = response.policy.unwrap_or_default();
        let policy = whole(|faults| read_policy(policy, At::root("policy"), faults))
            .map_err(|faults| Status::data_loss(faults.to_string()))?;
        Ok(Some(Site::new(policy, response.revision)))
    }
}
