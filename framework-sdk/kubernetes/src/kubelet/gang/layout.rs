//! Assigns a node to each member of a gang, greedily.
//!
//! The scheduler filters each member as if the others did not exist, and the masters know nothing of
//! affinity, host ports or the kubelet's limits. So these rules are applied among the members here.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use mete_sdk::{FreeAgent, Resources};

use super::sets::Member;
use super::topology::domain_of;
use crate::kubelet::KubeletBackend;
use crate::kubelet::assumed::{bound_to, depends_on_other_pods, with_cluster};
use crate::shared::Shared;

/// Nodes to try for the first member, whose node can determine those of all others.
const MAX_STARTS: usize = 8;

/// Puts each member into the first of `bins` that its rules allow and for which `take` succeeds.
/// `take` also gets the members that are on the bin's node already.
fn first_fit<B: Clone>(
    shared: &Shared,
    members: &[Member],
    bins: &[(String, B)],
    take: impl Fn(&Member, &mut (String, B), &[&Member]) -> bool,
) -> Option<Vec<String>> {
    let interact = members.iter().any(|it| depends_on_other_pods(&it.pod));
    (0..bins.len())
        .step_by(bins.len().div_ceil(MAX_STARTS).max(1))
        .find_map(|start| {
            let (mut bins, mut assumed) = (bins.to_vec(), Vec::new());
            bins.rotate_left(start);
            let mut placed: BTreeMap<String, Vec<&Member>> = BTreeMap::new();
            let nodes = members.iter().map(|member| {
                let mut find = |allows: &dyn Fn(&str) -> bool| {
                    let mut open = bins
                        .iter_mut()
                        .filter(|(node, _)| member.nodes.contains_key(node) && allows(node));
                    open.find_map(|bin| {
                        let others = placed.get(&bin.0).map(Vec::as_slice).unwrap_or_default();
                        take(member, bin, others).then(|| bin.0.clone())
                    })
                };
                let node = if interact {
                    let node = with_cluster(shared, &assumed, |cluster| {
                        let (eligible, _) = cluster.eligible(&member.request.rules);
                        find(&|node| eligible.contains(node))
                    })?;
                    assumed.push(bound_to(&member.pod, &node));
                    node
                } else {
                    find(&|_| true)?
                };
                placed.entry(node.clone()).or_default().push(member);
                Some(node)
            });
            nodes.collect()
        })
}

/// The layout if the ledger's resources were unlimited; `None` if preemption cannot help.
pub(super) fn densest(shared: &Shared, members: &[Member]) -> Option<Vec<String>> {
    let slots: BTreeMap<&String, &u64> = members.iter().flat_map(|it| it.nodes.iter()).collect();
    let mut bins: Vec<_> = slots
        .into_iter()
        .map(|(node, slots)| (node.clone(), *slots))
        .collect();
    bins.sort_by_key(|(_, slots)| Reverse(*slots));
    first_fit(shared, members, &bins, |member, (node, _), others| {
        let equal: u64 = others
            .iter()
            .map(|it| u64::from(it.claim == member.claim))
            .sum();
        member.nodes.get(node).is_some_and(|slots| equal < *slots)
    })
}

/// An offer, or a node's free resources.
#[derive(Clone)]
struct Pool {
    agent: Arc<FreeAgent>,
    claim: Option<String>,
    left: Resources,
}

/// The layout on the gang's offers, and on free resources where its rules exclude an offer.
pub(super) fn on_offers(backend: &KubeletBackend, members: &[Member]) -> Option<Vec<String>> {
    let shared = &backend.shared;
    let mut bins = Vec::new();
    let capacity = shared.capacity.lock();
    for (node, node_capacity) in capacity.nodes() {
        let pool = |claim, left| {
            (
                node.clone(),
                Pool {
                    agent: Arc::clone(&node_capacity.agent),
                    claim,
                    left,
                },
            )
        };
        let mut free = node_capacity.available.clone();
        for offer in capacity
            .offers()
            .filter(|it| it.agent == node_capacity.agent.agent)
        {
            free.saturating_subtract(&offer.resources);
            bins.push(pool(
                offer.claim.as_ref().map(ToString::to_string),
                offer.resources.clone(),
            ));
        }
        bins.push(pool(None, free));
    }
    drop(capacity);
    bins.sort_by_key(|(_, pool)| pool.claim.is_none());
    let watched = shared.watched.get()?;
    // The masters have chosen the domain of each claim's offers.
    let offered: BTreeMap<_, _> = bins
        .iter()
        .filter_map(|(_, it)| Some((it.claim.clone()?, Arc::clone(&it.agent))))
        .collect();
    let is_in_domain = |member: &Member, agent: &FreeAgent| {
        let label = member
            .topology
            .required_label()
            .zip(offered.get(&member.claim));
        label.is_none_or(|(label, chosen)| domain_of(agent, label) == domain_of(chosen, label))
    };
    first_fit(shared, members, &bins, |member, (name, pool), others| {
        let requested = |resource: &str| {
            let own = others
                .iter()
                .filter_map(|it| it.needs.requests.get(resource).copied());
            own.fold(
                backend
                    .usage
                    .lock()
                    .requested(name, resource)
                    .non_terminating,
                u64::saturating_add,
            )
        };
        pool.claim
            .as_ref()
            .is_none_or(|claim| *claim == member.claim)
            && is_in_domain(member, &pool.agent)
            && watched
                .node(name)
                .is_some_and(|node| member.needs.admit(&node, &pool.agent, requested).is_ok())
            && member
                .needs
                .fit(&pool.left, &pool.agent, true)
                .is_ok_and(|part| pool.left.subtract(&part).is_ok())
    })
}
