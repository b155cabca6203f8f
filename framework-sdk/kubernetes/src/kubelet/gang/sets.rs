//! Chooses the pods that bring a gang to its minimum, and declares them: one gang claim for equal
//! pods, and a super-gang of several sets for different ones.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use mete_sdk::model::Sets;
use mete_sdk::{Claim, Code, Shape, TaskPhase};

use super::topology::Topology;
use crate::demand::{claim_on, current_request};
use crate::disruption::priority;
use crate::dra::demand_of;
use crate::error::Refusal;
use crate::kubelet::KubeletBackend;
use crate::kubelet::filter::{check, slots};
use crate::kubelet::needs::Needs;
use crate::kubelet::pending::reached_extender;
use crate::placement::Cluster;
use crate::pod::fields::{namespace_and_name, uid_of};
use crate::pod_group::{CLAIM_PREFIX, Group};
use crate::shared::{Request, Shared};
use crate::util::hash;
use crate::why::name_pods;

/// A pending member that some node could take.
#[derive(Debug)]
pub(in crate::kubelet) struct Member {
    pub(in crate::kubelet) pod: Arc<Pod>,
    pub(in crate::kubelet) needs: Needs,
    pub(in crate::kubelet) topology: Topology,
    /// With the devices of its ResourceClaims.
    pub(super) shape: Shape,
    pub(super) request: Request,
    /// Its nodes, each with how many such pods the kubelet would admit.
    pub(in crate::kubelet) nodes: Arc<BTreeMap<String, u64>>,
    /// The name of its set's claim.
    pub(in crate::kubelet) claim: String,
}

/// The first `count` of the pending pods that have a node, the most constrained first.
pub(super) fn choose(
    backend: &KubeletBackend,
    cluster: &Cluster<'_>,
    group: &Group,
    pending: &[Arc<Pod>],
    count: usize,
) -> Result<Vec<Member>, Refusal> {
    let shared = &backend.shared;
    let (mut members, mut obstacle) = (Vec::new(), None);
    let mut nodes_by_request = BTreeMap::new();
    for pod in pending {
        let member = Needs::of(shared, pod).and_then(|needs| {
            if let Some(why) = backend.refused.get(uid_of(pod)) {
                return Err(why);
            }
            let shape = demand_of(shared, pod)
                .ok_or_else(|| Refusal::new(Code::NotFound, "a ResourceClaim is missing"))?;
            let request = current_request(shared, pod, &shape);
            let candidates = backend.pending.candidates(pod);
            let key = (request.id.clone(), candidates.is_some());
            let nodes = Arc::clone(nodes_by_request.entry(key).or_insert_with(|| {
                let (mut nodes, (eligible, _)) = (
                    slots(backend, &[uid_of(pod)]),
                    cluster.eligible(&request.rules),
                );
                nodes.retain(|node, _| eligible.contains(node.as_str()));
                Arc::new(nodes)
            }));
            if nodes.is_empty() {
                let names: Vec<&str> = candidates
                    .iter()
                    .flat_map(|it| it.first())
                    .map(String::as_str)
                    .collect();
                let why = check(backend, uid_of(pod), &needs, &names)
                    .into_values()
                    .next();
                return Err(
                    why.unwrap_or_else(|| match reached_extender(pod) == Some(false) {
                        true => Refusal::new(
                            Code::Constrained,
                            "the scheduler has found no node for it",
                        ),
                        false => Refusal::new(Code::Busy, "the scheduler has not tried it yet"),
                    }),
                );
            }
            Ok(Member {
                pod: Arc::clone(pod),
                needs,
                topology: Topology::of(pod)?,
                shape,
                request,
                nodes,
                claim: String::new(),
            })
        });
        match member {
            Ok(member) => members.push(member),
            Err(why) => {
                obstacle = obstacle.or(Some(format!(
                    "waits for pod {} ({why})",
                    namespace_and_name(pod).1
                )))
            }
        }
        if members.len() == count {
            name_sets(group, &mut members)?;
            members.sort_by_key(|it| it.nodes.len());
            return Ok(members);
        }
    }
    Err(group.refusal(Code::GangBelowMinimum, obstacle.unwrap_or_default()))
}

/// Puts members with the same claim and nodes into one set. If that makes too many sets, the nodes
/// are ignored; the layout still honours them.
fn name_sets(group: &Group, members: &mut [Member]) -> Result<(), Refusal> {
    for by_nodes in [true, false] {
        let mut sets: Vec<&Member> = Vec::new();
        let names = members.iter().map(|member| {
            let is_same = |it: &&Member| {
                it.request.claim == member.request.claim
                    && it.topology == member.topology
                    && (!by_nodes || it.nodes.keys().eq(member.nodes.keys()))
            };
            if !sets.iter().any(is_same) {
                sets.push(member);
            }
            // Named by shape, so that a replacement joins the claim of the running members.
            let index = sets
                .iter()
                .filter(|it| it.shape == member.shape)
                .position(is_same);
            let key = serde_json::to_string(&(&member.shape, index)).unwrap_or_default();
            format!("{}{:016x}", group.claim_prefix(), hash(&key))
        });
        let names: Vec<String> = names.collect();
        if sets.len() <= Sets::MOST {
            members
                .iter_mut()
                .zip(names)
                .for_each(|(member, name)| member.claim = name);
            return Ok(());
        }
    }
    Err(group.refusal(
        Code::Unsupported,
        format!(
            "has pods of more than {} different sizes or priorities",
            Sets::MOST
        ),
    ))
}

/// The number of members in each set.
pub(super) fn sizes(members: &[Member]) -> BTreeMap<&str, u32> {
    tally(members.iter().map(|it| it.claim.as_str()))
}

fn tally<T: Ord>(items: impl Iterator<Item = T>) -> BTreeMap<T, u32> {
    let mut counts = BTreeMap::new();
    items.for_each(|item| *counts.entry(item).or_default() += 1);
    counts
}

/// The number of runs of each gang claim that are not stopping.
pub(super) fn live_runs(shared: &Shared) -> BTreeMap<String, u32> {
    let mut runs = Vec::new();
    shared.session.for_each_run(|info| {
        let claim = info
            .claim
            .as_ref()
            .filter(|it| it.as_str().starts_with(CLAIM_PREFIX));
        let is_live = info.phase != TaskPhase::Finishing && !info.phase.is_terminal();
        runs.extend(
            claim
                .filter(|_| is_live)
                .map(|claim| (info.run.clone(), claim.to_string())),
        );
    });
    tally(
        runs.into_iter()
            .filter(|(run, _)| !shared.runs.is_released(run))
            .map(|(_, claim)| claim),
    )
}

/// Declares the sets. `densest` is each member's node if resources were unlimited.
pub(super) async fn declare(
    backend: &KubeletBackend,
    members: &[Member],
    densest: &[String],
) -> Result<(), Refusal> {
    let shared = &backend.shared;
    let (sizes, live) = (sizes(members), live_runs(shared));
    let ids: Vec<&str> = sizes.keys().copied().collect();
    let claims = sizes.iter().map(|(&id, &size)| {
        let own = members.iter().zip(densest).filter(|(it, _)| it.claim == id);
        let nodes = own
            .clone()
            .flat_map(|(it, _)| it.nodes.keys())
            .map(String::as_str)
            .collect();
        let launched = shared.session.claim(id).map_or(0, |it| it.launched);
        let running = live.get(id).map_or(0, |live| launched.min(*live));
        let first = own.clone().next()?.0;
        let claim = first
            .topology
            .constrain(claim_on(shared, &first.request, &nodes)?);
        let mut claim = claim.count(launched + size).together(running + size);
        // The members that are left hold resources in vain, so the gang goes first in its role.
        let pod = &first.pod;
        let prefix = Group::of(pod)?.claim_prefix();
        if live.keys().any(|it| it.starts_with(&prefix)) {
            let first = claim.priority(priority(pod).saturating_add(1));
            claim = first.reserve_after(Duration::ZERO);
        }
        if backend.nominations.contains(uid_of(pod)) {
            claim = claim.reserve_after(Duration::ZERO);
        }
        let per_node = tally(own.clone().map(|(_, node)| node))
            .into_values()
            .max()?;
        if per_node < size && running == 0 {
            claim = claim.spread(&format!("node:{per_node}"));
        }
        if ids.len() > 1 {
            claim = claim.set_of(&ids, u32::try_from(ids.len()).ok()?);
        }
        Some((id, name_pods(claim, own.map(|(it, _)| &*it.pod))))
    });
    let claims: Vec<_> = claims
        .collect::<Option<_>>()
        .ok_or(crate::capacity::Obstacle::Unavailable)?;
    let declared = shared.session.want_all(claims).await;
    declared.map_err(|error| Refusal::new(error.code().unwrap_or(Code::Invalid), error))
}

/// Ends the demand of all other gang claims. One with runs stays, since its count must cover them
/// when a replacement joins.
pub(super) async fn retire(shared: &Shared, wanted: &BTreeSet<String>) -> mete_sdk::Result<()> {
    let mut live = None;
    for info in shared.session.claims() {
        let id = info.claim.id.as_str();
        if !id.starts_with(CLAIM_PREFIX) || wanted.contains(id) {
            continue;
        }
        if !live
            .get_or_insert_with(|| live_runs(shared))
            .contains_key(id)
        {
            shared.session.withdraw([id]).await?;
        } else if info.remaining() > 0 {
            let idle = Claim::from_shape(info.claim.shape.clone()).role(info.claim.role.as_str());
            shared.session.want_remaining(id, idle, 0).await?;
        }
    }
    Ok(())
}
