//! What disrupting a pod costs: its priority, its disruption budgets, its gang and the pods that it
//! owns.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::api::ListParams;
use kube::core::{Selector, SelectorExt as _};
use kube::{Api, Client, ResourceExt as _};
use mete_sdk::PreemptionCost;
use mete_sdk::model::ClaimId;

use crate::pod::checkpoint;
use crate::pod::fields::uid_of;
use crate::pod_group::{CLAIM_PREFIX, Group};

pub(crate) fn priority(pod: &Pod) -> i32 {
    pod.spec.as_ref().and_then(|it| it.priority).unwrap_or(0)
}

/// By the UID of each pod that owns some of these, their highest priority.
fn highest_owned_priorities<'a>(pods: impl Iterator<Item = &'a Pod>) -> HashMap<String, i32> {
    let mut owners = HashMap::new();
    for pod in pods {
        for owner in pod.owner_references().iter().filter(|it| it.kind == "Pod") {
            let highest = owners.entry(owner.uid.clone()).or_insert(i32::MIN);
            *highest = priority(pod).max(*highest);
        }
    }
    owners
}

/// The evictions that disruption budgets still allow.
#[derive(Clone, Default)]
pub(crate) struct Budgets {
    left: Vec<(Option<String>, Selector, i32)>,
    /// See [`highest_owned_priorities`].
    owners: Arc<HashMap<String, i32>>,
}

impl Budgets {
    pub(crate) fn new(budgets: Vec<PodDisruptionBudget>) -> Self {
        let budgets = budgets.into_iter().filter_map(|budget| {
            let selector = Selector::try_from(budget.spec?.selector?).ok()?;
            let allowed = budget
                .status
                .and_then(|it| it.disruptions_allowed)
                .unwrap_or(0);
            Some((budget.metadata.namespace, selector, allowed))
        });
        Self {
            left: budgets.collect(),
            ..Self::default()
        }
    }

    /// Lets [`Self::rank`] know which pods own these.
    pub(crate) fn with_owners_of(mut self, pods: &[Arc<Pod>]) -> Self {
        self.owners = Arc::new(highest_owned_priorities(pods.iter().map(|it| &**it)));
        self
    }

    /// The highest priority that ends with a pod, and whether it owns others.
    pub(crate) fn rank(&self, pod: &Pod) -> (i32, bool) {
        let (own, owned) = (priority(pod), self.owners.get(uid_of(pod)));
        (owned.map_or(own, |it| own.max(*it)), owned.is_some())
    }

    /// Reads the budgets of all namespaces.
    pub(crate) async fn list(client: &Client) -> Result<Self, String> {
        let api = Api::<PodDisruptionBudget>::all(client.clone());
        let list = api.list(&ListParams::default()).await;
        Ok(Self::new(list.map_err(|error| error.to_string())?.items))
    }

    /// The cost to state for a pod whose run counts against `claim`.
    pub(crate) fn preemption_cost(&self, pod: &Pod, claim: Option<&ClaimId>) -> PreemptionCost {
        let is_recreated = pod
            .owner_references()
            .iter()
            .any(|it| it.controller == Some(true));
        let is_forbidden = self.left.iter().any(|(namespace, selector, allowed)| {
            *allowed <= 0 && pod.metadata.namespace == *namespace && selector.matches(pod.labels())
        });
        let mut cost = PreemptionCost::default()
            .protected(is_forbidden || !is_recreated)
            .priority(priority(pod))
            .checkpoint(checkpoint::of(pod).unwrap_or_default())
            .saved_at(checkpoint::saved_at(pod).unwrap_or_default());
        // Members beyond a gang's minimum have ordinary claims, and can end alone.
        if claim.is_some_and(|it| it.as_str().starts_with(CLAIM_PREFIX)) {
            cost.group =
                Group::of(pod).map(|it| it.claim_prefix().trim_end_matches('-').to_owned());
        }
        cost
    }

    /// The costs of all running pods, by key. The youngest use up the evictions that a budget allows, and
    /// it protects the rest. A pod that owns others goes after them, since they are deleted with it.
    pub(crate) fn preemption_costs<K>(
        mut self,
        mut pods: Vec<(Arc<Pod>, Option<ClaimId>, K)>,
    ) -> Vec<(K, PreemptionCost)> {
        pods.sort_by_cached_key(|(pod, ..)| {
            std::cmp::Reverse((pod.creation_timestamp(), pod.uid()))
        });
        let owned = highest_owned_priorities(pods.iter().map(|it| &*it.0));
        let costs = pods.into_iter().map(|(pod, claim, key)| {
            let mut cost = self.preemption_cost(&pod, claim.as_ref());
            if let Some(highest) = owned.get(uid_of(&pod)) {
                cost.protected = true;
                cost.priority = cost.priority.max(highest.saturating_add(1));
            }
            self.spend(&[pod]);
            (key, cost)
        });
        costs.collect()
    }

    /// Counts evictions, and returns how many of them violate a budget.
    pub(crate) fn spend(&mut self, pods: &[Arc<Pod>]) -> usize {
        let mut violations = 0;
        for (namespace, selector, allowed) in &mut self.left {
            for _ in pods.iter().filter(|pod| {
                pod.metadata.namespace == *namespace && selector.matches(pod.labels())
            }) {
                *allowed -= 1;
                violations += usize::from(*allowed < 0);
            }
        }
        violations
    }

    /// Orders choices of victims: by violations, their highest priority and their number.
    pub(crate) fn cost(&self, victims: &[Arc<Pod>]) -> (usize, Option<(i32, bool)>, usize) {
        (
            self.clone().spend(victims),
            victims.iter().map(|it| self.rank(it)).max(),
            victims.len(),
        )
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn pod(has_controller: bool) -> Pod {
        let owner = json!({ "apiVersion": "batch/v1", "kind": "Job", "name": "j", "uid": "u", "controller": has_controller });
        let metadata = json!({ "labels": { "mete/gang": "g" }, "ownerReferences": [owner] });
        from_value(json!({ "metadata": metadata, "spec": { "priority": 7 } })).expect("a pod")
    }

    #[test]
    fn annotations_state_checkpoints() {
        let cost = |name: &str, value: &str| {
            let mut pod = pod(true);
            pod.annotations_mut()
                .insert(format!("mete/{name}"), value.to_owned());
            let cost = Budgets::default().preemption_cost(&pod, None);
            cost.unsaved(
                mete_sdk::model::Span(70_000),
                mete_sdk::model::Timestamp(100_000),
            )
            .0
        };
        assert_eq!(
            ["1m", "notice", "often"].map(|it| cost("checkpoint", it)),
            [10_000, 0, 70_000]
        );
        assert_eq!(
            ["1970-01-01T01:01:35+01:00", "now"].map(|it| cost("saved", it)),
            [5_000, 70_000]
        );
    }

    #[test]
    fn budgets_and_bare_pods_protect() {
        for (has_controller, gang, allowed, protected) in [
            (true, "g", 1, false),
            (true, "g", 0, true),
            (true, "other", 0, false),
            (false, "g", 1, true),
        ] {
            let spec = json!({ "selector": { "matchLabels": { "mete/gang": gang } } });
            let budgets = json!([{ "spec": spec, "status": { "disruptionsAllowed": allowed } }]);
            let budgets = Budgets::new(from_value(budgets).expect("budgets"));
            let expected = PreemptionCost::default().protected(protected).priority(7);
            assert_eq!(
                budgets.preemption_cost(&pod(has_controller), None),
                expected
            );
        }
    }

    #[test]
    fn budget_protects_the_rest() {
        let budgets =
            json!([{ "spec": { "selector": {} }, "status": { "disruptionsAllowed": 1 } }]);
        let budgets = Budgets::new(from_value(budgets).expect("budgets"));
        let costs = budgets.preemption_costs(vec![(Arc::new(pod(true)), None, ()); 3]);
        assert_eq!(costs.iter().filter(|it| it.1.protected).count(), 2);
    }

    #[test]
    fn owner_goes_last() {
        let (mut driver, mut executor) = (pod(true), pod(true));
        driver.metadata.uid = Some("u".to_owned());
        executor.owner_references_mut()[0].kind = "Pod".to_owned();
        let pods = [(driver, "driver"), (executor, "executor")];
        let pods = pods.map(|(pod, key)| (Arc::new(pod), None, key));
        let costs = Budgets::default().preemption_costs(pods.into());
        let cost = |protected, priority| {
            PreemptionCost::default()
                .protected(protected)
                .priority(priority)
        };
        assert_eq!(
            costs,
            [("driver", cost(true, 8)), ("executor", cost(false, 7))]
        );
    }

    #[test]
    fn group_is_the_gangs_minimum() {
        let [launcher, worker, extra] = ["gang-a", "gang-b", "pods"].map(|name| {
            let claim = ClaimId::new(name).expect("a claim");
            Budgets::default()
                .preemption_cost(&pod(true), Some(&claim))
                .group
        });
        assert!(launcher.is_some());
        assert_eq!((launcher, extra), (worker, None));
    }
}
