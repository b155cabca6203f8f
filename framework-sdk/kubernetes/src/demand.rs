//! Declares pending pods as claims. Pods with the same namespace and requirements share one claim
//! with a count, so quota, preemption and `mete why` apply to them as to any task.
//!
//! A claim is named by a hash of its requirements, so it keeps its waiting time across framework
//! restarts. It covers the nodes where the scheduler would put its pods if there were room, and is
//! updated in place. Pods without such a node have no claim, so nothing is preempted for them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Pod, PodAffinityTerm};
use kube::Client;
use mete_sdk::model::ClaimId;
use mete_sdk::{Claim, Result, Shape};

use crate::backend::Backend;
use crate::dra::{bridged, demand_of, has_claims, sources_of};
use crate::placement::{self, Cluster, Pace, Rules, constraints};
use crate::pod::fields::{is_finished, volume_claims};
use crate::pod::resource_of;
use crate::pod_group::Group;
use crate::shared::{Request, Shared};
use crate::util::{hash, throttle};
use crate::why;

/// Minimum time between two passes, which batches changes.
const BATCH_WINDOW: Duration = Duration::from_millis(50);

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

const CLAIM_PREFIX: &str = "pods-";

/// Marks a pod as being bound to a node until it is dropped.
pub(crate) struct Binding<'a>(&'a Shared, &'a str);

impl<'a> Binding<'a> {
    pub(crate) fn new(shared: &'a Shared, uid: &'a str, node: &str) -> Self {
        shared.grants.begin_binding(uid, node);
        Self(shared, uid)
    }
}

impl Drop for Binding<'_> {
    fn drop(&mut self) {
        self.0.grants.end_binding(self.1);
        self.0.requests.notify();
    }
}

/// Declares the claims whenever pods, nodes or namespaces have changed; watches with `client`.
pub(crate) async fn run(backend: &dyn Backend, client: Client) {
    let shared = backend.shared();
    let (watched, watches) = placement::watch(
        &client,
        |node| backend.on_virtual_node(node),
        || shared.requests.notify(),
        || shared.requests.invalidate(),
    );
    let claims = async {
        watched.until_listed().await;
        shared.watched.get_or_init(|| watched);
        shared.until_ready().await;
        declare_loop(backend).await;
    };
    tokio::join!(watches, claims);
}

async fn declare_loop(backend: &dyn Backend) {
    loop {
        let started_at = Instant::now();
        let desired = desired_claims(backend, None);
        let elapsed = started_at.elapsed();
        match declare(backend, &desired).await {
            Ok(()) => backend.shared().requests.changed().await,
            Err(error) => {
                tracing::warn!(%error, "cannot declare claims for pending pods; retrying");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
        throttle(elapsed, BATCH_WINDOW).await;
    }
}

async fn declare(backend: &dyn Backend, desired: &BTreeMap<String, (Claim, u32)>) -> Result<()> {
    let shared = backend.shared();
    for (id, (claim, count)) in desired {
        let declared = shared
            .session
            .want_remaining(id, claim.clone(), *count)
            .await;
        if let Err(error) = declared {
            if error.is_retryable() || error.is_final() {
                return Err(error);
            }
            // One invalid claim must not block the others.
            tracing::warn!(%error, id, "the claim for pending pods was rejected");
        }
    }
    let current = shared.session.claims();
    let names = current.iter().map(|info| info.claim.id.as_str());
    let obsolete = names.filter(|id| id.starts_with(CLAIM_PREFIX) && !desired.contains_key(*id));
    let obsolete: Vec<&str> = obsolete.collect();
    if obsolete.is_empty() || !backend.has_recovered() {
        return Ok(());
    }
    shared.session.withdraw(obsolete).await
}

/// The claims of all pods that have no run yet, with their counts, or `only` that one.
fn desired_claims(backend: &dyn Backend, only: Option<&str>) -> BTreeMap<String, (Claim, u32)> {
    let shared = backend.shared();
    let pods: Vec<Arc<Pod>> = {
        let cache = shared.pods.lock();
        let live = cache.pods().values().filter(|pod| !is_finished(pod));
        live.cloned().collect()
    };
    let mut groups = groups(backend, &pods);
    groups.retain(|id, _| only.is_none_or(|only| only == id));
    let Some(watched) = shared.watched.get().filter(|_| !groups.is_empty()) else {
        return BTreeMap::new();
    };
    let nodes = watched.nodes();
    let cluster = Cluster::new(&nodes, &pods, watched.namespaces(), shared.config.max_pods);
    let cluster = backend.scope(cluster);
    let binding = shared.grants.binding();
    let claims = groups.into_iter().filter_map(|(id, (request, uids))| {
        let (mut nodes, pace) = cluster.eligible(&request.rules);
        // The scheduler has already chosen these nodes, perhaps from newer state.
        let chosen: Vec<&String> = uids.iter().filter_map(|uid| binding.get(*uid)).collect();
        let limit = backend.limit_claim(&uids, &mut nodes);
        let others = uids.len().saturating_sub(chosen.len()).min(limit);
        let others = match pace {
            _ if nodes.is_empty() => 0,
            Pace::OneAtATime => others.min(1),
            Pace::Unlimited | Pace::OnePerNode => others,
        };
        nodes.extend(chosen.iter().map(|node| node.as_str()));
        let count = u32::try_from(chosen.len() + others).unwrap_or(u32::MAX);
        let mut claim = claim_on(shared, &request, &nodes)?;
        if uids.iter().any(|uid| backend.is_nominated(uid)) {
            claim = claim.reserve_after(Duration::ZERO);
        }
        let members: Vec<_> = uids.iter().filter_map(|uid| shared.pods.get(uid)).collect();
        let claim = why::name_pods(claim, members.iter().map(|pod| &**pod));
        match pace {
            Pace::OnePerNode => Some((id, (claim.spread("node:1"), count))),
            Pace::Unlimited | Pace::OneAtATime => Some((id, (claim, count))),
        }
    });
    claims.collect()
}

/// Groups the pods that need a grant by claim: pending ones, and those bound by others.
fn groups<'a>(
    backend: &dyn Backend,
    pods: &'a [Arc<Pod>],
) -> BTreeMap<String, (Arc<Request>, Vec<&'a str>)> {
    let shared = backend.shared();
    let waiting = pods.iter().filter_map(|pod| {
        let uid = pod.metadata.uid.as_deref()?;
        let is_wanted = shared.is_ours(pod) || backend.needs_admission(pod);
        (is_wanted && shared.runs.run_of(uid).ok()?.1.is_none()).then_some((uid, pod))
    });
    let waiting: Vec<_> = waiting.collect();
    let compute = |pod: &Pod, terms: &[PodAffinityTerm]| {
        if !backend.is_claimable(pod) {
            return None;
        }
        let shape = demand_of(shared, pod)?;
        Some(request(shared, pod, &shape, terms))
    };
    // ResourceClaims and gangs change while pods do not.
    let is_cacheable = |pod: &Pod| !has_claims(shared, pod) && Group::of(pod).is_none();
    shared.requests.group(pods, waiting, compute, is_cacheable)
}

/// The claim for a request on those of `nodes` that accept tasks; `None` if none does.
pub(crate) fn claim_on(
    shared: &Shared,
    request: &Request,
    nodes: &BTreeSet<&str>,
) -> Option<Claim> {
    let constraints = constraints(shared.capacity.lock().nodes(), nodes)?;
    let claim = request.claim.clone();
    Some(constraints.iter().fold(claim, |it, one| it.only_where(one)))
}

/// The claim that a pod's launch counts against, declared on demand. With `None`, the pod gets only
/// resources that no other claim is due.
pub(crate) async fn claim_of(
    backend: &dyn Backend,
    pod: &Pod,
    shape: &Shape,
    node: &str,
) -> Option<ClaimId> {
    let shared = backend.shared();
    let request = current_request(shared, pod, shape);
    let remaining = |id: &str| shared.session.claim(id).map_or(0, |info| info.remaining());
    let mut id = request.id.clone();
    // A claim that counts one waiting pod at a time must also count all that are being bound.
    let needed = match request.rules.may_be_serial() {
        true => shared.grants.binding_count(),
        false => 1,
    };
    if usize::try_from(remaining(&id)).is_ok_and(|remaining| remaining < needed) {
        // Count all equal pods, since many may be bound at once.
        let mut all = desired_claims(backend, Some(&id));
        if all.is_empty() {
            // That pass may have found new anti-affinity terms.
            id = claim_name(shared, pod, shape);
            all = desired_claims(backend, Some(&id));
        }
        let single = || Some((claim_on(shared, &request, &[node].into())?, 1));
        let (claim, count) = all.remove(&id).or_else(single)?;
        if let Err(error) = shared.session.want_remaining(&id, claim, count).await {
            tracing::warn!(%error, id, "cannot declare the claim for a pod");
        }
    }
    ClaimId::new(&id).ok().filter(|_| remaining(&id) > 0)
}

/// The name of a waiting pod's claim.
pub(crate) fn claim_name(shared: &Shared, pod: &Pod, shape: &Shape) -> String {
    current_request(shared, pod, shape).id
}

pub(crate) fn current_request(shared: &Shared, pod: &Pod, shape: &Shape) -> Request {
    let compute = |terms: &[PodAffinityTerm]| request(shared, pod, shape, terms);
    shared.requests.with_terms(compute)
}

/// `terms` are the anti-affinity terms of all pods.
fn request(shared: &Shared, pod: &Pod, shape: &Shape, terms: &[PodAffinityTerm]) -> Request {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let role = shared.role_for(pod);
    let spec = pod.spec.as_ref();
    let priority = spec.and_then(|spec| spec.priority).unwrap_or(0);
    let class = spec.and_then(|spec| spec.priority_class_name.as_ref());
    let band = class.and_then(|class| shared.config.bands.get(class));
    let wants = shared.shape_of(pod).unwrap_or_default().devices.into_iter();
    let extended =
        wants.filter(|want| shared.is_advertised(want) && !bridged(shared, pod).contains(want));
    let extended = extended.map(|want| (resource_of(&want.class), u64::from(want.count)));
    let namespace_labels = shared.watched.get().and_then(|it| it.labels_of(namespace));
    let rules = Rules::of(pod, extended.collect(), terms, namespace_labels);
    let mut claim = Claim::from_shape(shape.clone())
        .role(role)
        .priority(priority)
        .label("namespace", namespace)
        .only_where(shared.policy.agent_label());
    let sources = sources_of(shared, pod);
    claim = sources.constrain(claim);
    for taint in rules.tolerated_agent_taints() {
        claim = claim.tolerate(taint);
    }
    if let Some(band) = band {
        claim = claim.band(*band);
    }
    let key = serde_json::to_string(&(role, namespace, priority, band, shape, &rules));
    let mut key = key.unwrap_or_default();
    // Volumes narrow a pod's nodes in ways that the rules do not show.
    key.extend(volume_claims(pod).flat_map(|name| [" ", name]));
    let selected = sources.nodes.iter().flatten().chain(&sources.dra_names);
    key.extend(
        sources
            .names
            .iter()
            .chain(selected)
            .flat_map(|name| [" ", name]),
    );
    let id = format!("{CLAIM_PREFIX}{namespace}-{:016x}", hash(&key));
    Request { id, claim, rules }
}
