//! Finds a node and victims for one preemptor after another, on a snapshot of one role's pods.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use mete_sdk::model::fit_on;
use mete_sdk::{Code, Resources};

use super::victims::select;
use crate::disruption::{Budgets, priority};
use crate::dra::demand_of;
use crate::kubelet::KubeletBackend;
use crate::kubelet::admission::{Amounts, requests};
use crate::kubelet::assumed::{bound_to, depends_on_other_pods, rules_of, with_cluster};
use crate::kubelet::filter::{check, pair};
use crate::kubelet::gang::is_gang_run;
use crate::kubelet::needs::Needs;
use crate::pod::fields::{node_of, uid_of};
use crate::pod_group::Group;

/// Preemptors per role and pass.
const MAX_PLANS: usize = 32;

/// Feasible nodes that are compared for one preemptor.
const MAX_NODES: usize = 100;

pub(super) struct Plan {
    pub(super) pod: Arc<Pod>,
    pub(super) claim: String,
    pub(super) node: String,
    pub(super) victims: Vec<Arc<Pod>>,
}

/// A bound pod, with what its end would free.
struct Bound<'a> {
    pod: &'a Arc<Pod>,
    requests: Amounts,
    granted: Resources,
    gang: Option<Group>,
}

pub(super) struct Planner<'a> {
    backend: &'a KubeletBackend,
    budgets: Budgets,
    nodes: BTreeMap<&'a str, Vec<Bound<'a>>>,
    gangs: BTreeMap<Group, Vec<Arc<Pod>>>,
    /// The UIDs of terminating pods and of planned victims.
    terminating: BTreeSet<String>,
    /// Earlier preemptors and their nodes.
    nominated: Vec<(Arc<Pod>, String)>,
}

impl<'a> Planner<'a> {
    pub(super) fn new(
        backend: &'a KubeletBackend,
        bound: &'a [Arc<Pod>],
        budgets: Budgets,
    ) -> Self {
        let shared = &backend.shared;
        let (mut nodes, mut gangs) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::<_, Vec<_>>::new());
        let mut terminating = BTreeSet::new();
        for pod in bound {
            let run = shared
                .runs
                .run_of(uid_of(pod))
                .ok()
                .and_then(|(_, info)| info);
            let gang = Group::of(pod).filter(|_| run.as_ref().is_some_and(is_gang_run));
            if pod.metadata.deletion_timestamp.is_some() {
                terminating.insert(uid_of(pod).to_owned());
            } else if let Some(gang) = &gang {
                gangs.entry(gang.clone()).or_default().push(Arc::clone(pod));
            }
            let granted = run.map(|it| it.resources).unwrap_or_default();
            nodes
                .entry(node_of(pod).unwrap_or_default())
                .or_default()
                .push(Bound {
                    pod,
                    requests: requests(pod),
                    granted,
                    gang,
                });
        }
        let mut nominated = backend.nominations.active(shared);
        nominated.retain(|(pod, _)| {
            bound
                .first()
                .is_some_and(|it| shared.role_for(it) == shared.role_for(pod))
        });
        Self {
            backend,
            budgets: budgets.with_owners_of(bound),
            nodes,
            gangs,
            terminating,
            nominated,
        }
    }

    /// The plans for these pods, in their order. A plan has no victims if enough pods are leaving.
    pub(super) fn plans(mut self, preemptors: &[Arc<Pod>]) -> Vec<Plan> {
        let mut skipped_claims = BTreeSet::new();
        let plans = preemptors.iter().filter_map(|pod| {
            let needs = Needs::of(&self.backend.shared, pod)
                .ok()
                .filter(|it| !skipped_claims.contains(&it.claim))?;
            let Some((node, victims)) = self.best_node(pod, &needs) else {
                skipped_claims.insert(needs.claim);
                return None;
            };
            self.budgets.spend(&victims);
            self.terminating
                .extend(victims.iter().map(|it| uid_of(it).to_owned()));
            self.nominated.push((Arc::clone(pod), node.clone()));
            Some(Plan {
                pod: Arc::clone(pod),
                claim: needs.claim,
                node,
                victims,
            })
        });
        plans.take(MAX_PLANS).collect()
    }

    fn best_node(&self, pod: &Pod, needs: &Needs) -> Option<(String, Vec<Arc<Pod>>)> {
        let pending = &self.backend.pending;
        let candidates = pending
            .candidates(pod)
            .filter(|_| pending.over_quota(uid_of(pod)).is_none())?;
        let mut names: Vec<&str> = candidates.iter().map(String::as_str).collect();
        let refused = check(self.backend, uid_of(pod), needs, &names);
        if refused.len() < names.len()
            || refused
                .values()
                .any(|why| matches!(why.code, Some(Code::Busy | Code::NoLeader)))
        {
            return None;
        }
        if depends_on_other_pods(pod) {
            let assumed: Vec<_> = self
                .nominated
                .iter()
                .map(|(pod, node)| bound_to(pod, node))
                .collect();
            let rules = rules_of(&self.backend.shared, pod);
            with_cluster(&self.backend.shared, &assumed, |cluster| {
                let (eligible, _) = cluster.eligible(&rules);
                names.retain(|name| eligible.contains(name));
            });
        }
        let spares_budgets = self.backend.shared.reclaimed.is_replacement(pod);
        let choices = names
            .into_iter()
            .filter_map(|name| Some((name.to_owned(), self.victims_on(name, pod, needs)?)))
            .filter(|(_, victims)| !spares_budgets || self.budgets.cost(victims).0 == 0);
        choices
            .take(MAX_NODES)
            .min_by_key(|(_, victims)| self.budgets.cost(victims))
    }

    fn victims_on(&self, name: &str, pod: &Pod, needs: &Needs) -> Option<Vec<Arc<Pod>>> {
        let (shared, node_pods) = (&self.backend.shared, self.nodes.get(name)?);
        let (node, node_capacity) = pair(shared, &shared.capacity.lock(), name)
            .map(|(node, node_capacity)| (node, node_capacity.clone()))
            .ok()?;
        let ahead = self
            .nominated
            .iter()
            .filter(|(_, node)| node == name)
            .map(|(pod, _)| &**pod);
        let shapes: Vec<_> = ahead
            .clone()
            .chain([pod])
            .map(|pod| demand_of(shared, pod))
            .collect::<Option<_>>()?;
        let ahead: Vec<Amounts> = ahead.map(requests).collect();
        let fits = |victims: &[Arc<Pod>]| {
            let gone = node_pods.iter().filter(|it| {
                self.terminating.contains(uid_of(it.pod))
                    || victims.iter().any(|pod| Arc::ptr_eq(pod, it.pod))
            });
            let requested = |resource: &str| {
                let all = self.backend.usage.lock().requested(name, resource).all;
                let non_terminating = gone
                    .clone()
                    .filter_map(|it| it.requests.get(resource).copied())
                    .fold(all, u64::saturating_sub);
                ahead
                    .iter()
                    .filter_map(|it| it.get(resource).copied())
                    .fold(non_terminating, u64::saturating_add)
            };
            let mut available = node_capacity.available.clone();
            gone.clone().for_each(|it| available.add(&it.granted));
            needs.admit(&node, &node_capacity.agent, requested).is_ok()
                && shapes.iter().all(|shape| {
                    fit_on(shape, &available, node_capacity.agent.topology.as_deref())
                        .is_ok_and(|part| available.subtract(&part).is_ok())
                })
        };
        let mut seen = BTreeSet::new();
        let units = node_pods
            .iter()
            .filter(|it| !self.terminating.contains(uid_of(it.pod)))
            .filter_map(|it| match &it.gang {
                Some(gang) => self
                    .gangs
                    .get(gang)
                    .filter(|_| seen.insert(gang))
                    .map(Vec::as_slice),
                None => Some(std::slice::from_ref(it.pod)),
            });
        let lower = units.filter(|unit| {
            unit.iter()
                .all(|it| self.budgets.rank(it).0 < priority(pod))
        });
        select(lower.collect(), &self.budgets, fits)
    }
}
