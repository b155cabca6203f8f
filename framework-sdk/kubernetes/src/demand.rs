//! Pods that wait, as claims: those of one namespace that want the same are one claim with a count.
//!
//! So quota, reclaim and `mete why` work for them as for all others. A claim is named after what it
//! asks for: the next process of this framework finds it again, with the time that it has waited.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Pod, PodSpec};
use mete_sdk::model::ClaimId;
use mete_sdk::model::container::RUNTIME;
use mete_sdk::model::text::is_word;
use mete_sdk::{Claim, Result, Shape};

use crate::book::is_waiting;
use crate::dra::{demand_of, has_claims};
use crate::lives::is_to_admit;
use crate::node::PREFIX;
use crate::pod::unsupported;
use crate::shared::{Shared, locked, rest};

/// The scheduler that asks us, if a pod names none.
const SCHEDULER: &str = "default-scheduler";

/// Changes that come together go out together.
const TOGETHER: Duration = Duration::from_millis(50);

/// After a failure.
const AGAIN: Duration = Duration::from_secs(1);

/// In front of `zone` and `region`.
const TOPOLOGY: &str = "topology.kubernetes.io/";

/// All names of ours begin so.
const NAME: &str = "pods-";

/// The claim of each pod that waits and its name, with the pod as it was when that was worked out.
pub(crate) type Known = HashMap<String, (Arc<Pod>, Option<(String, Claim)>)>;

/// Declares the claims whenever pods have changed.
pub(crate) async fn run(shared: &Shared) {
    let mut took = Duration::ZERO;
    loop {
        shared.demand_changed.notified().await;
        rest(took, TOGETHER).await;
        if !shared.book().is_complete() {
            continue;
        }
        let begun = Instant::now();
        let wanted = wanted(shared);
        took = begun.elapsed();
        if let Err(error) = declare(shared, &wanted).await {
            tracing::warn!(%error, "pods that wait are not declared");
            tokio::time::sleep(AGAIN).await;
            shared.demand_changed.notify_one();
        }
    }
}

async fn declare(shared: &Shared, wanted: &BTreeMap<String, (Claim, u32)>) -> Result<()> {
    for (id, (claim, count)) in wanted {
        let declared = shared
            .session
            .want_remaining(id, claim.clone(), *count)
            .await;
        if let Err(error) = declared {
            if error.is_retryable() || error.is_final() {
                return Err(error);
            }
            // The others are not to wait for one that cannot be.
            tracing::warn!(%error, id, "pods cannot be declared");
        }
    }
    let stands = shared.session.claims();
    let names = stands.iter().map(|info| info.claim.id.as_str());
    let over = names.filter(|id| id.starts_with(NAME) && !wanted.contains_key(*id));
    let over: Vec<&str> = over.collect();
    if over.is_empty() {
        return Ok(());
    }
    shared.session.withdraw(over).await
}

/// The claims of all pods that have no run yet: they wait for the scheduler, or somebody else has
/// put them on a node.
fn wanted(shared: &Shared) -> BTreeMap<String, (Claim, u32)> {
    let pods: Vec<_> = {
        let book = shared.book();
        let is_wanted = |pod: &Pod| is_ours(pod) || is_to_admit(shared, pod);
        let waiting = book.pods().iter().filter(|(_, pod)| is_wanted(pod));
        waiting
            .map(|(uid, pod)| (uid.clone(), pod.clone()))
            .collect()
    };
    let mut wanted: BTreeMap<String, (Claim, u32)> = BTreeMap::new();
    let mut known = locked(&shared.claims);
    let mut before = std::mem::take(&mut *known);
    for (uid, pod) in pods {
        if shared.run_of(&uid).is_ok_and(|(_, run)| run.is_some()) {
            continue;
        }
        let kept = before
            .remove(&uid)
            .filter(|(old, _)| Arc::ptr_eq(old, &pod));
        // ResourceClaims and the zones of agents change while pods do not.
        let is_zoned = || {
            pod.spec
                .iter()
                .flat_map(required)
                .any(|it| it.0.starts_with(TOPOLOGY))
        };
        let lasts = kept.is_some() || !(has_claims(shared, &pod) || is_zoned());
        let claim = match kept {
            Some((_, claim)) => claim,
            // What can never run has its obstacle told by the extender.
            None => demand_of(shared, &pod)
                .ok()
                .filter(|_| unsupported(&pod).is_none())
                .map(|shape| claim(shared, &pod, &shape)),
        };
        if let Some((id, claim)) = &claim {
            let (_, count) = wanted
                .entry(id.clone())
                .or_insert_with(|| (claim.clone(), 0));
            *count = count.saturating_add(1);
        }
        if lasts {
            known.insert(uid, (pod, claim));
        }
    }
    wanted
}

/// Says whether a pod waits for the scheduler that asks us.
pub(crate) fn is_ours(pod: &Pod) -> bool {
    let scheduler = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.scheduler_name.as_deref());
    is_waiting(pod) && scheduler.is_none_or(|name| name == SCHEDULER)
}

/// The claim that a pod's launch counts for; declared now if it was not yet. `None` = it could not
/// be: then the pod gets only what is due to nobody else.
pub(crate) async fn claim_of(shared: &Shared, pod: &Pod, shape: &Shape) -> Option<ClaimId> {
    let (id, claim) = claim(shared, pod, shape);
    let remaining = |id: &str| shared.session.claim(id).map_or(0, |info| info.remaining());
    if remaining(&id) == 0 {
        // For all of its kind: many may be put on nodes at once.
        let count = wanted(shared).get(&id).map_or(1, |(_, count)| *count);
        if let Err(error) = shared.session.want_remaining(&id, claim, count).await {
            tracing::warn!(%error, id, "a pod cannot be declared");
        }
    }
    ClaimId::new(&id).ok().filter(|_| remaining(&id) > 0)
}

/// The claim of a pod that waits, and its name.
pub(crate) fn claim(shared: &Shared, pod: &Pod, shape: &Shape) -> (String, Claim) {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let role = shared.role_of(namespace);
    let priority = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.priority)
        .unwrap_or(0);
    let wishes = wishes(pod, |label| shared.places().has_label(label));
    let mut claim = Claim::from_shape(shape.clone())
        .role(role)
        .priority(priority)
        .label("namespace", namespace);
    for (is_taint, wish) in &wishes {
        claim = if *is_taint {
            claim.tolerate(wish)
        } else {
            claim.only_where(wish)
        };
    }
    let key = serde_json::to_string(&(role, namespace, priority, shape, &wishes));
    let mut key = key.unwrap_or_default();
    let class = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.priority_class_name.as_ref());
    if let Some(band) = class.and_then(|class| shared.config.bands.get(class)) {
        claim = claim.band(*band);
        key.push_str(band.as_str());
    }
    let id = format!("{NAME}{namespace}-{:016x}", hash(&key));
    (id, claim)
}

/// What a pod says of its node, as far as it concerns labels and taints of mete; the scheduler
/// knows the rest. `true` = a taint that it tolerates.
fn wishes(pod: &Pod, agents_have: impl Fn(&str) -> bool) -> Vec<(bool, String)> {
    let mut wishes = vec![(false, RUNTIME.to_owned())];
    let Some(spec) = &pod.spec else { return wishes };
    for (label, values) in required(spec) {
        let label = match label {
            "kubernetes.io/hostname" | "metadata.name" => Some("node"),
            // Others may have put such a one on the nodes.
            label if label.starts_with(TOPOLOGY) => {
                label.strip_prefix(TOPOLOGY).filter(|it| agents_have(it))
            }
            label => label.strip_prefix(PREFIX),
        };
        let are_words = values.iter().all(|value| is_word(value, 63));
        let label = label.filter(|label| is_word(label, 63) && are_words);
        wishes.extend(label.map(|label| (false, format!("{label}={}", values.join("|")))));
    }
    for toleration in spec.tolerations.iter().flatten() {
        match toleration.key.as_deref() {
            None | Some("") => wishes.push((true, "*".to_owned())),
            Some(key) => {
                let taint = key.strip_prefix(PREFIX).filter(|taint| is_word(taint, 63));
                wishes.extend(taint.map(|taint| (true, taint.to_owned())));
            }
        }
    }
    wishes.sort();
    wishes.dedup();
    wishes
}

/// Labels of which its node must have one of these values: by its selector, and by an affinity
/// without alternatives, as the pods of a DaemonSet have it.
fn required(spec: &PodSpec) -> impl Iterator<Item = (&str, &[String])> {
    let selected = spec.node_selector.iter().flatten();
    let selected = selected.map(|(label, value)| (label.as_str(), std::slice::from_ref(value)));
    let affinity = spec.affinity.iter().flat_map(|it| &it.node_affinity);
    let affinity = affinity.flat_map(|it| &it.required_during_scheduling_ignored_during_execution);
    let terms = affinity
        .map(|it| &it.node_selector_terms)
        .filter(|terms| terms.len() == 1)
        .flatten();
    let tests = terms
        .flat_map(|it| it.match_fields.iter().chain(&it.match_expressions))
        .flatten();
    let tests = tests.filter(|test| test.operator == "In");
    selected.chain(tests.filter_map(|test| Some((test.key.as_str(), test.values.as_deref()?))))
}

/// FNV-1a: the same in every release.
pub(crate) fn hash(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn what_a_pod_says_of_nodes_of_ours_goes_with_its_claim() {
        let pod = json!({ "metadata": {}, "spec": {
            "containers": [],
            "nodeSelector": {
                "mete/rack": "r7", "disk": "ssd",
                "topology.kubernetes.io/zone": "a", "topology.kubernetes.io/region": "north",
            },
            "affinity": { "nodeAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": {
                "nodeSelectorTerms": [{ "matchFields": [
                    { "key": "metadata.name", "operator": "In", "values": ["n1"] },
                ]}],
            }}},
            "tolerations": [
                { "key": "mete/old" }, { "key": "node.kubernetes.io/not-ready" },
                { "operator": "Exists" },
            ],
        }});
        let pod: Pod = serde_json::from_value(pod).expect("a pod");
        let (taints, places): (Vec<_>, Vec<_>) = wishes(&pod, |it| it == "zone")
            .into_iter()
            .partition(|(is, _)| *is);
        let texts = |list: Vec<(bool, String)>| list.into_iter().map(|it| it.1).collect::<Vec<_>>();
        assert_eq!(texts(taints), ["*", "old"]);
        assert_eq!(
            texts(places),
            ["container-runtime", "node=n1", "rack=r7", "zone=a"]
        );
    }
}
