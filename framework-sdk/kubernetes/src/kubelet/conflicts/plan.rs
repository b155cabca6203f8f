//! Chooses nodes for pods that start together, and the conflicting pods that must leave for them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use mete_proto::admin::v1::{ReclaimRunsRequest, SpareRunsRequest};
use mete_proto::convert::{write_run_ref, write_shape};
use mete_proto::explain::v1::{CheckReclaimRequest, ReclaimStep};
use mete_proto::types::v1::RunRef;

use crate::dra::demand_of;
use crate::kubelet::KubeletBackend;
use crate::kubelet::assumed::{bound_to, rules_of, with_pods};
use crate::kubelet::filter::pair;
use crate::kubelet::gang::is_gang_run;
use crate::kubelet::needs::Needs;
use crate::kubelet::pods::is_overhead;
use crate::masters::{admin, explainer, within_timeout};
use crate::pod::fields::{is_finished, node_of, uid_of};
use crate::pod_group::Group;
use crate::shared::Shared;

/// The masters compare this many nodes for one pod, with at most so many victims in all.
const MAX_NODES: usize = 1000;
const MAX_VICTIMS: usize = 20_000;

#[derive(Default)]
pub(super) struct Plan {
    pub(super) places: Vec<(Arc<Pod>, String)>,
    pub(super) victims: Vec<Arc<Pod>>,
    pub(super) grace: Duration,
    /// For each place.
    steps: Vec<ReclaimStep>,
    /// Empty until it is opened.
    pub(super) ticket: String,
}

impl Plan {
    /// Has the masters give the victims notice.
    pub(super) async fn open_ticket(&mut self, shared: &Shared) -> Result<(), String> {
        let role = self.places.first().map(|it| shared.role_for(&it.0));
        let request = ReclaimRunsRequest {
            role: role.unwrap_or_default().to_owned(),
            steps: self.steps.clone(),
        };
        self.ticket = within_timeout(admin(shared).await?.reclaim_runs(request))
            .await?
            .ticket;
        Ok(())
    }

    /// Cancels the ticket if the owner's pod no longer waits, or may no longer have the victims.
    /// Returns whether the plan still stands.
    pub(super) async fn review(&self, shared: &Shared) -> Result<bool, String> {
        let waits =
            |pod: &Pod| (shared.pods.get(uid_of(pod))).is_some_and(|it| shared.is_ours(&it));
        let stays = |pod: &Arc<Pod>| {
            let pod = shared.pods.get(uid_of(pod));
            pod.is_some_and(|it| it.metadata.deletion_timestamp.is_none() && !is_finished(&it))
        };
        if !self.victims.iter().any(stays)
            || self.places.iter().any(|it| waits(&it.0)) && self.is_allowed(shared).await?
        {
            return Ok(true);
        }
        let ticket = self.ticket.clone();
        within_timeout(admin(shared).await?.spare_runs(SpareRunsRequest { ticket })).await?;
        Ok(false)
    }

    /// Asks the masters again, since the victims may have become owned.
    async fn is_allowed(&self, shared: &Shared) -> Result<bool, String> {
        let (Some((last, chosen)), Some((pod, _))) = (self.steps.split_last(), self.places.first())
        else {
            return Ok(false);
        };
        let request = CheckReclaimRequest {
            role: shared.role_for(pod).to_owned(),
            chosen: chosen.to_vec(),
            options: vec![last.clone()],
            leaving: Vec::new(),
        };
        let response = within_timeout(explainer(shared).await?.check_reclaim(request)).await?;
        Ok(response.allowed == [true])
    }
}

/// What the plans in progress mean for the next one of a role: the steps of its own nominated pods, and the
/// runs of all pods that are leaving.
fn request_after(backend: &KubeletBackend, role: &str, active: &[Plan]) -> CheckReclaimRequest {
    let shared = &backend.shared;
    let nominated = backend.nominations.active(shared);
    let places = active.iter().flat_map(|it| it.places.iter().zip(&it.steps));
    let own = places.filter(|((pod, _), _)| {
        shared.role_for(pod) == role && nominated.iter().any(|it| uid_of(&it.0) == uid_of(pod))
    });
    let mut leaving = Vec::from_iter(shared.pods.lock().pods().values().cloned());
    leaving.retain(|pod| pod.metadata.deletion_timestamp.is_some());
    leaving.extend(active.iter().flat_map(|it| it.victims.clone()));
    CheckReclaimRequest {
        role: role.to_owned(),
        chosen: own.map(|(_, step)| step.clone()).collect(),
        options: Vec::new(),
        leaving: leaving
            .iter()
            .filter_map(|pod| run_of(shared, pod))
            .collect(),
    }
}

/// `None` for a pod that is only nominated, or has not been counted yet.
fn run_of(shared: &Shared, pod: &Pod) -> Option<RunRef> {
    let (run, info) = shared.runs.run_of(uid_of(pod)).ok()?;
    let framework = shared.session.framework_id()?.parse().ok()?;
    info.map(|_| write_run_ref(framework, &run))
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
    active: &[Plan],
    tried: &HashMap<String, BTreeSet<String>>,
) -> Result<Option<Plan>, String> {
    let shared = &backend.shared;
    let stays = |pod: &&Arc<Pod>| {
        node_of(pod).is_some() && !is_finished(pod) && pod.metadata.deletion_timestamp.is_none()
    };
    let mut pods = Vec::from_iter(shared.pods.lock().pods().values().filter(stays).cloned());
    let victims = active.iter().flat_map(|it| &it.victims);
    let victims: BTreeSet<&str> = victims.map(|pod| uid_of(pod)).collect();
    pods.retain(|pod| !victims.contains(uid_of(pod)));
    let nominated = backend.nominations.active(shared);
    pods.extend(nominated.iter().map(|(pod, node)| bound_to(pod, node)));
    let has_victims = |pod| {
        choices(backend, pod, &pods)
            .iter()
            .any(|it| !it.victims.is_empty())
    };
    let mut kinds = BTreeSet::new();
    let mut distinct = unit
        .iter()
        .filter(|pod| kinds.insert(Needs::of(shared, pod).ok().map(|it| it.claim)));
    if !distinct.any(|pod| has_victims(pod)) {
        return Ok(None);
    }
    let (mut masters, budgets) = (explainer(shared).await?, shared.budgets.lock().clone());
    let mut plan = Plan::default();
    for pod in unit {
        let was_tried = |node| tried.get(uid_of(pod)).is_some_and(|it| it.contains(node));
        let all = choices(backend, pod, &pods);
        let open = all
            .iter()
            .filter(|it| it.victims.is_empty() || !was_tried(&it.node));
        let mut open: Vec<&Choice> = open.collect();
        open.sort_by_cached_key(|it| budgets.cost(&it.victims));
        open.truncate(MAX_NODES);
        let mut count = 0;
        open.retain(|it| {
            count += it.victims.len();
            count <= MAX_VICTIMS
        });
        let mut request = request_after(backend, shared.role_for(pod), active);
        request.chosen.extend(plan.steps.iter().cloned());
        request.options = open.iter().map(|it| it.step.clone()).collect();
        let response = within_timeout(masters.check_reclaim(request)).await?;
        let Some((best, _)) = open.into_iter().zip(response.allowed).find(|it| it.1) else {
            return Ok(None);
        };
        pods.retain(|pod| !best.victims.iter().any(|it| Arc::ptr_eq(it, pod)));
        pods.push(bound_to(pod, &best.node));
        plan.steps.push(best.step.clone());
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
    let Some((needs, shape)) = known else {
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
    let units = units(shared, &blockers, pods);
    let choices = nodes.into_iter().filter_map(|node| {
        let agent = {
            let capacity = shared.capacity.lock();
            let (object, paired) = pair(shared, &capacity, &node).ok()?;
            needs.admit(&object, &paired.agent, |_| 0).ok()?;
            paired.agent.agent
        };
        let own = conflicts.get(&node).into_iter().flatten();
        let own: BTreeMap<_, _> = own
            .filter_map(|uid| units.get(uid.as_str()))
            .map(|it| (uid_of(&it[0]), it))
            .collect();
        let victims = Vec::from_iter(own.into_values().flat_map(|it| it.iter().cloned()));
        let runs = victims.iter().map(|pod| run_of(shared, pod));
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

/// For each of these UIDs, the pods that end together: the pod, or all of the gang whose minimum it is in.
fn units<'a>(
    shared: &Shared,
    uids: &BTreeSet<&str>,
    pods: &'a [Arc<Pod>],
) -> BTreeMap<&'a str, Arc<[Arc<Pod>]>> {
    let gang = |pod: &Pod| {
        let group = Group::of(pod)?;
        is_gang_run(&shared.runs.run_of(uid_of(pod)).ok()?.1?).then_some(group)
    };
    let mut members: BTreeMap<_, Vec<&Arc<Pod>>> = BTreeMap::new();
    for pod in pods.iter().filter(|_| !uids.is_empty()) {
        members
            .entry(gang(pod).ok_or(uid_of(pod)))
            .or_default()
            .push(pod);
    }
    let units = members.into_values().flat_map(|members| {
        let unit: Arc<[_]> = members.iter().copied().cloned().collect();
        members
            .into_iter()
            .map(move |pod| (uid_of(pod), Arc::clone(&unit)))
    });
    units.filter(|(uid, _)| uids.contains(uid)).collect()
}
