//! Renews the node Leases of live agents. This loop waits for nothing else, because Kubernetes
//! evicts the pods of a node whose Lease expires.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use k8s_openapi::api::coordination::v1::Lease as LeaseObject;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ManagedFieldsEntry;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Client};
use parking_lot::Mutex;
use serde::Deserialize as _;
use serde_json::json;

use crate::util::{MANAGER, hash};

/// Renewal interval. A Lease lasts four times as long.
pub(crate) const RENEW_INTERVAL: Duration = Duration::from_secs(10);

/// After this long without a renewal, a cluster may have marked the node unreachable.
pub(crate) const EXPIRE_AFTER: Duration = Duration::from_secs(20);

const NAMESPACE: &str = "kube-node-lease";

const MAX_CONCURRENT: usize = 64;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// An agent counts as alive for this long after it was last seen.
const ALIVE_FOR: Duration = Duration::from_secs(60);

/// The lease of one node.
#[derive(Clone, Debug, Default)]
struct Lease {
    uid: String,
    last_seen: Option<Instant>,
    renewed: Option<Instant>,
    /// The resource version of the last write.
    version: Option<String>,
    lease_uid: Option<String>,
    /// The Lease had to be recreated, as happens when its node is deleted.
    was_recreated: bool,
    /// Its expiry has been reported.
    expiry_reported: bool,
}

impl Lease {
    /// Records that the agent is alive and that its Node has this UID. Returns whether the Lease
    /// expired or was deleted since the last call.
    fn mark_alive(&mut self, uid: &str) -> bool {
        uid.clone_into(&mut self.uid);
        self.last_seen = Some(Instant::now());
        let has_expired = self.renewed.is_some_and(|at| at.elapsed() > EXPIRE_AFTER);
        std::mem::take(&mut self.was_recreated)
            || (has_expired && !std::mem::replace(&mut self.expiry_reported, true))
    }

    /// Each Lease has its own phase within [`RENEW_INTERVAL`], by a hash of its name, so that nodes
    /// created together do not renew together.
    fn is_due(&self, name: &str, (started_at, now): (Instant, Instant)) -> bool {
        let period = RENEW_INTERVAL.as_millis();
        let period_of =
            |at: Instant| ((at - started_at).as_millis() + u128::from(hash(name))) / period;
        let is_alive = self.last_seen.is_some_and(|at| now - at < ALIVE_FOR);
        is_alive && self.renewed.is_none_or(|at| period_of(at) < period_of(now))
    }
}

/// The Leases of the nodes whose agents are alive, by node name.
#[derive(Debug, Default)]
pub(crate) struct Leases(Mutex<BTreeMap<String, Lease>>);

impl Leases {
    /// See [`Lease::mark_alive`].
    pub(crate) fn mark_alive(&self, node: &str, uid: &str) -> bool {
        self.0
            .lock()
            .entry(node.to_owned())
            .or_default()
            .mark_alive(uid)
    }

    pub(crate) fn remove(&self, node: &str) {
        self.0.lock().remove(node);
    }

    /// Renews the Leases that are due, forever.
    pub(crate) async fn run(&self, client: &Client) {
        let started_at = Instant::now();
        loop {
            let due = due(&self.0.lock(), (started_at, Instant::now()));
            let renewed = due.into_iter().map(|(name, lease)| async move {
                match renew(client, &name, &lease).await {
                    Ok(written) => {
                        if let Some(lease) = self.0.lock().get_mut(&name) {
                            lease.renewed = Some(Instant::now());
                            lease.expiry_reported = false;
                            lease.was_recreated |= lease.lease_uid.is_some()
                                && lease.lease_uid != written.metadata.uid;
                            lease.lease_uid = written.metadata.uid;
                            lease.version = written.metadata.resource_version;
                        }
                    }
                    Err(error) => {
                        tracing::warn!(%error, node = name, "cannot renew a node's Lease")
                    }
                }
            });
            let renewed = futures_util::stream::iter(renewed).buffer_unordered(MAX_CONCURRENT);
            renewed.collect::<Vec<()>>().await;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn due(all: &BTreeMap<String, Lease>, times: (Instant, Instant)) -> Vec<(String, Lease)> {
    let due = all.iter().filter(|(name, lease)| lease.is_due(name, times));
    due.map(|(name, it)| (name.clone(), it.clone())).collect()
}

async fn renew(client: &Client, name: &str, last: &Lease) -> kube::Result<LeaseObject> {
    let uid = &last.uid;
    let leases: Api<LeaseObject> = Api::namespaced(client.clone(), NAMESPACE);
    let lease = json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": { "name": name, "namespace": NAMESPACE, "ownerReferences": [
            { "apiVersion": "v1", "kind": "Node", "name": name, "uid": uid },
        ]},
        "spec": {
            "holderIdentity": name,
            "leaseDurationSeconds": RENEW_INTERVAL.as_secs() * 4,
            "renewTime": format!("{:.6}", Timestamp::now()),
        },
    });
    // An update without managed fields costs the API server a fraction of a server-side apply.
    if last.version.is_some()
        && let Ok(mut object) = LeaseObject::deserialize(&lease)
    {
        object.metadata.resource_version.clone_from(&last.version);
        object.metadata.managed_fields = Some(vec![ManagedFieldsEntry::default()]);
        if let Ok(written) = leases.replace(name, &PostParams::default(), &object).await {
            return Ok(written);
        }
    }
    let params = PatchParams::apply(MANAGER).force();
    leases.patch(name, &params, &Patch::Apply(&lease)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewals_are_staggered_and_timely() {
        let started_at = Instant::now();
        let lease = Lease {
            last_seen: Some(started_at),
            renewed: Some(started_at),
            ..Lease::default()
        };
        let names = (0..1_000).map(|number| format!("node-{number}"));
        let mut all: BTreeMap<_, _> = names.map(|name| (name, lease.clone())).collect();
        for poll in 1..40 {
            let now = started_at + POLL_INTERVAL * poll;
            let due = due(&all, (started_at, now));
            assert!(due.len() < 200, "{} at once", due.len());
            for (name, _) in due {
                all.entry(name).or_default().renewed = Some(now);
            }
            let oldest = all.values().filter_map(|it| it.renewed).min();
            assert!(now - oldest.expect("renewed") <= RENEW_INTERVAL);
        }
    }
}
