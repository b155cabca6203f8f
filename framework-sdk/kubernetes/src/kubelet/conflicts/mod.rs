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
use tokio::time::{Instant, sleep};

use self::plan::Plan;
use super::KubeletBackend;
use super::assumed::rules_of;
use super::controller::{STOP_GRACE, disrupt};
use super::needs::Needs;
use super::pending::reached_extender;
use crate::evict::evict;
use crate::pod::fields::{name_of, uid_of};
use crate::pod_group::{self, Group, Minimums};
use crate::shared::Shared;

const INTERVAL: Duration = Duration::from_secs(2);

/// Plans in one pass.
const MAX_PLANS: usize = 32;

#[derive(Default)]
struct Controller {
    minimums: Minimums,
    /// By UID, the nodes that a pending pod has had cleared. Something else, such as a volume, may
    /// keep it away, so it tries each once.
    tried: HashMap<String, BTreeSet<String>>,
}

pub(super) async fn run(backend: &Arc<KubeletBackend>) {
    backend.shared.until_ready().await;
    let mut controller = Controller::default();
    loop {
        sleep(INTERVAL).await;
        if let Err(why) = controller.pass(backend).await {
            tracing::warn!(
                why,
                "cannot reclaim through host ports and anti-affinity; retrying"
            );
        }
    }
}

impl Controller {
    async fn pass(&mut self, backend: &Arc<KubeletBackend>) -> Result<(), String> {
        let shared = &backend.shared;
        (self.tried).retain(|uid, _| shared.pods.get(uid).is_some_and(|it| shared.is_ours(&it)));
        let (mut failed, mut plans) = (BTreeSet::new(), 0);
        for unit in self.blocked_units(backend).await {
            let claims = unit
                .iter()
                .map(|pod| Needs::of(shared, pod).ok().map(|it| it.claim));
            let claims: Vec<_> = claims.collect();
            if failed.contains(&claims) {
                continue;
            }
            let Some(plan) = plan::find(backend, &unit, &self.tried).await? else {
                failed.insert(claims);
                continue;
            };
            self.carry_out(backend, plan);
            plans += 1;
            if plans == MAX_PLANS {
                break;
            }
        }
        Ok(())
    }

    /// The single pods, and the missing members of gangs, that other pods may keep from starting.
    async fn blocked_units(&mut self, backend: &KubeletBackend) -> Vec<Vec<Arc<Pod>>> {
        let shared = &backend.shared;
        let mut pods = Vec::from_iter(shared.pods.lock().pods().values().cloned());
        let nominated = backend.nominations.active(shared);
        let is_waiting = |pod: &Pod| {
            shared.is_ours(pod)
                && reached_extender(pod).is_some()
                && backend.refused.get(uid_of(pod)).is_none()
                && !backend.gangs.is_starting(uid_of(pod))
                && !nominated.iter().any(|(it, _)| uid_of(it) == uid_of(pod))
        };
        let is_blocked = |pod: &Pod| is_waiting(pod) && rules_of(shared, pod).may_conflict();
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

    fn carry_out(&mut self, backend: &KubeletBackend, plan: Plan) {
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
        for victim in plan.victims {
            let (shared, owner) = (Arc::clone(shared), Arc::clone(owner));
            tokio::spawn(async move { remove(&shared, &victim, &owner, deadline).await });
        }
    }
}

/// Evicts a victim as its disruption budget permits, and deletes it at the deadline. Gives up if the
/// owner's pod no longer waits.
async fn remove(shared: &Shared, victim: &Pod, owner: &Pod, deadline: Instant) {
    let message = format!(
        "preempted by pod {}, which is within its guarantee and conflicts with this pod's host \
         port or anti-affinity, or with its gang's",
        name_of(owner)
    );
    shared.publish_event(victim, ("Preempted", &message), false);
    while (shared.pods.get(uid_of(owner))).is_some_and(|it| shared.is_ours(&it)) {
        let is_done = if Instant::now() < deadline {
            evict(shared, victim, Some(deadline)).await
        } else {
            let deleted = disrupt(
                shared,
                victim,
                "TerminationByMete",
                &message,
                Some(STOP_GRACE),
            );
            deleted.await.is_ok()
        };
        if is_done || shared.pods.get(uid_of(victim)).is_none() {
            return;
        }
        sleep(INTERVAL / 2).await;
    }
}
