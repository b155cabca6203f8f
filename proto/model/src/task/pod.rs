//! The Kubernetes pod that a run stands for.

use std::collections::BTreeMap;

use crate::device::DeviceId;

/// What an agent must know of a pod. Agents cannot read the API server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct PodDetails {
    /// The pod's name.
    pub name: Option<String>,
    /// Its namespace.
    pub namespace: Option<String>,
    /// The kubelet's UID of the pod, if that is not the task's id: a static pod and its mirror pod
    /// have different UIDs.
    pub uid: Option<String>,
    /// How the node's DNS settings join the container group's.
    pub dns: Option<DnsPolicy>,
    /// The pod's values of [`Self::ANNOTATIONS`].
    pub annotations: BTreeMap<String, String>,
    /// The devices that the scheduler allocated to its ResourceClaims.
    pub devices: BTreeMap<DeviceId, ClaimedDevice>,
    /// In place of a pod, the GPUs that Kubernetes advertises on the node.
    pub gpus: Vec<KubeletGpus>,
}

/// GPUs of one kind that Kubernetes advertises on a node. Its agent lists them while the run lasts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct KubeletGpus {
    /// The extended resource or the DRA driver.
    pub resource: String,
    /// The product name; empty if unknown.
    pub product: String,
    /// How many there are.
    pub count: u32,
    /// The time slices of each; 0 means 1.
    pub slices: u32,
    /// Whether they count as `gpu`, so that quota holds for them.
    pub is_enforced: bool,
    /// Whether they keep the class of their resource, instead of that of their model.
    pub keeps_class: bool,
    /// If tasks share a DRA driver's GPUs, the UUID or PCI address of each, by its name in the driver.
    pub shared: BTreeMap<String, String>,
    /// The UIDs of the ResourceClaims that only monitor shared GPUs, with `adminAccess`.
    pub admin_claims: Vec<String>,
}

impl PodDetails {
    /// The annotations that reach the sandbox. Others can be large or secret, and network plugins
    /// read them from the API server.
    pub const ANNOTATIONS: [&str; 2] = [
        "kubernetes.io/ingress-bandwidth",
        "kubernetes.io/egress-bandwidth",
    ];
}

/// How a node's DNS settings join those of a container group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum DnsPolicy {
    /// The node's search domains follow the group's first three, which are the cluster's.
    Cluster,
    /// The group's servers, search domains and options are appended to the node's.
    Node,
}

/// A device's allocation to a ResourceClaim.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct ClaimedDevice {
    /// The claim's UID.
    pub claim: String,
    /// The request within the claim.
    pub request: String,
    /// The device's name in its ResourceSlice.
    pub name: String,
}

impl ClaimedDevice {
    /// Sets the fields of these names.
    #[must_use]
    pub fn new(claim: String, request: String, name: String) -> Self {
        Self {
            claim,
            request,
            name,
        }
    }
}
