//! Chooses victims as kube-scheduler does: remove all pods of lower priority, then put
//! back as many as possible, the most important first.

use std::cmp::Reverse;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;

use crate::disruption::Budgets;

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
            unit.iter().map(|it| budgets.rank(it)).max(),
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
    fn owner_goes_after_its_pods() {
        let owner = json!({ "apiVersion": "v1", "kind": "Pod", "name": "driver", "uid": "d" });
        let pods = json!([
            { "metadata": { "name": "driver", "uid": "d" }, "spec": { "priority": 10 } },
            { "metadata": { "name": "worker", "ownerReferences": [owner] }, "spec": { "priority": 50 } },
        ]);
        let pods: Vec<Arc<Pod>> = from_value(pods).expect("pods");
        let budgets = Budgets::default().with_owners_of(&pods);
        let victims = select(pods.chunks(1).collect(), &budgets, |gone| !gone.is_empty());
        assert_eq!(victims.as_deref(), Some(&pods[1..]));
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
