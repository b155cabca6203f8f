//! Chooses nodes for pods that start together, and the conflicting pods that must leave for them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use mete_proto::convert::{write_run_ref, write_shape};
use mete_proto::explain::v1::{CheckReclaimRequest, ReclaimStep};

use crate::dra::demand_of;
use crate::kubelet::KubeletBackend;
use crate::kubelet::assumed::{bound_to, rules_of, with_pods};
use crate::kubelet::filter::pair;
use crate::kubelet::gang::is_gang_run;
use crate::kubelet::needs::Needs;
use crate::kubelet::pods::is_overhead;
use crate::masters::{explainer, within_timeout};
use crate::pod::fields::{is_finished, node_of, uid_of};
use crate::pod_group::Group;
use crate::shared::Shared;

/// Nodes that the masters compare for one pod.
const MAX_NODES: usize = 1000;

#[derive(Default)]
pub(super) struct Plan {
    pub(super) places: Vec<(Arc<Pod>, String)>,
    pub(super) victims: Vec<Arc<Pod>>,
    pub(super) grace: Duration,
}

/// A node for one pod.
struct Choice {
    node: String,
    victims: Vec<Arc<Pod>>,
    step: ReclaimStep,
}

/// `None` if the pods need no victims, or if their role may not have them.
pub(super) async fn find(
    backend: &KubeletBackend,
    unit: &[Arc<Pod>],
    tried: &HashMap<String, BTreeSet<String>>,
) -> Result<Option<Plan>, String> {
    let shared = &backend.shared;
    let stays = |pod: &&Arc<Pod>| {
        node_of(pod).is_some() && !is_finished(pod) && pod.metadata.deletion_timestamp.is_none()
    };
    let mut pods = Vec::from_iter(shared.pods.lock().pods().values().filter(stays).cloned());
    let nominated = backend.nominations.active(shared);
    pods.extend(nominated.iter().map(|(pod, node)| bound_to(pod, node)));
    let has_victims = |pod| {
        choices(backend, pod, &pods)
            .iter()
            .any(|it| !it.victims.is_empty())
    };
    if !unit.iter().any(|pod| has_victims(pod)) {
        return Ok(None);
    }
    let (mut masters, budgets) = (explainer(shared).await?, shared.budgets.lock().clone());
    let (mut plan, mut chosen) = (Plan::default(), Vec::new());
    for pod in unit {
        let was_tried = |node| tried.get(uid_of(pod)).is_some_and(|it| it.contains(node));
        let all = choices(backend, pod, &pods);
        let open = all
            .iter()
            .filter(|it| it.victims.is_empty() || !was_tried(&it.node));
        let mut open: Vec<&Choice> = open.collect();
        open.sort_by_cached_key(|it| budgets.cost(&it.victims));
        open.truncate(MAX_NODES);
        let request = CheckReclaimRequest {
            role: shared.role_for(pod).to_owned(),
            chosen: chosen.clone(),
            options: open.iter().map(|it| it.step.clone()).collect(),
        };
        let response = within_timeout(masters.check_reclaim(request)).await?;
        let Some((best, _)) = open.into_iter().zip(response.allowed).find(|it| it.1) else {
            return Ok(None);
        };
        pods.retain(|pod| !best.victims.iter().any(|it| Arc::ptr_eq(it, pod)));
        pods.push(bound_to(pod, &best.node));
        chosen.push(best.step.clone());
        plan.places.push((Arc::clone(pod), best.node.clone()));
        plan.victims.extend(best.victims.iter().cloned());
        plan.grace = Duration::from_millis(response.grace_ms);
    }
    Ok(Some(plan).filter(|it| !it.victims.is_empty()))
}

/// The nodes where a pod could run once the conflicting pods of other roles have left.
fn choices(backend: &KubeletBackend, pod: &Pod, pods: &[Arc<Pod>]) -> Vec<Choice> {
    let shared = &backend.shared;
    let (rules, role) = (rules_of(shared, pod), shared.role_for(pod));
    let known = Needs::of(shared, pod).ok().zip(demand_of(shared, pod));
    let framework = shared.session.framework_id().and_then(|it| it.parse().ok());
    let Some(((needs, shape), framework)) = known.zip(framework) else {
        return Vec::new();
    };
    let conflicts: BTreeMap<String, Vec<String>> = with_pods(shared, pods, |cluster| {
        let uids = |pods: Vec<&Pod>| pods.into_iter().map(|it| uid_of(it).to_owned()).collect();
        let by_node = cluster.conflicts(&rules).into_iter();
        by_node
            .map(|(node, pods)| (node.to_owned(), uids(pods)))
            .collect()
    });
    let blockers: BTreeSet<&str> = conflicts.values().flatten().map(String::as_str).collect();
    let stays = |pod: &&Arc<Pod>| {
        !blockers.contains(uid_of(pod))
            || shared.role_for(pod) == role
            || is_overhead(&shared.config, pod)
    };
    let others = Vec::from_iter(pods.iter().filter(stays).cloned());
    let nodes = with_pods(shared, &others, |cluster| {
        Vec::from_iter(cluster.eligible(&rules).0.into_iter().map(str::to_owned))
    });
    let choices = nodes.into_iter().filter_map(|node| {
        let agent = {
            let capacity = shared.capacity.lock();
            let (object, paired) = pair(shared, &capacity, &node).ok()?;
            needs.admit(&object, &paired.agent, |_| 0).ok()?;
            paired.agent.agent
        };
        let victims = conflicts
            .get(&node)
            .map(|uids| with_gangs(shared, uids, pods));
        let victims = victims.unwrap_or_default();
        // A pod without a run is only nominated, or has not been counted yet.
        let runs = victims.iter().map(|pod| {
            let (run, info) = shared.runs.run_of(uid_of(pod)).ok()?;
            info.map(|_| write_run_ref(framework, &run))
        });
        let step = ReclaimStep {
            agent_id: agent.to_string(),
            shape: Some(write_shape(&shape)),
            victims: runs.collect::<Option<_>>()?,
        };
        Some(Choice {
            node,
            victims,
            step,
        })
    });
    choices.collect()
}

/// The pods with these UIDs, and the rest of each gang whose minimum has one of them.
fn with_gangs(shared: &Shared, uids: &[String], pods: &[Arc<Pod>]) -> Vec<Arc<Pod>> {
    let is_named = |pod: &Pod| uids.iter().any(|it| it == uid_of(pod));
    let gang = |pod: &Pod| {
        let group = Group::of(pod)?;
        is_gang_run(&shared.runs.run_of(uid_of(pod)).ok()?.1?).then_some(group)
    };
    let named = pods.iter().filter(|pod| is_named(pod));
    let gangs: BTreeSet<Group> = named.filter_map(|pod| gang(pod)).collect();
    let is_member =
        |pod: &Pod| !gangs.is_empty() && gang(pod).is_some_and(|it| gangs.contains(&it));
    Vec::from_iter(
        pods.iter()
            .filter(|pod| is_named(pod) || is_member(pod))
            .cloned(),
    )
}
