//! Decides whether pods fit on some nodes and under their role's limits once victims have left.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use mete_sdk::model::quota::{Charge, Kind};
use mete_sdk::{FreeAgent, Resources};

use crate::kubelet::KubeletBackend;
use crate::kubelet::admission::Amounts;
use crate::kubelet::filter::pair;
use crate::kubelet::needs::Needs;
use crate::pod::fields::uid_of;

/// A bound pod, with what its end would free.
pub(super) struct Bound<'a> {
    pub(super) node: &'a str,
    pub(super) requests: Amounts,
    pub(super) granted: Resources,
}

/// A pod that needs a node.
pub(super) struct Seeker<'a> {
    pub(super) pod: &'a Arc<Pod>,
    pub(super) needs: &'a Needs,
    pub(super) claim: &'a str,
    /// Its nodes, each with how many pods of its claim may go there.
    pub(super) nodes: BTreeMap<&'a str, u64>,
}

/// One role's view of the cluster.
pub(super) struct Room<'a> {
    backend: &'a KubeletBackend,
    headroom: BTreeMap<Kind, i128>,
    /// By UID.
    pub(super) bound: HashMap<&'a str, Bound<'a>>,
    /// Terminating pods and planned victims.
    pub(super) leaving: Vec<Arc<Pod>>,
    /// Earlier preemptors and their nodes.
    pub(super) nominated: Vec<(Arc<Pod>, String, Needs)>,
}

/// A node as it would be.
struct Outlook<'a> {
    node: Arc<Node>,
    agent: Arc<FreeAgent>,
    available: Resources,
    gone: Vec<&'a Amounts>,
    added: Vec<&'a Needs>,
}

impl<'a> Room<'a> {
    pub(super) fn new(backend: &'a KubeletBackend, role: &str) -> Self {
        let headroom = backend.shared.roles.headroom(role);
        Self {
            backend,
            headroom,
            bound: HashMap::new(),
            leaving: Vec::new(),
            nominated: Vec::new(),
        }
    }

    pub(super) fn nominate(&mut self, (pod, node): (Arc<Pod>, String)) {
        if let Ok(needs) = Needs::of(&self.backend.shared, &pod) {
            self.nominated.push((pod, node, needs));
        }
    }

    /// Whether these pods and the nominated ones need more than a limit leaves now.
    pub(super) fn exceeds_limit(&self, needs: &[&Needs]) -> bool {
        !self.is_within_limits(needs.iter().copied(), &[])
    }

    fn is_within_limits<'n>(
        &'n self,
        needs: impl Iterator<Item = &'n Needs> + Clone,
        gone: &[&Bound<'_>],
    ) -> bool {
        let freed = gone.iter().filter(|_| !self.headroom.is_empty());
        let freed = Vec::from_iter(freed.map(|it| Charge::of(&it.granted)));
        let needs = needs.chain(self.nominated.iter().map(|it| &it.2));
        self.headroom.iter().all(|(kind, left)| {
            let wanted: i128 = needs
                .clone()
                .map(|it| i128::from(it.charge.get(kind)))
                .sum();
            let freed: i128 = freed.iter().map(|it| i128::from(it.get(kind))).sum();
            wanted == 0 || wanted <= left + freed
        })
    }

    /// A node without the pods that are `gone`, and with those that are nominated for it.
    fn outlook<'s>(&'s self, name: &str, gone: &[&'s Bound<'_>]) -> Option<Outlook<'s>> {
        let shared = &self.backend.shared;
        let mut outlook = pair(shared, &shared.capacity.lock(), name)
            .ok()
            .map(|(node, it)| Outlook {
                node,
                agent: Arc::clone(&it.agent),
                available: it.available.clone(),
                gone: Vec::new(),
                added: Vec::new(),
            })?;
        for pod in gone.iter().filter(|it| it.node == name) {
            outlook.available.add(&pod.granted);
            outlook.gone.push(&pod.requests);
        }
        let mut ahead = self.nominated.iter().filter(|it| it.1 == name);
        ahead
            .all(|it| self.add(name, &mut outlook, &it.2))
            .then_some(outlook)
    }

    /// Puts a pod on a node, if both the kubelet and the ledger would have room for it.
    fn add<'s>(&self, name: &str, outlook: &mut Outlook<'s>, needs: &'s Needs) -> bool {
        let requested = |resource: &str| {
            let all = self.backend.usage.lock().requested(name, resource).all;
            let staying = outlook
                .gone
                .iter()
                .filter_map(|it| it.get(resource).copied())
                .fold(all, u64::saturating_sub);
            outlook
                .added
                .iter()
                .filter_map(|it| it.requests.get(resource).copied())
                .fold(staying, u64::saturating_add)
        };
        let fits = needs
            .admit(&outlook.node, &outlook.agent, requested)
            .is_ok()
            && needs
                .fit(&outlook.available, &outlook.agent, true)
                .is_ok_and(|part| outlook.available.subtract(&part).is_ok());
        outlook.added.extend(fits.then_some(needs));
        fits
    }

    /// Puts each seeker on the first of `nodes` that would have room without `victims`.
    pub(super) fn place(
        &self,
        seekers: &[Seeker<'_>],
        nodes: &BTreeSet<&str>,
        victims: &[Arc<Pod>],
    ) -> Option<Vec<(Arc<Pod>, String)>> {
        let gone = Vec::from_iter(
            self.leaving
                .iter()
                .chain(victims)
                .filter_map(|it| self.bound.get(uid_of(it))),
        );
        if !self.is_within_limits(seekers.iter().map(|it| it.needs), &gone) {
            return None;
        }
        let mut outlooks = BTreeMap::new();
        let places = seekers.iter().map(|seeker| {
            let node = nodes.iter().find(|name| {
                let Some(max) = seeker.nodes.get(**name) else {
                    return false;
                };
                let outlook = outlooks
                    .entry(**name)
                    .or_insert_with(|| Some((self.outlook(name, &gone)?, BTreeMap::new())));
                outlook.as_mut().is_some_and(|(outlook, counts)| {
                    let count: &mut u64 = counts.entry(seeker.claim).or_default();
                    let fits = *count < *max && self.add(name, outlook, seeker.needs);
                    *count += u64::from(fits);
                    fits
                })
            })?;
            Some((Arc::clone(seeker.pod), (*node).to_owned()))
        });
        places.collect()
    }
}
