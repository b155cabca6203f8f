//! Runs the framework in one pod with its kube-scheduler.
//!
//! The extender listens on the pod's loopback, so it needs no TLS. The schedulers elect a leader,
//! and the framework is active in that leader's pod. The Lease only sets timing: the broker fences
//! the older incarnation.

mod credentials;

use std::time::{Duration, Instant};

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Pod;
use kube::api::DeleteParams;
use kube::{Api, Client};
use mete_client::admin::Cluster;
use tokio::time::sleep;

pub use self::credentials::{EnrolError, StoredCredentials};
use crate::config::Config;
use crate::manifests::{SYSTEM_NAMESPACE, scheduler_lease};
use crate::masters::is_connected;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const MASTER_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long the leader's framework may be disconnected from masters that a standby reaches.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// Follows the schedulers' leader election.
#[derive(Debug)]
pub struct Election {
    leases: Api<Lease>,
    pods: Api<Pod>,
    lease: String,
    framework: String,
}

impl Election {
    /// The election among the replicas of the configured scheduler.
    #[must_use]
    pub fn new(client: &Client, config: &Config) -> Self {
        Self {
            leases: Api::namespaced(client.clone(), SYSTEM_NAMESPACE),
            pods: Api::namespaced(client.clone(), SYSTEM_NAMESPACE),
            lease: scheduler_lease(config.scheduler_name()),
            framework: config.session.name.clone(),
        }
    }

    /// The leader's host name, which in a pod is the pod's name.
    pub(crate) async fn leader(&self) -> kube::Result<Option<String>> {
        let lease = self.leases.get_opt(&self.lease).await?;
        let holder = lease.and_then(|it| it.spec?.holder_identity);
        Ok(holder.and_then(|it| Some(it.rsplit_once('_')?.0.to_owned())))
    }

    /// Waits for a leader whose name `is_wanted` accepts.
    pub async fn until(&self, is_wanted: impl Fn(&str) -> bool) {
        loop {
            sleep(POLL_INTERVAL).await;
            match self.leader().await {
                Ok(Some(leader)) if is_wanted(&leader) => return,
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "cannot read the scheduler's Lease; retrying"),
            }
        }
    }

    /// On a standby, deletes the leader's pod if it has lost the masters. The leader cannot decide
    /// that itself, because to it a partition looks like an outage, in which restarts do harm.
    pub async fn replace_disconnected_leader(&self, cluster: &Cluster) -> ! {
        let (mut suspect, mut since) = (None, Instant::now());
        loop {
            sleep(MASTER_POLL_INTERVAL).await;
            let leader = match is_connected(cluster, &self.framework).await {
                Ok(Some(false)) => self.leader().await.ok().flatten(),
                Ok(_) | Err(_) => None,
            };
            if leader != suspect {
                (suspect, since) = (leader, Instant::now());
            } else if let Some(pod) = suspect.take_if(|_| since.elapsed() >= DISCONNECT_TIMEOUT) {
                tracing::warn!(
                    pod,
                    "the active framework has lost the masters; deleting its pod"
                );
                if let Err(error) = Box::pin(self.pods.delete(&pod, &DeleteParams::default())).await
                {
                    tracing::warn!(%error, pod, "cannot delete the pod");
                }
            }
        }
    }
}
