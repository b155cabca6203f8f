//! Reclaims a guarantee from borrowed pods that block an owner's pod through a host port or
//! anti-affinity. The masters see neither, so they only confirm who owns and who borrows.
//!
//! The victims are evicted as for a ticket. The owner's pod is nominated, which keeps their
//! replacements away. If it then lacks resources too, its claim gets them.

mod plan;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use tokio::time::{Instant, sleep, timeout_at};

use self::plan::Plan;
use super::KubeletBackend;
use super::controller::{STOP_GRACE, disrupt};
use super::needs::Needs;
use crate::evict::evict;
use crate::pod::fields::{name_of, uid_of};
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
    active: Vec<Arc<Plan>>,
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

/// Whether the scheduler has refused some node for a host port or anti-affinity.
fn has_met_conflict(pod: &Pod) -> bool {
    let conditions = pod.status.iter().flat_map(|it| &it.conditions).flatten();
    let mut messages = conditions
        .filter(|it| it.type_ == "PodScheduled")
        .flat_map(|it| &it.message);
    messages.any(|it| it.contains("free ports") || it.contains("anti-affinity"))
}

impl Controller {
    async fn pass(&mut self, backend: &Arc<KubeletBackend>) {
        let shared = &backend.shared;
        (self.tried).retain(|uid, _| shared.pods.get(uid).is_some_and(|it| shared.is_ours(&it)));
        let nominated = backend.nominations.active(shared);
        let is_nominated = |pod: &Pod| nominated.iter().any(|it| uid_of(&it.0) == uid_of(pod));
        (self.active).retain(|plan| plan.places.iter().any(|it| is_nominated(&it.0)));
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
            let found = plan::find(backend, &unit, &self.active, &self.tried).await;
            let found = found.inspect_err(|why| {
                tracing::warn!(
                    why,
                    "cannot reclaim through a host port or anti-affinity; retrying"
                );
            });
            match found {
                Ok(Some(plan)) => self.carry_out(backend, Arc::new(plan)),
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
        let is_blocked = |pod: &Pod| has_met_conflict(pod) && is_waiting(pod);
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

    fn carry_out(&mut self, backend: &KubeletBackend, plan: Arc<Plan>) {
        let shared = &backend.shared;
        let Some((owner, _)) = plan.places.first() else {
            return;
        };
        for (pod, node) in &plan.places {
            // The pod may need a ticket afterwards, with a grace of its own.
            let duration = plan.grace.saturating_mul(2);
            backend.nominations.insert(uid_of(pod), node, duration);
            let tried = self.tried.entry(uid_of(pod).to_owned()).or_default();
            tried.insert(node.clone());
        }
        shared.requests.notify();
        let names = Vec::from_iter(plan.victims.iter().map(|it| name_of(it))).join(", ");
        let text = format!("reclaiming its guarantee from conflicting pods: {names}");
        shared.publish_event(owner, ("Preempting", &text), false);
        let deadline = Instant::now() + plan.grace;
        for victim in plan.victims.clone() {
            let (shared, plan) = (Arc::clone(shared), Arc::clone(&plan));
            mete_client::spawn(async move { remove(&shared, &victim, &plan, deadline).await });
        }
        self.active.push(plan);
    }
}

/// Evicts a victim as its disruption budget permits, and deletes it at the deadline if the plan is still
/// allowed. Gives up if the owner's pod no longer waits.
async fn remove(shared: &Shared, victim: &Pod, plan: &Plan, deadline: Instant) {
    let Some((owner, _)) = plan.places.first() else {
        return;
    };
    let message = format!(
        "preempted by pod {}, which is within its guarantee and conflicts with this pod's host \
         port or anti-affinity, or with its gang's",
        name_of(owner)
    );
    shared.publish_event(victim, ("Preempted", &message), false);
    while (shared.pods.get(uid_of(owner))).is_some_and(|it| shared.is_ours(&it)) {
        shared.runs.set_cause(uid_of(victim), Some(&message));
        let is_done = if Instant::now() < deadline {
            // The client repeats a refused eviction by itself.
            timeout_at(deadline, evict(shared, victim, Some(deadline))).await == Ok(true)
        } else if let Ok(is_allowed) = plan.is_allowed(shared).await {
            let delete = disrupt(
                shared,
                victim,
                "TerminationByMete",
                &message,
                Some(STOP_GRACE),
            );
            !is_allowed || delete.await.is_ok()
        } else {
            false
        };
        if is_done || shared.pods.get(uid_of(victim)).is_none() {
            return;
        }
        sleep(INTERVAL / 2).await;
    }
    shared.runs.set_cause(uid_of(victim), None);
}
