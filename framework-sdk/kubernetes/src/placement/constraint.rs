//! Expresses a set of nodes as the constraints of a claim.

use std::collections::{BTreeSet, HashMap};

use mete_sdk::model::constraints::NODE;
use mete_sdk::model::text::is_word;

use crate::capacity::NodeCapacity;

/// The masters accept 16 KiB of constraints in a claim; the rest is left for labels and taints.
const MAX_NAMES_LEN: usize = 12 << 10;

/// Labels that may narrow down a long list of names.
const MAX_LABELS: usize = 16;

/// Constraints that admit the `eligible` nodes among `nodes`; `None` if there are none. If no
/// exact form is short enough, they admit only some of them.
pub(crate) fn constraints(
    nodes: &HashMap<String, NodeCapacity>,
    eligible: &BTreeSet<&str>,
) -> Option<Vec<String>> {
    let wanted = eligible.iter().filter_map(|name| nodes.get(*name));
    let wanted: Vec<&NodeCapacity> = wanted.collect();
    let first = wanted.first()?;
    if wanted.len() == nodes.len() {
        return Some(Vec::new());
    }
    let listed = fitting(wanted.iter().copied());
    let is_complete = listed.len() == wanted.len();
    let only_listed = vec![format!("{NODE}={}", listed.join("|"))];
    if is_complete && wanted.len() <= nodes.len() / 2 {
        return Some(only_listed);
    }
    // Name the others instead, after ruling out as many as possible by the agents' labels.
    let has = |node: &NodeCapacity, (key, value): (&String, &String)| {
        node.agent.labels.get(key) == Some(value)
    };
    let common = first.agent.labels.iter().filter(|label| {
        is_word(label.0, 63)
            && is_word(label.1, 63)
            && wanted.iter().all(|node| has(node, *label))
            && !nodes.values().all(|node| has(node, *label))
    });
    let common: Vec<_> = common.take(MAX_LABELS).collect();
    let others = nodes.iter().filter(|(name, node)| {
        !eligible.contains(name.as_str()) && common.iter().all(|label| has(node, *label))
    });
    let others: Vec<&NodeCapacity> = others.map(|(_, node)| node).collect();
    let excluded = fitting(others.iter().copied());
    if excluded.len() < others.len() {
        return Some(only_listed);
    }
    let labels = common.iter().map(|(key, value)| format!("{key}={value}"));
    let names = (!excluded.is_empty()).then(|| format!("{NODE}!={}", excluded.join("|")));
    Some(labels.chain(names).collect())
}

/// The agents' names in order, as far as they fit into a claim.
fn fitting<'a>(nodes: impl Iterator<Item = &'a NodeCapacity>) -> Vec<&'a str> {
    let names: BTreeSet<&str> = nodes.map(|node| node.agent.node.as_str()).collect();
    let mut length = 0;
    let fits = |name: &&str| {
        length += name.len() + 1;
        length <= MAX_NAMES_LEN
    };
    names.into_iter().take_while(fits).collect()
}
