//! Kubelet mode: the cluster's own kubelets run the pods, and mete decides and counts their
//! resources.
//!
//! ```text
//! backend                    the interface to the core
//! filter, needs, admission   checks nodes for a pod, as the ledger and the kubelet will
//! pending, retry             remembers the scheduler's attempts, and asks for the next one
//! annotations                reviews a pending pod's annotations
//! bind, volumes, refused     commits the grant and binds; slow volumes; refused Bindings
//! controller, adopt, resize  makes the ledger follow the pods
//! pods, reserved             what counts as a node's overhead
//! gpus                       enters the GPUs that Kubernetes gives out by itself
//! unpaired                   pods for Nodes without an agent
//! gang, priority, assumed       gang scheduling; preemption by pod priority
//! conflicts                  reclaims through host ports and anti-affinity
//! placeholders               shows the nodes' tasks to Kubernetes
//! agents, drain              the paired agents; cordons and drains
//! ```

mod admission;
mod adopt;
mod agents;
mod annotations;
mod assumed;
mod backend;
mod bind;
mod conflicts;
mod controller;
mod drain;
mod filter;
mod gang;
mod gpus;
mod needs;
mod pending;
mod placeholders;
mod pods;
mod priority;
mod refused;
mod reserved;
mod resize;
mod retry;
mod unpaired;
mod volumes;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use kube::{Client, ResourceExt as _};
use mete_sdk::Events;
use parking_lot::Mutex;

use self::admission::Usage;
use self::agents::PairedAgents;
use self::pending::Pending;
use crate::backend::Backend;
use crate::config::Config;
use crate::error::Error;
use crate::shared::Shared;
use crate::util::throttle;
use crate::why;

/// Minimum and maximum interval between two passes over the nodes and the refused pods.
const PASS_INTERVAL: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

struct KubeletBackend {
    shared: Arc<Shared>,
    paired: PairedAgents,
    pending: Pending,
    gangs: gang::Gate,
    nominations: priority::Nominations,
    placeholders: placeholders::Placeholders,
    refused: refused::RefusedBindings,
    volumes: volumes::VolumeWaits,
    /// Locked after the capacity.
    usage: Mutex<Usage>,
    /// The scheduler has had time to filter the pods that an earlier process refused.
    has_recovered: AtomicBool,
}

impl KubeletBackend {
    fn has_agent(&self, node: &str) -> bool {
        self.paired.get(node).is_some() || self.shared.nodes.contains(node)
    }
}

/// Opens the broker session and creates the backend.
pub(crate) fn open(
    mut config: Config,
    client: Client,
) -> Result<(Arc<dyn Backend>, Events), Error> {
    let labels = [why::SERVES, (why::SCHEDULER_LABEL, config.scheduler_name())];
    let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned()));
    config.session.labels.extend(labels);
    let (shared, events) = Shared::open(config, client, Arc::new(backend::Policy))?;
    let backend = KubeletBackend {
        shared,
        paired: PairedAgents::default(),
        pending: Pending::default(),
        gangs: gang::Gate::default(),
        nominations: priority::Nominations::default(),
        placeholders: placeholders::Placeholders::default(),
        refused: refused::RefusedBindings::default(),
        volumes: volumes::VolumeWaits::default(),
        usage: Mutex::default(),
        has_recovered: AtomicBool::new(false),
    };
    Ok((Arc::new(backend), events))
}

/// Runs this mode's loops.
async fn run(backend: &Arc<KubeletBackend>) {
    tokio::join!(
        follow_capacity(backend),
        Box::pin(controller::run(backend)),
        Box::pin(retry::recover(backend)),
        Box::pin(gang::run(backend)),
        Box::pin(priority::run(backend)),
        Box::pin(conflicts::run(backend)),
        Box::pin(reserved::run(backend)),
        Box::pin(drain::run(backend)),
        Box::pin(placeholders::run(backend)),
        Box::pin(refused::run(backend)),
        Box::pin(gpus::run(backend)),
    );
}

/// Reacts to agents that come and go, and to resources that become free.
async fn follow_capacity(backend: &Arc<KubeletBackend>) {
    let shared = &backend.shared;
    let mut paired = BTreeSet::new();
    loop {
        let _elapsed = tokio::time::timeout(PASS_INTERVAL.1, shared.nodes.changed()).await;
        let is_known = shared.capacity.is_fresh() && backend.paired.is_listed();
        let Some(watched) = shared.watched.get().filter(|_| is_known) else {
            continue;
        };
        let started_at = Instant::now();
        let open: BTreeSet<String> = shared.capacity.lock().nodes().keys().cloned().collect();
        let were_open = shared.nodes.replace(open.clone());
        let names = watched.nodes().into_iter().map(|node| node.name_any());
        let were_paired = std::mem::replace(
            &mut paired,
            names
                .filter(|it| backend.paired.get(it).is_some())
                .collect(),
        );
        for node in open
            .difference(&were_open)
            .chain(paired.difference(&were_paired))
        {
            let uids = backend.usage.lock().pods_on(node);
            uids.into_iter().for_each(|uid| shared.queue.add(uid));
            shared.requests.notify();
        }
        shared.mark_ready();
        retry::retry_fitting(backend);
        throttle(started_at.elapsed(), PASS_INTERVAL.0).await;
    }
}
