//! Active/standby failover through a Kubernetes Lease. The active process renews it, and a standby
//! takes over when it stays unchanged.
//!
//! The Lease only sets timing. The broker fences the older incarnation, so safety does not depend
//! on clocks, and a process that is not started as a standby begins at once.

use std::time::{Duration, Instant};

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use serde_json::json;

use crate::config::Config;
use crate::error::Error;
use crate::manifests::namespace;
use crate::shared::Shared;
use crate::util::{MANAGER, hash};

/// Interval between renewals, and between a standby's polls.
const RENEW_INTERVAL: Duration = Duration::from_secs(2);

/// Well below the 40 s duration of node Leases.
const LEASE_DURATION: Duration = Duration::from_secs(12);

/// The Lease of one framework.
struct LeaderLease {
    leases: Api<Lease>,
    name: String,
}

impl LeaderLease {
    fn of(client: Client, config: &Config) -> Self {
        Self {
            leases: Api::namespaced(client, namespace(config.mode)),
            // A framework's name may have characters that Kubernetes rejects.
            name: format!("mete-{:016x}", hash(&config.session.name)),
        }
    }

    /// With a `version`, this fails if the Lease has been written since.
    async fn acquire(&self, holder: &str, version: Option<&str>) -> kube::Result<()> {
        let mut lease = json!({
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": { "name": self.name },
            "spec": {
                "holderIdentity": holder,
                "leaseDurationSeconds": LEASE_DURATION.as_secs(),
                "renewTime": format!("{:.6}", Timestamp::now()),
            },
        });
        if let Some(version) = version {
            lease["metadata"]["resourceVersion"] = version.into();
        }
        let params = PatchParams::apply(MANAGER).force();
        self.leases
            .patch(&self.name, &params, &Patch::Apply(&lease))
            .await
            .map(drop)
    }
}

/// Renews the Lease. A process that has lost all masters stops renewing, since a standby may still
/// reach them.
pub(crate) async fn hold(shared: &Shared) {
    if shared.config.sidecar {
        return std::future::pending().await;
    }
    let lease = LeaderLease::of(shared.client.clone(), &shared.config);
    let started_at = Instant::now();
    loop {
        if (shared.capacity.is_fresh() || started_at.elapsed() < LEASE_DURATION)
            && let Err(error) = lease
                .acquire(&shared.config.session.service_address, None)
                .await
        {
            tracing::warn!(%error, "cannot renew the framework's Lease; a standby may take over");
        }
        tokio::time::sleep(RENEW_INTERVAL).await;
    }
}

/// Waits until the Lease has been unchanged for 12 s, then takes it.
///
/// # Errors
/// [`Error::Credentials`] if the kubeconfig is missing or invalid.
pub async fn stand_by(config: &Config) -> Result<(), Error> {
    let lease = LeaderLease::of(config.client().await?, config);
    let (mut seen, mut since) = (None, Instant::now());
    loop {
        let found = lease.leases.get_opt(&lease.name).await;
        match found.map(|found| found?.metadata.resource_version) {
            Ok(version) if version != seen => (seen, since) = (version, Instant::now()),
            Ok(_) if since.elapsed() < LEASE_DURATION => {}
            Ok(version) => match lease.acquire("a standby", version.as_deref()).await {
                Ok(()) => return Ok(()),
                Err(error) => tracing::warn!(%error, "cannot acquire the framework's Lease"),
            },
            Err(error) => {
                // The active process could not renew it either.
                tracing::warn!(%error, "cannot read the framework's Lease; retrying");
                since = Instant::now();
            }
        }
        tokio::time::sleep(RENEW_INTERVAL).await;
    }
}
