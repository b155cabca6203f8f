//! Reclaims a guarantee from borrowed pods that block an owner's pod through a host port or
//! anti-affinity. The masters see neither, so the framework names the victims of their ticket.
//!
//! The owner's pod is nominated, which keeps the victims' replacements away. If it then lacks resources
//! too, its claim gets them.

mod plan;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use tokio::time::{Instant, sleep};

use self::plan::Plan;
use super::KubeletBackend;
use super::assumed::{rules_of, with_cluster};
use super::bind::bind;
use super::filter::check;
use super::needs::Needs;
use super::pending::{is_unschedulable, reached_extender};
use crate::backend::BindRequest;
use crate::dra::has_claims;
use crate::pod::fields::{name_of, namespace_and_name, uid_of, volume_claims};
use crate::pod_group::{self, Group, Minimums};
use crate::shared::Shared;

const INTERVAL: Duration = Duration::from_secs(2);

/// Searches in one pass.
const MAX_SEARCHES: usize = 8;

/// The pause after a search that found no plan.
const BACKOFF: Duration = Duration::from_secs(4);

/// Something else, such as a volume, may keep a pod off a node that it has had cleared.
const MAX_ATTEMPTS: usize = 2;

#[derive(Default)]
struct Controller {
    minimums: Minimums,
    /// The plans whose pods are still nominated.
    active: Vec<Plan>,
    /// By UID, the nodes that a pending pod has had cleared.
    tried: HashMap<String, BTreeSet<String>>,
    /// By the claims of its pods, when a unit last got no plan.
    failed: HashMap<Vec<String>, Instant>,
}

pub(super) async fn run(backend: &Arc<KubeletBackend>) {
    backend.shared.until_ready().await;
    let mut controller = Controller::default();
    loop {
        sleep(INTERVAL).await;
        controller.pass(backend).await;
    }
}

/// The UIDs of the pods that the scheduler has refused, and that conflict with a pod on some node.
fn in_conflict(shared: &Shared, pods: &[Arc<Pod>]) -> BTreeSet<String> {
    let refused = pods
        .iter()
        .filter(|it| shared.is_ours(it) && is_unschedulable(it));
    let refused = refused.map(|it| (uid_of(it), rules_of(shared, it)));
    let refused = Vec::from_iter(refused.filter(|(_, rules)| rules.may_conflict()));
    if refused.is_empty() {
        return BTreeSet::new();
    }
    with_cluster(shared, &[], |cluster| {
        // The pods of one workload have equal rules.
        let mut known = HashMap::new();
        let blocked = refused.iter().filter(|(_, rules)| {
            let verdict = known.entry(serde_json::to_string(rules).unwrap_or_default());
            *verdict.or_insert_with(|| !cluster.conflicts(rules).is_empty())
        });
        blocked.map(|(uid, _)| (*uid).to_owned()).collect()
    })
}

/// Binds the nominated pods whose victims are gone, in place of the scheduler.
///
/// Kubernetes 1.34 retries a pod only after five minutes if another's anti-affinity has repelled it, and
/// no change to the pod makes it do so sooner. Volumes and ResourceClaims still need the scheduler.
async fn bind_unblocked(backend: &KubeletBackend, nominated: &[(Arc<Pod>, String)]) {
    let shared = &backend.shared;
    let is_simple = |pod: &Pod| {
        volume_claims(pod).next().is_none() && !has_claims(shared, pod) && !backend.gangs.holds(pod)
    };
    for (pod, node) in nominated
        .iter()
        .filter(|(pod, _)| reached_extender(pod) == Some(false) && is_simple(pod))
    {
        let rules = rules_of(shared, pod);
        let fits = |needs| check(backend, uid_of(pod), &needs, &[node]).is_empty();
        if !with_cluster(shared, &[], |cluster| {
            cluster.eligible(&rules).0.contains(&**node)
        }) || !Needs::of(shared, pod).is_ok_and(fits)
        {
            continue;
        }
        let (namespace, name) = namespace_and_name(pod);
        let request = BindRequest {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            uid: uid_of(pod).to_owned(),
            node: node.clone(),
        };
        if let Err(why) = Box::pin(bind(backend, &request)).await {
            tracing::debug!(%why, pod = name_of(pod), "cannot bind an owner's pod; retrying");
        }
    }
}

impl Controller {
    async fn pass(&mut self, backend: &Arc<KubeletBackend>) {
        let shared = &backend.shared;
        (self.tried).retain(|uid, _| shared.pods.get(uid).is_some_and(|it| shared.is_ours(&it)));
        let nominated = backend.nominations.active(shared);
        bind_unblocked(backend, &nominated).await;
        let is_nominated = |pod: &Pod| nominated.iter().any(|it| uid_of(&it.0) == uid_of(pod));
        for plan in std::mem::take(&mut self.active) {
            let stands = plan.review(shared).await;
            if stands.is_err()
                || stands == Ok(true) && plan.places.iter().any(|it| is_nominated(&it.0))
            {
                self.active.push(plan);
            }
        }
        let units = self.blocked_units(backend).await.into_iter().map(|unit| {
            let claims = unit.iter().filter_map(|pod| Needs::of(shared, pod).ok());
            (Vec::from_iter(claims.map(|it| it.claim)), unit)
        });
        let mut units = Vec::from_iter(units);
        // Those that failed longest ago go first, so that all get a turn.
        units.sort_by_key(|(claims, _)| self.failed.get(claims).copied());
        let keys: BTreeSet<_> = units.iter().map(|(claims, _)| claims).collect();
        self.failed.retain(|claims, _| keys.contains(claims));
        let mut searches = 0;
        for (claims, unit) in units {
            if searches == MAX_SEARCHES
                || self
                    .failed
                    .get(&claims)
                    .is_some_and(|at| at.elapsed() < BACKOFF)
            {
                continue;
            }
            searches += 1;
            let found = async {
                let mut found = plan::find(backend, &unit, &self.active, &self.tried).await?;
                if let Some(plan) = &mut found {
                    plan.open_ticket(shared).await?;
                }
                Ok::<_, String>(found)
            };
            let found = found.await.inspect_err(|why| {
                tracing::warn!(
                    why,
                    "cannot reclaim through a host port or anti-affinity; retrying"
                );
            });
            match found {
                Ok(Some(plan)) => self.nominate(backend, plan),
                Ok(None) | Err(_) => drop(self.failed.insert(claims, Instant::now())),
            }
            tokio::task::yield_now().await;
        }
    }

    /// The single pods, and the missing members of gangs, that other pods may keep from starting.
    async fn blocked_units(&mut self, backend: &KubeletBackend) -> Vec<Vec<Arc<Pod>>> {
        let shared = &backend.shared;
        let mut pods = Vec::from_iter(shared.pods.lock().pods().values().cloned());
        let (nominated, tried) = (backend.nominations.active(shared), &self.tried);
        let is_waiting = |pod: &Pod| {
            shared.is_ours(pod)
                && tried
                    .get(uid_of(pod))
                    .is_none_or(|it| it.len() < MAX_ATTEMPTS)
                && backend.refused.get(uid_of(pod)).is_none()
                && !backend.gangs.is_starting(uid_of(pod))
                && !nominated.iter().any(|(it, _)| uid_of(it) == uid_of(pod))
        };
        let in_conflict = in_conflict(shared, &pods);
        let is_blocked = |pod: &Pod| in_conflict.contains(uid_of(pod)) && is_waiting(pod);
        if !pods.iter().any(|pod| is_blocked(pod)) {
            return Vec::new();
        }
        pods.sort_by_cached_key(|pod| pod.creation_timestamp());
        let (mut units, mut gangs) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
        for pod in pods {
            if is_blocked(&pod) && !backend.gangs.holds(&pod) {
                units.push(vec![pod]);
            } else if let Some(group) = Group::of(&pod) {
                gangs.entry(group).or_default().push(pod);
            }
        }
        for (group, mut members) in gangs {
            let started = pod_group::started(&members);
            members.retain(|pod| is_waiting(pod) && backend.gangs.holds(pod));
            if members.iter().any(|pod| is_blocked(pod))
                && let Ok(min) = self.minimums.get(&shared.client, &group, &members).await
            {
                units.extend(
                    members
                        .get(..min.saturating_sub(started))
                        .map(<[_]>::to_vec),
                );
            }
        }
        units
    }

    fn nominate(&mut self, backend: &KubeletBackend, plan: Plan) {
        let shared = &backend.shared;
        let Some((owner, _)) = plan.places.first() else {
            return;
        };
        for (pod, node) in &plan.places {
            // The pod's claim may need a ticket afterwards, with a grace of its own.
            let duration = plan.grace.saturating_mul(2);
            backend.nominations.insert(uid_of(pod), node, duration);
            let tried = self.tried.entry(uid_of(pod).to_owned()).or_default();
            tried.insert(node.clone());
        }
        shared.requests.notify();
        let names = Vec::from_iter(plan.victims.iter().map(|it| name_of(it))).join(", ");
        let text = format!(
            "{} reclaims its guarantee from conflicting pods: {names}",
            plan.ticket
        );
        shared.publish_event(owner, ("Preempting", &text), false);
        self.active.push(plan);
    }
}
