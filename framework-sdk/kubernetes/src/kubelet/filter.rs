//! The extender's filter and scores, and the nodes on which a pending pod may preempt.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, Pod};

use mete_sdk::{Code, Connection, Shape, TaskPhase};

use super::needs::Needs;
use super::pending::{Hold, Wait};
use super::{KubeletBackend, annotations, unpaired};
use crate::backend::{FilterRequest, FilterResult};
use crate::bind::read_pod;
use crate::capacity::{Capacity, NodeCapacity, Obstacle, node_of_run};
use crate::dra::gpus::turn;
use crate::dra::has_claims;
use crate::error::Refusal;
use crate::pod::fields::{namespace_and_name, uid_of};
use crate::pod_group::Group;
use crate::shared::Shared;
use crate::workload;

/// A bind normally follows its filter call within this time.
const BIND_DELAY: Duration = Duration::from_millis(50);

const POLL_INTERVAL: Duration = Duration::from_millis(1);

const MAX_SCORE: u64 = 10;

/// The nodes that do not pass, each with the reason.
pub(crate) type Refusals<'a> = BTreeMap<&'a str, Refusal>;

fn refuse_all<'a>(names: &[&'a str], why: &Refusal) -> Refusals<'a> {
    names.iter().map(|name| (*name, why.clone())).collect()
}

/// Whether these nodes were all refused only because their agents or the masters are away.
pub(super) fn are_unreachable(refused: &Refusals<'_>) -> bool {
    let is_away = |why: &Refusal| matches!(why.code, Some(Code::AgentUnavailable | Code::NoLeader));
    refused.values().all(is_away)
}

/// Answers a filter call.
pub(super) async fn filter<'a>(
    backend: &KubeletBackend,
    request: FilterRequest<'a>,
) -> FilterResult<'a> {
    let FilterRequest {
        pod,
        mut names,
        has_workload_ref,
    } = request;
    let mut failed = Refusals::new();
    if let Some((nodes, why)) = backend.refused.nodes(uid_of(pod)) {
        failed = refuse_all(
            &Vec::from_iter(names.extract_if(.., |it| nodes.contains(*it))),
            &why,
        );
    }
    let mut refused = if has_workload_ref && Group::of(pod).is_none() {
        let why = "mete does not read spec.workloadRef; add the labels mete/gang and \
                   mete/gang-size, with size 1 for a pod that may start alone";
        refuse_all(&names, &Refusal::new(Code::Unsupported, why))
    } else {
        check_and_hold(backend, pod, &names).await
    };
    refused.append(&mut failed);
    names.retain(|name| !refused.contains_key(name));
    let messages = refused.into_iter().map(|(name, why)| (name, why.message));
    FilterResult {
        node_names: names,
        // Unresolvable, because the scheduler's own preemption knows nothing of quota.
        failed_and_unresolvable_nodes: messages.collect(),
        ..FilterResult::default()
    }
}

/// Records a scheduling attempt, and counts the pod on the nodes that pass.
async fn check_and_hold<'a>(
    backend: &KubeletBackend,
    pod: &Pod,
    names: &[&'a str],
) -> Refusals<'a> {
    let shared = &backend.shared;
    let (uid, pending) = (uid_of(pod), &backend.pending);
    if let Err(why) = until_cached(shared, pod).await {
        return refuse_all(names, &why);
    }
    backend.usage.lock().remove_unbound(uid);
    backend.volumes.forget(uid);
    if pending.latest_call(uid).is_none() {
        annotations::warn_of_unknown(shared, pod);
    }
    if let Some(refused) = unpaired::filter(backend, pod, names) {
        return refused;
    }
    let annotated = async {
        let unpinned = annotations::unpin(shared, pod, names).await?;
        Ok(workload::annotate(shared, pod).await?.or(unpinned))
    };
    let annotated = match annotated.await {
        Ok(annotated) => annotated,
        Err(why) => return refuse_all(names, &why),
    };
    let pod = annotated.as_deref().unwrap_or(pod);
    pending.record(pod, names);
    shared.requests.notify();
    if let Some(why) = backend.refused.get(uid) {
        return refuse_all(names, &why);
    }
    if let Some(refused) = backend.gangs.filter(pod, names) {
        return refused;
    }
    let needs = match Needs::of(shared, pod) {
        Ok(needs) => needs,
        Err(why) => return refuse_all(names, &why),
    };
    let mut refused = check(backend, uid, &needs, names);
    let is_undecided = |hold: &Hold| hold.nodes.len() > 1 && hold.since.elapsed() < BIND_DELAY;
    if refused.values().any(|why| why.code == Some(Code::Busy)) {
        while pending.holds().iter().any(is_undecided) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        refused = check(backend, uid, &needs, names);
    }
    let passed: Vec<&str> = names
        .iter()
        .copied()
        .filter(|it| !refused.contains_key(it))
        .collect();
    if passed.is_empty() {
        let wait = Wait {
            claim: needs.claim,
            was_unreachable: are_unreachable(&refused),
        };
        pending.set_refused(uid, Some(wait));
        return refused;
    }
    backend.volumes.begin(pod);
    if granted_node(shared, uid).is_none() {
        pending.hold(uid, needs, &passed);
        shared.queue.add(uid.to_owned());
    }
    refused
}

/// The scheduler's watch can be ahead of ours, or behind it.
async fn until_cached(shared: &Shared, pod: &Pod) -> Result<(), Refusal> {
    let started_at = Instant::now();
    while started_at.elapsed() < BIND_DELAY && !shared.pods.lock().was_deleted(uid_of(pod)) {
        if shared.pods.get(uid_of(pod)).is_some() {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    read_pod(shared, namespace_and_name(pod), uid_of(pod))
        .await
        .map(drop)
}

/// The node of a pending pod's grant: of its gang, or from an earlier attempt.
pub(super) fn granted_node(shared: &Shared, uid: &str) -> Option<String> {
    let (run, info) = shared.runs.run_of(uid).ok()?;
    node_of_run(
        &info.filter(|it| it.phase != TaskPhase::Finishing && !shared.runs.is_released(&run))?,
    )
}

/// A Node and its agent.
pub(super) fn pair<'a>(
    shared: &Shared,
    capacity: &'a Capacity,
    name: &str,
) -> Result<(Arc<Node>, &'a NodeCapacity), Refusal> {
    let node = shared.watched.get().and_then(|it| it.node(name));
    let why = "no mete agent that accepts tasks is paired with the node; see `mete kube check`";
    node.zip(capacity.nodes().get(name))
        .ok_or_else(|| Refusal::new(Code::AgentUnavailable, why))
}

/// The nodes to which a pod cannot be bound now.
pub(super) fn check<'a>(
    backend: &KubeletBackend,
    uid: &str,
    needs: &Needs,
    names: &[&'a str],
) -> Refusals<'a> {
    let shared = &backend.shared;
    let is_connected = matches!(
        *shared.session.connection().borrow(),
        Connection::Connected { .. }
    );
    if !is_connected || !shared.capacity.is_fresh() {
        return refuse_all(
            names,
            &Refusal::new(Code::NoLeader, "the framework cannot reach mete's masters"),
        );
    }
    let granted = granted_node(shared, uid).filter(|node| names.contains(&node.as_str()));
    let closed = backend.nominations.closed_to(shared, uid);
    let (holds, over_quota) = (backend.pending.holds(), backend.pending.over_quota(uid));
    let (capacity, usage) = (shared.capacity.lock(), backend.usage.lock());
    // Only an offer shows that the quota has room again.
    if let Some(why) =
        over_quota.filter(|_| granted.is_none() && !capacity.has_offer_for(&needs.claim))
    {
        return refuse_all(names, &why);
    }
    let withheld = capacity.offered_to_others(&needs.claim);
    let fits = |name: &str, holds: &[Hold]| {
        if let Some(node) = granted.as_ref().filter(|node| *node != name) {
            return Err(Refusal::new(
                Code::Constrained,
                format!("the pod has its grant on {node}"),
            ));
        }
        let (node, node_capacity) = pair(shared, &capacity, name)?;
        let holds = holds.iter().filter(|hold| hold.nodes.contains(name));
        needs.admit(&node, &node_capacity.agent, |resource| {
            let uncounted = holds.clone().filter(|hold| !usage.contains(&hold.uid));
            let held = uncounted.filter_map(|hold| hold.needs.requests.get(resource).copied());
            held.fold(usage.requested(name, resource).all, u64::saturating_add)
        })?;
        if granted.is_some() {
            return Ok(());
        }
        if closed.contains(name) {
            return Err(Refusal::new(
                Code::Order,
                "another pod, which goes first, is making room on the node",
            ));
        }
        if needs.uses_driver()
            && turn(&capacity, &node_capacity.agent).is_some_and(|it| it != needs.claim)
        {
            return Err(Refusal::new(
                Code::Order,
                "other pods take their GPUs of the node first",
            ));
        }
        let (mut available, agent) = (node_capacity.available.clone(), &node_capacity.agent);
        if let Some(offered) = withheld.get(&node_capacity.agent.agent) {
            available.saturating_subtract(offered);
        }
        for hold in holds {
            available
                .saturating_subtract(&hold.needs.fit(&available, agent, false).unwrap_or_default());
        }
        needs
            .fit(&available, agent, false)
            .map(drop)
            .map_err(|miss| Obstacle::Short(miss).into())
    };
    let refusals = names.iter().filter_map(|name| {
        fits(name, &holds).err()?;
        let busy = || Refusal::new(Code::Busy, "other pods are being bound to the node");
        Some((*name, fits(name, &[]).err().unwrap_or_else(busy)))
    });
    refusals.collect()
}

/// Scores nodes by their free share of CPU and memory, like the scheduler's own score, which does
/// not see other tasks. Pinned pods are packed instead, to keep whole nodes free.
pub(crate) fn scores<'a>(
    shared: &Shared,
    names: Vec<&'a str>,
    shape: &Shape,
) -> Vec<(&'a str, u32)> {
    let capacity = shared.capacity.lock();
    if shape.cores > 0 {
        return capacity.scores(names, shape);
    }
    let share =
        |free: u64, total: u64| free.min(total).saturating_mul(MAX_SCORE).checked_div(total);
    let scores = names.into_iter().filter_map(|name| {
        let NodeCapacity {
            agent, available, ..
        } = capacity.nodes().get(name)?;
        let sum = share(available.cpu.0, agent.total.cpu.0)?
            + share(available.memory.0, agent.total.memory.0)?;
        Some((name, u32::try_from(sum / 2).ok()?))
    });
    scores.collect()
}

/// For equal pending pods, the nodes where preemption can help, with how many each could admit.
pub(super) fn slots(backend: &KubeletBackend, uids: &[&str]) -> BTreeMap<String, u64> {
    let shared = &backend.shared;
    let found = || {
        let pod = shared.pods.get(backend.pending.latest(uids)?)?;
        // The scheduler itself drops nodes whose DRA devices are taken.
        let candidates = match has_claims(shared, &pod) {
            true => Arc::new(shared.nodes.names()),
            false => backend.pending.candidates(&pod)?,
        };
        let needs = Needs::of(shared, &pod).ok()?;
        let closed = backend.nominations.closed_to(shared, uid_of(&pod));
        let (capacity, usage) = (shared.capacity.lock(), backend.usage.lock());
        let slots = candidates.difference(&closed).filter_map(|name| {
            let (node, node_capacity) = pair(shared, &capacity, name).ok()?;
            let slots = needs.slots(&node, &node_capacity.agent, &usage);
            (slots > 0).then(|| (name.clone(), slots))
        });
        Some(slots.collect())
    };
    found().unwrap_or_default()
}
