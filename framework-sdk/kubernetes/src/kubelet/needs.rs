//! What a pending pod needs of a node, and the checks of a node against that.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, Pod};
use mete_proto::kubelet::NRI_LABEL;
use mete_sdk::model::constraints::TAINT;
use mete_sdk::{Code, FreeAgent, Shape};

use super::admission::{Amounts, CPU, MEMORY, PODS, Usage, allocatable, insufficient, requests};
use crate::demand::current_request;
use crate::dra::{bridged, demand_of, own_shape};
use crate::error::Refusal;
use crate::pod::resource_of;
use crate::shared::Shared;
use crate::util::PREFIX;

#[derive(Debug)]
pub(super) struct Needs {
    /// The name of the pod's claim.
    pub(super) claim: String,
    /// What the ledger counts, without the devices that the scheduler chooses.
    pub(super) shape: Shape,
    /// What the kubelet counts.
    pub(super) requests: Amounts,
    /// Extended resources that DRA provides on nodes that do not have them.
    from_dra: Vec<String>,
    tolerated_taints: BTreeSet<String>,
}

impl Needs {
    pub(super) fn of(shared: &Shared, pod: &Pod) -> Result<Self, Refusal> {
        let shape = own_shape(shared, pod).map_err(|why| Refusal::new(Code::Invalid, why))?;
        let demand = demand_of(shared, pod);
        let request = current_request(shared, pod, demand.as_ref().unwrap_or(&shape));
        let taints = request.rules.tolerated_agent_taints().into_iter();
        Ok(Self {
            tolerated_taints: taints.map(str::to_owned).collect(),
            claim: request.id,
            shape,
            requests: requests(pod),
            from_dra: bridged(shared, pod)
                .iter()
                .map(|it| resource_of(&it.class))
                .collect(),
        })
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
                let devices = wants.flat_map(|want| {
                    agent
                        .devices
                        .iter()
                        .filter(|it| it.class.is_within(&want.class))
                });
                amount.max(devices.map(|_| 1).sum())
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
        if self.admit(node, agent, |_| 0).is_err() {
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
