//! Finds nodes and victims for one preemptor after another, on a snapshot of one role's pods.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use mete_sdk::Code;

use super::room::{Bound, Room, Seeker};
use super::victims::select;
use crate::disruption::{Budgets, priority};
use crate::kubelet::KubeletBackend;
use crate::kubelet::admission::requests;
use crate::kubelet::assumed::{bound_to, depends_on_other_pods, rules_of, with_cluster};
use crate::kubelet::filter::check;
use crate::kubelet::gang::{Member, domain_of, is_gang_run};
use crate::kubelet::needs::Needs;
use crate::pod::fields::{node_of, uid_of};
use crate::pod_group::Group;

/// Preemptors per role and pass.
const MAX_PLANS: usize = 32;
/// Feasible nodes or racks that are compared for one preemptor.
const MAX_CHOICES: usize = 100;

/// What needs room all at once.
#[derive(Clone)]
pub(super) enum Preemptor {
    Pod(Arc<Pod>),
    Gang(Arc<[Member]>),
}

impl Preemptor {
    pub(super) fn pods(&self) -> Vec<&Arc<Pod>> {
        match self {
            Self::Pod(pod) => vec![pod],
            Self::Gang(members) => members.iter().map(|it| &it.pod).collect(),
        }
    }

    /// That of its least important pod.
    pub(super) fn priority(&self) -> i32 {
        self.pods()
            .into_iter()
            .map(|it| priority(it))
            .min()
            .unwrap_or(i32::MIN)
    }
}

pub(super) struct Plan {
    /// The preemptor's pods, with their nodes.
    pub(super) places: Vec<(Arc<Pod>, String)>,
    pub(super) claim: String,
    pub(super) victims: Vec<Arc<Pod>>,
}

pub(super) struct Planner<'a> {
    backend: &'a KubeletBackend,
    budgets: Budgets,
    /// The pods that end together: a gang's minimum, or a single one.
    units: Vec<Vec<Arc<Pod>>>,
    room: Room<'a>,
}

impl<'a> Planner<'a> {
    pub(super) fn new(
        backend: &'a KubeletBackend,
        role: &str,
        bound: &'a [Arc<Pod>],
        budgets: Budgets,
    ) -> Self {
        let shared = &backend.shared;
        let (mut units, mut gangs) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
        let mut room = Room::new(backend, role);
        for pod in bound {
            let run = shared
                .runs
                .run_of(uid_of(pod))
                .ok()
                .and_then(|(_, info)| info);
            let gang = Group::of(pod).filter(|_| run.as_ref().is_some_and(is_gang_run));
            let granted = run.map(|it| it.resources).unwrap_or_default();
            let node = node_of(pod).unwrap_or_default();
            room.bound.insert(
                uid_of(pod),
                Bound {
                    node,
                    requests: requests(pod),
                    granted,
                },
            );
            match gang {
                _ if pod.metadata.deletion_timestamp.is_some() => {
                    room.leaving.push(Arc::clone(pod))
                }
                Some(gang) => gangs.entry(gang).or_default().push(Arc::clone(pod)),
                None => units.push(vec![Arc::clone(pod)]),
            }
        }
        units.extend(gangs.into_values());
        let nominated = backend.nominations.active(shared).into_iter();
        nominated
            .filter(|(pod, _)| shared.role_for(pod) == role)
            .for_each(|it| room.nominate(it));
        Self {
            backend,
            budgets: budgets.with_owners_of(bound),
            units,
            room,
        }
    }

    /// The plans for these, in their order. A plan has no victims if enough pods are leaving.
    pub(super) fn plans(mut self, preemptors: &[Preemptor]) -> Vec<Plan> {
        let mut skipped_claims = BTreeSet::new();
        let plans = preemptors.iter().filter_map(|preemptor| {
            let plan = match preemptor {
                Preemptor::Gang(members) => self.for_gang(members, preemptor.priority())?,
                Preemptor::Pod(pod) => {
                    let needs = Needs::of(&self.backend.shared, pod).ok();
                    let needs = needs.filter(|it| !skipped_claims.contains(&it.claim))?;
                    let plan = self.for_pod(pod, &needs);
                    skipped_claims.extend(plan.is_none().then_some(needs.claim));
                    plan?
                }
            };
            self.budgets.spend(&plan.victims);
            let is_victim = |pod: &Arc<Pod>| plan.victims.iter().any(|it| Arc::ptr_eq(it, pod));
            self.units.retain(|unit| !unit.iter().any(is_victim));
            self.room.leaving.extend_from_slice(&plan.victims);
            plan.places
                .iter()
                .for_each(|it| self.room.nominate(it.clone()));
            Some(plan)
        });
        plans.take(MAX_PLANS).collect()
    }

    fn for_pod(&self, pod: &Arc<Pod>, needs: &Needs) -> Option<Plan> {
        let (shared, pending) = (&self.backend.shared, &self.backend.pending);
        let candidates = pending.candidates(pod)?;
        let mut names: Vec<&str> = candidates.iter().map(String::as_str).collect();
        let (refused, is_limited) = (
            check(self.backend, uid_of(pod), needs, &names),
            self.room.exceeds_limit(&[needs]),
        );
        // Victims do not help against any other rule of quota.
        let is_in_vain = refused.len() < names.len() || pending.over_quota(uid_of(pod)).is_some();
        let is_unknown = refused
            .values()
            .any(|why| matches!(why.code, Some(Code::Busy | Code::NoLeader)));
        if is_unknown || is_in_vain && !is_limited {
            return None;
        }
        if depends_on_other_pods(pod) {
            let assumed = Vec::from_iter(
                self.room
                    .nominated
                    .iter()
                    .map(|(pod, node, _)| bound_to(pod, node)),
            );
            let rules = rules_of(shared, pod);
            with_cluster(shared, &assumed, |cluster| {
                let (eligible, _) = cluster.eligible(&rules);
                names.retain(|name| eligible.contains(name));
            });
        }
        let seeker = Seeker {
            pod,
            needs,
            claim: &needs.claim,
            nodes: names.iter().map(|it| (*it, 1)).collect(),
        };
        let domains = names.chunks(if is_limited { usize::MAX } else { 1 });
        self.cheapest(
            &[seeker],
            priority(pod),
            domains.map(|it| it.iter().copied().collect()),
        )
    }

    fn for_gang(&self, members: &[Member], priority: i32) -> Option<Plan> {
        let seekers = members.iter().map(|member| {
            // Pods with a host port or anti-affinity are assumed to need a node each.
            let rules = rules_of(&self.backend.shared, &member.pod);
            let max = if rules.may_conflict() { 1 } else { u64::MAX };
            let nodes = member
                .nodes
                .iter()
                .map(|(node, slots)| (&**node, max.min(*slots)));
            Seeker {
                pod: &member.pod,
                needs: &member.needs,
                claim: &member.claim,
                nodes: nodes.collect(),
            }
        });
        let label = members.iter().find_map(|it| it.topology.required_label());
        let mut domains = BTreeMap::<_, BTreeSet<&str>>::new();
        for node in members.iter().flat_map(|it| it.nodes.keys()) {
            let capacity = self.backend.shared.capacity.lock();
            let domain =
                label.map(|label| domain_of(&capacity.nodes().get(node)?.agent, label).cloned());
            if domain != Some(None) {
                domains.entry(domain).or_default().insert(node);
            }
        }
        self.cheapest(&Vec::from_iter(seekers), priority, domains.into_values())
    }

    /// The cheapest plan that puts all seekers on the nodes of one domain.
    fn cheapest<'n>(
        &self,
        seekers: &[Seeker<'_>],
        priority: i32,
        domains: impl Iterator<Item = BTreeSet<&'n str>>,
    ) -> Option<Plan> {
        let first = seekers.first()?;
        // Under a limit, a victim helps wherever it runs.
        let is_limited = self
            .room
            .exceeds_limit(&Vec::from_iter(seekers.iter().map(|it| it.needs)));
        let lower = self
            .units
            .iter()
            .filter(|unit| unit.iter().all(|it| self.budgets.rank(it).0 < priority));
        let lower = Vec::from_iter(lower.map(Vec::as_slice));
        let spares_budgets = self.backend.shared.reclaimed.is_replacement(first.pod);
        let choices = domains.filter_map(|nodes| {
            let is_there = |pod: &Arc<Pod>| node_of(pod).is_some_and(|it| nodes.contains(it));
            let units = lower
                .iter()
                .filter(|unit| is_limited || unit.iter().any(is_there));
            let place = |victims: &[Arc<Pod>]| self.room.place(seekers, &nodes, victims);
            let victims = select(units.copied().collect(), &self.budgets, |it| {
                place(it).is_some()
            })?;
            Some(Plan {
                places: place(&victims)?,
                claim: first.claim.to_owned(),
                victims,
            })
        });
        let choices = choices.filter(|it| !spares_budgets || self.budgets.cost(&it.victims).0 == 0);
        choices
            .take(MAX_CHOICES)
            .min_by_key(|it| self.budgets.cost(&it.victims))
    }
}
