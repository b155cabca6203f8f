//! Kubelet mode: the cluster's own kubelets run the pods, and mete decides and counts their
//! resources.
//!
//! ```text
//! filter, needs, admission   checks nodes for a pod, as the ledger and the kubelet will
//! pending, retry             remembers the scheduler's attempts, and asks for the next one
//! bind                       commits the grant and binds
//! controller, adopt, resize  makes the ledger follow the pods
//! pods, reserved             what counts as a node's overhead
//! gang, priority, assumed    gang scheduling; preemption by pod priority
//! agents, drain              the paired agents; cordons and drains
//! ```

mod admission;
mod adopt;
mod agents;
mod assumed;
mod bind;
mod controller;
mod drain;
mod filter;
pub(crate) mod gang;
mod needs;
mod pending;
mod pods;
mod priority;
mod reserved;
mod resize;
mod retry;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use parking_lot::Mutex;

use self::admission::Usage;
pub(crate) use self::agents::PairedAgents;
pub(crate) use self::bind::bind;
pub(crate) use self::filter::{filter, scores, slots};
use self::pending::Pending;
pub(crate) use self::pods::{is_node_bound, is_overhead, launch_of, may_pin};

use crate::pod::fields::is_waiting;
use crate::shared::Shared;
use crate::util::throttle;

/// Minimum and maximum interval between two passes over the nodes and the refused pods.
const PASS_INTERVAL: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// The shared state that only this mode uses.
#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) pending: Pending,
    pub(crate) gangs: gang::Gate,
    pub(crate) nominations: priority::Nominations,
    /// Locked after the capacity.
    usage: Mutex<Usage>,
    has_recovered: AtomicBool,
}

impl State {
    /// Applies a change in the pod cache.
    pub(crate) fn pod_changed(&self, uid: &str, pod: Option<&Pod>) {
        self.usage.lock().update(uid, pod);
        if !pod.is_some_and(is_waiting) {
            self.pending.forget(uid);
        }
    }

    /// Whether the scheduler has had time to filter the pods that an earlier process refused.
    pub(crate) fn has_recovered(&self) -> bool {
        self.has_recovered.load(Ordering::Acquire)
    }
}

/// Runs this mode's loops.
pub(crate) async fn run(shared: &Arc<Shared>) {
    tokio::join!(
        follow_capacity(shared),
        Box::pin(controller::run(shared)),
        Box::pin(retry::recover(shared)),
        Box::pin(gang::run(shared)),
        Box::pin(priority::run(shared)),
        Box::pin(reserved::run(shared)),
        Box::pin(drain::run(shared)),
    );
}

/// Reacts to agents that come and go, and to resources that become free.
async fn follow_capacity(shared: &Arc<Shared>) {
    let mut paired = BTreeSet::new();
    loop {
        let _elapsed = tokio::time::timeout(PASS_INTERVAL.1, shared.nodes.changed()).await;
        let is_known = shared.capacity.is_fresh() && shared.paired.is_listed();
        let Some(watched) = shared.watched.get().filter(|_| is_known) else {
            continue;
        };
        let started_at = Instant::now();
        let open: BTreeSet<String> = shared.capacity.lock().nodes().keys().cloned().collect();
        let were_open = shared.nodes.replace(open.clone());
        let names = watched.nodes().into_iter().map(|node| node.name_any());
        let were_paired = std::mem::replace(
            &mut paired,
            names.filter(|it| shared.paired.get(it).is_some()).collect(),
        );
        for node in open
            .difference(&were_open)
            .chain(paired.difference(&were_paired))
        {
            let uids = shared.kubelet.usage.lock().pods_on(node);
            uids.into_iter().for_each(|uid| shared.queue.add(uid));
            shared.requests.notify();
        }
        shared.mark_ready();
        retry::retry_fitting(shared);
        throttle(started_at.elapsed(), PASS_INTERVAL.0).await;
    }
}
