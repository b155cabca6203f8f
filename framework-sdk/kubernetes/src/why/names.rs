//! Names pending pods in a label of their claim, so that the masters alone can explain them.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Pod;
use mete_sdk::Claim;

use crate::pod::fields::namespace_and_name;

const LABEL: &str = "pods";

/// The label is logged with every change of the claim.
const MAX_LEN: usize = 1024;

/// Labels a claim with the names of its pods.
pub(crate) fn name_pods<'a>(claim: Claim, pods: impl IntoIterator<Item = &'a Pod>) -> Claim {
    let names = pods.into_iter().map(|pod| namespace_and_name(pod).1);
    claim.label(LABEL, &list(&names.collect()))
}

/// Joins the names. If that is too long, they lose their last part, as in `web-*`, or become `*`.
fn list(names: &BTreeSet<&str>) -> String {
    let join = |names: &BTreeSet<&str>, suffix: &str| {
        let length: usize = names.iter().map(|name| name.len() + suffix.len() + 1).sum();
        let entries = names.iter().map(|name| format!("{name}{suffix}"));
        (length <= MAX_LEN).then(|| entries.collect::<Vec<_>>().join(","))
    };
    let stems = names
        .iter()
        .map(|name| name.trim_end_matches(|ch| ch != '-'));
    join(names, "")
        .or_else(|| join(&stems.collect(), "*"))
        .unwrap_or_else(|| "*".to_owned())
}

/// How a claim names a pod; the greater is the more certain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mention {
    /// By a prefix of this length, which other pods may have too.
    Prefix(usize),
    /// By its name.
    Exact,
}

/// How a claim with these labels names the pod, if at all.
#[must_use]
pub fn mention(labels: &BTreeMap<String, String>, pod: &str) -> Option<Mention> {
    let entries = labels.get(LABEL)?.split(',');
    let found = entries.filter_map(|entry| match entry.strip_suffix('*') {
        Some(stem) => pod.starts_with(stem).then_some(Mention::Prefix(stem.len())),
        None => (entry == pod).then_some(Mention::Exact),
    });
    found.max()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_pods_are_named_by_prefix() {
        let find = |count: usize, suffix: &str, pod: &str| {
            let names: Vec<String> = (0..count).map(|at| format!("web-{at}{suffix}")).collect();
            let label = list(&names.iter().map(String::as_str).collect());
            assert!(label.len() <= MAX_LEN);
            mention(&[(LABEL.to_owned(), label)].into(), pod)
        };
        assert_eq!(find(2, "", "web-1"), Some(Mention::Exact));
        assert_eq!(find(2, "", "web-10"), None);
        assert_eq!(find(900, "", "web-10"), Some(Mention::Prefix(4)));
        assert_eq!(find(900, "", "db-10"), None);
        assert_eq!(find(900, "-x", "web-10-x"), Some(Mention::Prefix(0)));
    }
}
