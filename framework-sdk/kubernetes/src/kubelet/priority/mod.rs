//! Preemption by pod priority within a role, in place of the scheduler's DefaultPreemption, which
//! sees neither tasks nor roles.
//!
//! A pod or gang that fits on no node, or not under a limit, deletes pods of lower priority, unless the
//! masters are making room for it. Until it is bound, its node is closed to less important pods of the role, and its claim has a
//! backfill reservation against other borrowers.

mod nominations;
mod plan;
mod room;
mod victims;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use mete_proto::explain::v1::{ExplainRequest, Subject};
use mete_sdk::Code;

pub(super) use self::nominations::Nominations;
use self::plan::{Plan, Planner, Preemptor};
use super::KubeletBackend;
use super::controller::disrupt;
use super::pending::reached_extender;
use super::pods::is_overhead;
use crate::backend::Backend as _;
use crate::disruption::{Budgets, priority};
use crate::masters::{explainer, within_timeout};
use crate::pod::fields::{is_finished, name_of, node_of, uid_of};
use crate::shared::Shared;
use crate::workload::Preemption;

/// A plan must come out of two passes in a row. In between, the view of free resources is refreshed
/// and the masters plan for the pod's claim.
const INTERVAL: Duration = Duration::from_secs(2);

/// The UIDs of a preemptor and its victims.
type PlanKey = Vec<String>;

pub(super) async fn run(backend: &KubeletBackend) {
    let shared = &backend.shared;
    shared.until_ready().await;
    let mut proposed = BTreeSet::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let pods = shared
            .pods
            .lock()
            .pods()
            .values()
            .cloned()
            .collect::<Vec<_>>();
        let (pending, others): (Vec<_>, Vec<_>) =
            pods.into_iter().partition(|pod| shared.is_ours(pod));
        if backend.nominations.prune(&pending) {
            shared.requests.notify();
        }
        let mut roles: BTreeMap<String, Vec<Preemptor>> = BTreeMap::new();
        let gangs = backend
            .gangs
            .waiting
            .lock()
            .clone()
            .into_iter()
            .map(Preemptor::Gang);
        let alone = pending
            .iter()
            .filter(|pod| backend.is_claimable(pod))
            .cloned()
            .map(Preemptor::Pod);
        for preemptor in gangs.chain(alone) {
            let pods = preemptor.pods();
            if let Some(first) = pods
                .first()
                .filter(|_| pods.iter().all(|it| may_preempt(backend, it)))
            {
                let role = shared.role_for(first).to_owned();
                roles.entry(role).or_default().push(preemptor);
            }
        }
        let before = std::mem::take(&mut proposed);
        for (role, preemptors) in roles {
            let bound = others.iter().filter(|pod| {
                node_of(pod).is_some() && !is_finished(pod) && !is_overhead(&shared.config, pod)
            });
            let bound: Vec<_> = bound
                .filter(|pod| shared.role_for(pod) == role)
                .cloned()
                .collect();
            match pass(backend, &role, preemptors, &bound, &before).await {
                Ok(plans) => proposed.extend(plans),
                Err(why) => tracing::warn!(why, role, "cannot preempt pods by priority; retrying"),
            }
        }
    }
}

fn may_preempt(backend: &KubeletBackend, pod: &Pod) -> bool {
    pod.spec
        .as_ref()
        .and_then(|it| it.preemption_policy.as_deref())
        != Some("Never")
        && !backend.nominations.contains(uid_of(pod))
        && reached_extender(pod) == Some(true)
}

/// Carries out one role's plans that were `proposed` before, and returns the new ones.
async fn pass(
    backend: &KubeletBackend,
    role: &str,
    mut preemptors: Vec<Preemptor>,
    bound: &[Arc<Pod>],
    proposed: &BTreeSet<PlanKey>,
) -> Result<Vec<PlanKey>, String> {
    let shared = &backend.shared;
    let lowest = bound
        .iter()
        .map(|it| priority(it))
        .min()
        .unwrap_or(i32::MAX);
    preemptors.retain(|it| it.priority() > lowest);
    preemptors.sort_by_cached_key(|it| {
        (
            Reverse(it.priority()),
            it.pods().iter().map(|pod| pod.creation_timestamp()).min(),
        )
    });
    let plans = |budgets| {
        let mut plans = Planner::new(backend, role, bound, budgets).plans(&preemptors);
        plans.retain(|plan| !plan.victims.is_empty());
        plans
    };
    let mut new = Vec::new();
    if preemptors.is_empty() || plans(Budgets::default()).is_empty() {
        return Ok(new);
    }
    let budgets = Budgets::list(&shared.client).await?;
    // A plan may count on the victims of earlier plans for its nodes or, under a limit, of any.
    let (mut postponed, is_limited) = (BTreeSet::new(), !shared.roles.headroom(role).is_empty());
    for plan in plans(budgets) {
        let pods = || plan.places.iter().map(|it| &it.0);
        let key: PlanKey = pods()
            .chain(&plan.victims)
            .map(|it| uid_of(it).to_owned())
            .collect();
        let depends = plan.places.iter().any(|it| postponed.contains(&it.1))
            || is_limited && !postponed.is_empty();
        if proposed.contains(&key) && !depends && !is_left_to_masters(shared, &plan.claim).await? {
            preempt(backend, &plan)
                .await
                .inspect_err(|_| pods().for_each(|it| backend.nominations.remove(uid_of(it))))?;
        } else {
            postponed.extend(plan.places.into_iter().map(|it| it.1));
            new.push(key);
        }
    }
    Ok(new)
}

/// Whether the masters are making room for a claim, or have yet to decide.
async fn is_left_to_masters(shared: &Shared, claim: &str) -> Result<bool, String> {
    let mut masters = explainer(shared).await?;
    // A pod that lacks what only the kubelet counts has no claim.
    let Some(framework) = shared
        .session
        .claim(claim)
        .and(shared.session.framework_id())
    else {
        return Ok(false);
    };
    let request = ExplainRequest {
        subject: Subject::Claim.into(),
        name: format!("{framework}/{claim}"),
        ..ExplainRequest::default()
    };
    let response = within_timeout(masters.explain(request)).await?;
    let codes = [
        Code::Reclaiming,
        Code::Earmarked,
        Code::Ending,
        Code::NotDecided,
    ];
    Ok(response
        .reasons
        .iter()
        .any(|it| codes.iter().any(|code| it.code == code.as_str())))
}

async fn preempt(backend: &KubeletBackend, plan: &Plan) -> Result<(), String> {
    let shared = &backend.shared;
    let Plan {
        places, victims, ..
    } = plan;
    let still_waits = |(pod, _): &(Arc<Pod>, String)| {
        shared.pods.get(uid_of(pod)).is_some_and(|pod| {
            shared.is_ours(&pod)
                && may_preempt(backend, &pod)
                && !backend.gangs.is_starting(uid_of(&pod))
        })
    };
    let Some((pod, node)) = places.first().filter(|_| places.iter().all(still_waits)) else {
        return Ok(());
    };
    let grace = victims
        .iter()
        .filter_map(|it| it.spec.as_ref()?.termination_grace_period_seconds)
        .max();
    let grace = Duration::from_secs(grace.unwrap_or(0).unsigned_abs());
    for (pod, node) in places {
        backend.nominations.insert(uid_of(pod), node, grace);
    }
    shared.requests.notify();
    let message = format!(
        "preempted by pod {} on node {node}, which has a higher priority",
        name_of(pod)
    );
    let preemptions = Preemption::of(shared, victims.iter().cloned());
    let prepared = || {
        victims
            .iter()
            .filter_map(|it| Some((it, preemptions.get(uid_of(it))?)))
    };
    for (victim, preemption) in prepared() {
        shared.runs.set_cause(uid_of(victim), Some(&message));
        preemption.before(shared, victim).await;
        disrupt(shared, victim, "PreemptionByScheduler", &message, None).await?;
        shared.publish_event(victim, ("Preempted", &message), false);
    }
    for (victim, preemption) in prepared() {
        preemption.after(shared, victim).await;
    }
    let names: Vec<String> = victims.iter().map(|it| name_of(it)).collect();
    shared.publish_event(
        pod,
        (
            "Preempting",
            &format!("making room on {node} by deleting {}", names.join(", ")),
        ),
        false,
    );
    Ok(())
}
