//! Spec labels with which the Kubernetes framework describes a virtual node's pod to the agent.
//! Older agents ignore them. This is a convention between mete's own components, not a public API.

/// The pod's name. Its UID is the task's id.
pub const NAME: &str = "pod";

/// The pod's namespace.
pub const NAMESPACE: &str = "namespace";

/// How the node's DNS settings join the group's: [`DNS_CLUSTER`] or [`DNS_NODE`].
pub const DNS: &str = "mete/dns";

/// The node's search domains follow the group's first three, which are the cluster's.
pub const DNS_CLUSTER: &str = "cluster";

/// The group's servers, search domains and options are appended to the node's.
pub const DNS_NODE: &str = "node";

/// The pod annotations that are copied to the spec's labels, and from there to the sandbox. Others
/// can be large or secret, and network plugins read them from the API server.
pub const ANNOTATIONS: [&str; 2] = [
    "kubernetes.io/ingress-bandwidth",
    "kubernetes.io/egress-bandwidth",
];
