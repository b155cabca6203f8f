//! Composes the state that the framework's loops share. Each part has its own locks and private
//! fields; the methods here are the queries that span several parts.
//!
//! State that only one mode needs is in its backend.

mod grants;
mod nodes;
mod policy;
mod requests;
mod runs;

use std::sync::{Arc, OnceLock};

use k8s_openapi::api::core::v1::{ObjectReference, Pod};
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceSlice};
use kube::runtime::events::{Event, EventType, Recorder, Reporter};
use kube::runtime::reflector::Store;
use kube::{Api, Client, Resource as _};
use mete_sdk::model::{ClaimId, DeviceWant};
use mete_sdk::{Events, PreemptionCost, RunId, RunInfo, Session, Shape, TaskId};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::watch;

use self::grants::Grants;
use self::nodes::OwnNodes;
pub(crate) use self::policy::PodPolicy;
pub(crate) use self::requests::Request;
use self::requests::Requests;
use self::runs::Runs;
use crate::capacity::{CapacityView, node_of_run};
use crate::config::{Config, Mode};
use crate::disruption::Budgets;
use crate::error::Error;
use crate::manifests::SYSTEM_NAMESPACE;
use crate::owners::{Owners, queue_of};
use crate::placement::Watched;
use crate::pod::fields::{ATTEMPT, is_waiting, namespace_and_name, node_of};
use crate::pod::{Obstacle, resource_of};
use crate::pod_cache::PodStore;
use crate::reclaimed::Reclaimed;
use crate::roles::Roles;
use crate::units::is_gpu_resource;
use crate::work_queue::WorkQueue;

/// The API server rejects an event with a longer note.
const MAX_NOTE_LEN: usize = 1024;

/// The watched DRA objects.
#[derive(Debug)]
pub(crate) struct DraStores {
    pub(crate) claims: Store<ResourceClaim>,
    pub(crate) classes: Store<DeviceClass>,
    pub(crate) slices: Store<ResourceSlice>,
}

pub(crate) struct Shared {
    pub(crate) config: Config,
    pub(crate) client: Client,
    pub(crate) policy: Arc<dyn PodPolicy>,
    pub(crate) session: Session,
    pub(crate) pods: PodStore,
    pub(crate) queue: WorkQueue,
    pub(crate) runs: Runs,
    pub(crate) nodes: OwnNodes,
    pub(crate) capacity: CapacityView,
    pub(crate) requests: Requests,
    pub(crate) grants: Grants,
    /// The disruption budgets as last listed.
    pub(crate) budgets: Mutex<Budgets>,
    pub(crate) reclaimed: Reclaimed,
    pub(crate) roles: Roles,
    pub(crate) owners: Owners,
    /// Nodes and namespaces, once they are listed.
    pub(crate) watched: OnceLock<Watched>,
    pub(crate) dra: OnceLock<DraStores>,
    recorder: Recorder,
    ready: watch::Sender<bool>,
}

impl Shared {
    /// Opens the broker session.
    pub(crate) fn open(
        config: Config,
        client: Client,
        policy: Arc<dyn PodPolicy>,
    ) -> Result<(Arc<Self>, Events), Error> {
        let (session, events) = Session::open_with_waiting(config.session.clone())?;
        let reporter = Reporter {
            controller: "mete".to_owned(),
            instance: Some(config.session.name.clone()),
        };
        let shared = Self {
            pods: PodStore::default(),
            queue: WorkQueue::default(),
            runs: Runs::new(session.clone()),
            nodes: OwnNodes::default(),
            capacity: CapacityView::default(),
            requests: Requests::default(),
            grants: Grants::new(),
            budgets: Mutex::default(),
            reclaimed: Reclaimed::default(),
            roles: Roles::default(),
            owners: Owners::default(),
            watched: OnceLock::new(),
            dra: OnceLock::new(),
            recorder: Recorder::new(client.clone(), reporter),
            ready: watch::Sender::new(false),
            config,
            client,
            policy,
            session,
        };
        Ok((Arc::new(shared), events))
    }

    /// Pods of a namespace.
    pub(crate) fn pods_in(&self, namespace: &str) -> Api<Pod> {
        Api::namespaced(self.client.clone(), namespace)
    }

    pub(crate) fn default_role(&self) -> &str {
        self.config.session.roles.first().map_or("", String::as_str)
    }

    /// The role that is charged for a pod.
    pub(crate) fn role_for(&self, pod: &Pod) -> &str {
        let uses_default = self.policy.uses_default_role(&self.config, pod);
        let namespace = namespace_and_name(pod).0;
        let queued =
            queue_of(&self.config, pod).and_then(|it| self.config.queue_role(namespace, it));
        queued
            .or_else(|| self.config.mapped_role(namespace))
            .filter(|_| !uses_default)
            .unwrap_or(self.default_role())
    }

    /// Whether a pod is pending for the scheduler that calls the extender.
    pub(crate) fn is_ours(&self, pod: &Pod) -> bool {
        is_waiting(pod) && self.config.schedules(pod)
    }

    /// The resources that a pod asks for.
    pub(crate) fn shape_of(&self, pod: &Pod) -> Result<Shape, Obstacle> {
        self.policy.shape_of(&self.config, pod)
    }

    /// The cost to state for a pod whose run counts against `claim`.
    pub(crate) fn cost_of(&self, pod: &Pod, claim: Option<&ClaimId>) -> PreemptionCost {
        self.budgets.lock().preemption_cost(pod, claim)
    }

    /// The newest run of a pod on one of our nodes, even if it has ended.
    pub(crate) fn newest_run(&self, uid: &str) -> Option<RunId> {
        let recorded = Some(self.runs.attempt(uid));
        let attempt = recorded.filter(|attempt| *attempt > 0).or_else(|| {
            let pod = self.pods.get(uid)?;
            node_of(&pod).filter(|node| self.nodes.contains(node))?;
            let annotations = pod.metadata.annotations.as_ref();
            let annotated =
                annotations.and_then(|annotations| annotations.get(ATTEMPT)?.parse().ok());
            Some(annotated.unwrap_or(1))
        });
        Some(RunId::new(TaskId::new(uid).ok()?, attempt?))
    }

    /// A pod's newest run, until its end is acknowledged.
    fn unacknowledged_run(&self, uid: &str) -> Option<RunInfo> {
        self.session.unacknowledged_run(&self.newest_run(uid)?)
    }

    /// Whether a pod's run has ended and its end is not yet acknowledged.
    pub(crate) fn is_ending(&self, uid: &str) -> bool {
        let info = self.unacknowledged_run(uid);
        info.is_some_and(|info| info.phase.is_terminal())
    }

    /// The node that a pod is bound to, if it is ours. The pod's run proves that even while the
    /// Node object is missing.
    pub(crate) fn own_node_of<'a>(&self, pod: &'a Pod) -> Option<&'a str> {
        let of_run = || node_of_run(&self.unacknowledged_run(pod.metadata.uid.as_deref()?)?);
        node_of(pod).filter(|node| self.nodes.contains(node) || of_run().as_deref() == Some(node))
    }

    /// The current address of a run's agent, which can change when the agent restarts.
    pub(crate) fn agent_address(&self, info: &RunInfo) -> String {
        let node = node_of_run(info).unwrap_or_default();
        let capacity = self.capacity.lock();
        let current = capacity.nodes().get(&node);
        let current = current.map(|node_capacity| node_capacity.agent.node_address.clone());
        current.unwrap_or_else(|| info.node_address.clone())
    }

    /// Publishes an event for a pod in the background. Repeats are aggregated.
    pub(crate) fn publish_event(&self, pod: &Pod, event: (&str, &str), is_warning: bool) {
        self.publish_on(pod.object_ref(&()), event, is_warning);
    }

    /// The same for any object.
    pub(crate) fn publish_on(
        &self,
        object: ObjectReference,
        (reason, text): (&str, &str),
        is_warning: bool,
    ) {
        let event = Event {
            type_: match is_warning {
                true => EventType::Warning,
                false => EventType::Normal,
            },
            reason: reason.to_owned(),
            note: text
                .get(..text.floor_char_boundary(MAX_NOTE_LEN))
                .map(str::to_owned),
            action: reason.to_owned(),
            secondary: None,
        };
        let recorder = self.recorder.clone();
        mete_client::spawn(async move {
            if let Err(error) = recorder.publish(&event, &object).await {
                tracing::debug!(%error, reason = event.reason, "cannot publish an event");
            }
        });
    }

    /// Whether a request is for an extended resource that only Kubernetes counts. Under GPU quota no
    /// GPU is, so a pod waits until the ledger has it.
    pub(crate) fn is_advertised(&self, want: &DeviceWant) -> bool {
        self.policy.is_advertised(&want.class)
            && !self.capacity.lock().provides(&want.class)
            && !(self.config.enforces_gpus() && is_gpu_resource(&resource_of(&want.class)))
    }

    /// Makes an object's owner the installation's namespace, so that uninstalling deletes it.
    pub(crate) fn owned(&self, mut object: Value) -> Value {
        let watched = self
            .watched
            .get()
            .filter(|_| self.config.mode == Mode::Kubelet);
        if let Some(uid) = watched.and_then(|it| it.uid_of(SYSTEM_NAMESPACE)) {
            let owner = json!({ "apiVersion": "v1", "kind": "Namespace", "name": SYSTEM_NAMESPACE, "uid": uid });
            object["metadata"]["ownerReferences"] = json!([owner]);
        }
        object
    }

    /// Marks the framework as ready if runs and pods are loaded. Called after a pass over the
    /// nodes.
    pub(crate) fn mark_ready(&self) {
        if self.runs.is_loaded() && self.pods.lock().is_complete() {
            self.ready.send_replace(true);
        }
    }

    /// Whether the scheduler can be answered. Earlier, one of our nodes may look foreign.
    pub(crate) fn is_ready(&self) -> bool {
        *self.ready.borrow()
    }

    pub(crate) async fn until_ready(&self) {
        let _sender_outlives_this = self.ready.subscribe().wait_for(|it| *it).await.is_err();
    }
}
