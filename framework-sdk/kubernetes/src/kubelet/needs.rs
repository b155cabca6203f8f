//! What a pending pod needs of a node, and the checks of a node against that.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, Pod};
use mete_proto::kubelet::NRI_LABEL;
use mete_sdk::model::constraints::TAINT;
use mete_sdk::model::quota::Charge;
use mete_sdk::model::{DeviceWant, Miss, fit_on};
use mete_sdk::{Code, FreeAgent, Resources, Shape};

use super::admission::{Amounts, CPU, MEMORY, PODS, Usage, allocatable, insufficient, requests};
use crate::demand::current_request;
use crate::dra::{bridged, claimed_devices, own_shape, requested_shape, sources_of};
use crate::error::Refusal;
use crate::pod::resource_of;
use crate::shared::Shared;
use crate::units::{self, Sources, Unit, source_of, translate};
use crate::util::PREFIX;
use crate::workload;

#[derive(Debug)]
pub(super) struct Needs {
    /// The name of the pod's claim.
    pub(super) claim: String,
    /// What the ledger counts, without the devices that the scheduler chooses. What its extended
    /// resources are in the ledger depends on the node.
    shape: Shape,
    sources: Sources,
    /// The devices that the scheduler chooses.
    claimed: Vec<DeviceWant>,
    /// What the role's limits count.
    pub(super) charge: Charge,
    /// What the kubelet counts.
    pub(super) requests: Amounts,
    /// Extended resources that DRA provides on nodes that do not have them.
    from_dra: Vec<String>,
    tolerated_taints: BTreeSet<String>,
}

impl Needs {
    pub(super) fn of(shared: &Shared, pod: &Pod) -> Result<Self, Refusal> {
        workload::check(shared, pod)?;
        let invalid = |why| Refusal::new(Code::Invalid, why);
        let shape = requested_shape(shared, pod).map_err(invalid)?;
        let claimed = claimed_devices(shared, pod).unwrap_or_default();
        let mut demand = own_shape(shared, pod).map_err(invalid)?;
        units::add(claimed.clone(), &mut demand);
        let request = current_request(shared, pod, &demand);
        let taints = request.rules.tolerated_agent_taints().into_iter();
        Ok(Self {
            tolerated_taints: taints.map(str::to_owned).collect(),
            claim: request.id,
            shape,
            sources: sources_of(shared, pod),
            claimed,
            charge: Charge::of_shape(&demand),
            requests: requests(pod),
            from_dra: bridged(shared, pod)
                .iter()
                .map(|it| resource_of(&it.class))
                .collect(),
        })
    }

    /// What the pod would get of a node's `free` resources. Unless `with_claims`, that leaves out the
    /// devices that the scheduler has found free itself.
    pub(super) fn fit(
        &self,
        free: &Resources,
        agent: &FreeAgent,
        with_claims: bool,
    ) -> Result<Resources, Miss> {
        let topology = agent.topology.as_deref();
        if self.shape.devices.is_empty() && (self.claimed.is_empty() || !with_claims) {
            return fit_on(&self.shape, free, topology);
        }
        let mut shape = translate(self.shape.clone(), &Unit::all(&agent.devices));
        units::add(
            self.claimed.iter().filter(|_| with_claims).cloned(),
            &mut shape,
        );
        let mut free = free.clone();
        self.sources.narrow(&mut free, &agent.devices);
        fit_on(&shape, &free, topology)
    }

    /// Whether a scheduler chooses GPUs of a vendor's driver for the pod.
    pub(super) fn uses_driver(&self) -> bool {
        self.sources
            .names
            .iter()
            .any(|it| crate::dra::gpus::driver_of(it).is_some())
    }

    /// Checks everything except the ledger's free resources. `requested` is what other pods on the
    /// node request of a resource.
    pub(super) fn admit(
        &self,
        node: &Node,
        agent: &FreeAgent,
        requested: impl Fn(&str) -> u64,
    ) -> Result<(), Refusal> {
        let mut taints = agent.labels.keys().filter_map(|it| it.strip_prefix(TAINT));
        let tolerates = |taint: &str| self.tolerated_taints.contains(taint);
        if let Some(taint) = taints.find(|it| !tolerates(it) && !tolerates("*")) {
            let why = format!("the pod does not tolerate the agent's taint {PREFIX}{taint}");
            return Err(Refusal::new(Code::Tainted, why));
        }
        if self.shape.cores > 0 && !agent.labels.contains_key(NRI_LABEL) {
            let why = "exclusive cores need NRI in the node's container runtime; enable it, or \
                       annotate the pod with mete/exclusive-cores=\"\"";
            return Err(Refusal::new(Code::Unsupported, why));
        }
        let short = self.requests.iter().find(|(resource, amount)| {
            requested(resource).saturating_add(**amount) > self.limit(node, agent, resource)
        });
        short.map_or(Ok(()), |(resource, _)| Err(insufficient(resource)))
    }

    /// How much of a resource all pods of a node may request.
    fn limit(&self, node: &Node, agent: &FreeAgent, resource: &str) -> u64 {
        match allocatable(node, resource) {
            None | Some(0) if self.from_dra.iter().any(|it| it == resource) => u64::MAX,
            None => 0,
            Some(amount) => {
                // The Node's count of the agent's devices leaves out those that tasks hold or held
                // a moment ago.
                let wants = self
                    .shape
                    .devices
                    .iter()
                    .filter(|it| resource_of(&it.class) == resource);
                let own = agent.devices.iter().filter(|it| !it.id.is_pod_only());
                let devices = wants.flat_map(|want| {
                    own.clone().filter(|it| {
                        it.class.is_within(&want.class) || source_of(it) == Some(resource)
                    })
                });
                let units = devices.filter_map(|it| Unit::of([it]));
                amount.max(units.map(|it| u64::from(it.slices)).sum())
            }
        }
    }

    /// The maximum number of such pods that the kubelet would admit after preemption.
    pub(super) fn slots(&self, node: &Node, agent: &FreeAgent, usage: &Usage) -> u64 {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let fitting = |resource: &str| {
            let left = self
                .limit(node, agent, resource)
                .saturating_sub(usage.requested(name, resource).non_terminating);
            let each = self.requests.get(resource);
            each.and_then(|each| left.checked_div(*each))
                .unwrap_or(u64::MAX)
        };
        let is_selected = self
            .sources
            .nodes
            .as_ref()
            .is_none_or(|it| it.contains(name));
        if !is_selected || self.admit(node, agent, |_| 0).is_err() {
            return 0;
        }
        // The masters do not count these, so they free them only by chance.
        let is_device = |resource: &str| {
            self.shape
                .devices
                .iter()
                .any(|it| resource_of(&it.class) == resource)
        };
        let extended = self
            .requests
            .keys()
            .filter(|it| it.contains('/') && !is_device(it));
        // If CPU or memory run out first, further victims are pods, which also free pod slots.
        let pod_slots = match fitting(CPU).min(fitting(MEMORY)) <= fitting(PODS) {
            true => self.limit(node, agent, PODS),
            false => fitting(PODS),
        };
        extended.map(|it| fitting(it)).fold(pod_slots, u64::min)
    }
}
