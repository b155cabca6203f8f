//! Chooses victims on one node as kube-scheduler does: remove all pods of lower priority, then put
//! back as many as possible, the most important first.

use std::cmp::Reverse;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::ResourceExt as _;
use kube::core::{Selector, SelectorExt as _};

pub(super) fn priority(pod: &Pod) -> i32 {
    pod.spec.as_ref().and_then(|it| it.priority).unwrap_or(0)
}

/// The evictions that disruption budgets still allow.
#[derive(Clone, Default)]
pub(super) struct Budgets(Vec<(Option<String>, Selector, i32)>);

impl Budgets {
    pub(super) fn new(budgets: Vec<PodDisruptionBudget>) -> Self {
        let budgets = budgets.into_iter().filter_map(|budget| {
            let selector = Selector::try_from(budget.spec?.selector?).ok()?;
            let allowed = budget
                .status
                .and_then(|it| it.disruptions_allowed)
                .unwrap_or(0);
            Some((budget.metadata.namespace, selector, allowed))
        });
        Self(budgets.collect())
    }

    /// Counts evictions, and returns how many of them violate a budget.
    pub(super) fn spend(&mut self, pods: &[Arc<Pod>]) -> usize {
        let mut violations = 0;
        for (namespace, selector, allowed) in &mut self.0 {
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
    pub(super) fn cost(&self, victims: &[Arc<Pod>]) -> (usize, Option<i32>, usize) {
        (
            self.clone().spend(victims),
            victims.iter().map(|it| priority(it)).max(),
            victims.len(),
        )
    }
}

/// A minimal choice of `units`, each a pod or a whole gang, without which the preemptor `fits`.
pub(super) fn select(
    mut units: Vec<&[Arc<Pod>]>,
    budgets: &Budgets,
    fits: impl Fn(&[Arc<Pod>]) -> bool,
) -> Option<Vec<Arc<Pod>>> {
    if !fits(&units.concat()) {
        return None;
    }
    units.sort_by_cached_key(|unit| {
        let oldest = unit.iter().map(|it| it.creation_timestamp()).min();
        (
            unit.iter().map(|it| priority(it)).max(),
            unit.len(),
            Reverse(oldest),
        )
    });
    // One large victim can spare several small ones.
    let single = units
        .iter()
        .filter(|unit| fits(unit))
        .min_by_key(|unit| budgets.cost(unit))
        .map(|unit| unit.to_vec());
    let mut left = budgets.clone();
    let (mut units, protected): (Vec<_>, Vec<_>) =
        units.into_iter().partition(|unit| left.spend(unit) == 0);
    units.extend(protected);
    for index in (0..units.len()).rev() {
        let unit = units.remove(index);
        if !fits(&units.concat()) {
            units.insert(index, unit);
        }
    }
    [units.concat()]
        .into_iter()
        .chain(single)
        .min_by_key(|victims| budgets.cost(victims))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    /// A pod's size is the length of its name.
    fn victims(pods: &[(&str, i32)], protected: &str, needed: usize) -> Option<String> {
        let pods = pods.iter().map(|(name, priority)| json!({ "metadata": { "name": name, "labels": { "app": name } }, "spec": { "priority": priority } }));
        let pods: Vec<Arc<Pod>> = from_value(pods.collect()).expect("pods");
        let budgets = json!([{ "spec": { "selector": { "matchLabels": { "app": protected } } } }]);
        let budgets = Budgets::new(from_value(budgets).expect("budgets"));
        let names = |pods: &[Arc<Pod>]| pods.iter().map(|it| it.name_any()).collect::<String>();
        select(pods.chunks(1).collect(), &budgets, |gone| {
            names(gone).len() >= needed
        })
        .map(|it| names(&it))
    }

    #[test]
    fn ranks_by_budget_priority_and_count() {
        let pods = [("a", 1), ("bb", 2), ("ccc", 3)];
        for (protected, needed, expected) in [
            ("", 0, ""),
            ("", 2, "bb"),
            ("", 3, "abb"),
            ("a", 3, "ccc"),
            ("a", 6, "bbccca"),
        ] {
            assert_eq!(victims(&pods, protected, needed).as_deref(), Some(expected));
        }
        assert_eq!(victims(&pods, "", 7), None);
        assert_eq!(
            victims(&[("a", 1), ("b", 1), ("cc", 1)], "", 2).as_deref(),
            Some("cc")
        );
    }
}
