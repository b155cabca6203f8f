//! The agents that are paired with a kubelet, including those that take no new tasks. The view of
//! free resources omits these, but their kubelets still run pods.

use std::collections::HashMap;
use std::sync::Arc;

use mete_proto::admin::v1::admin_service_client::AdminServiceClient;
use mete_proto::admin::v1::object::Object;
use mete_proto::admin::v1::{Kind, ListRequest, Node};
use mete_proto::kubelet::NODE_LABEL;
use mete_sdk::{Resources, Spot};
use parking_lot::Mutex;
use tonic::Status;
use tonic::transport::Channel;

/// The masters' records of paired agents, by Node name.
#[derive(Debug, Default)]
pub(crate) struct PairedAgents(Mutex<Option<HashMap<String, Arc<Node>>>>);

impl PairedAgents {
    pub(crate) fn is_listed(&self) -> bool {
        self.0.lock().is_some()
    }

    pub(crate) fn get(&self, node: &str) -> Option<Arc<Node>> {
        self.0.lock().as_ref()?.get(node).cloned()
    }

    /// The spot for a grant on a Node, whether or not the resources are free.
    pub(crate) fn spot(&self, node: &str, resources: Resources) -> Option<Spot> {
        let agent = self.get(node)?;
        Some(Spot {
            agent: agent.agent_id.parse().ok()?,
            node: agent.name.clone(),
            node_address: agent.node_address.clone(),
            topology_epoch: agent.topology_epoch,
            resources,
        })
    }

    /// Lists the agents again. Of several with one Node, the one that registered last counts.
    pub(super) async fn refresh(
        &self,
        masters: &mut AdminServiceClient<Channel>,
        task_usage: bool,
    ) -> Result<(), Status> {
        let mut request = ListRequest {
            kind: Kind::Node.into(),
            // A follower would answer without the usage.
            local: !task_usage,
            task_usage,
            ..ListRequest::default()
        };
        let mut agents = Vec::new();
        loop {
            let page = masters.list(request.clone()).await?.into_inner();
            agents.extend(page.objects.into_iter().filter_map(|row| match row.object {
                Some(Object::Node(agent)) if agent.state != "gone" => Some(agent),
                _ => None,
            }));
            if page.next_page_token.is_empty() {
                break;
            }
            request.page_token = page.next_page_token;
        }
        agents.sort_by_key(|agent| agent.admitted_ms);
        let paired = agents
            .into_iter()
            .filter_map(|agent| Some((agent.labels.get(NODE_LABEL)?.clone(), Arc::from(agent))));
        *self.0.lock() = Some(paired.collect());
        Ok(())
    }
}
