//! Everything about kubelets: sharing the machine with a real one, and the kubelet's local gRPC
//! APIs, which the agent serves without one so that plugins and monitoring tools work unchanged.

pub mod authority;
mod detect;
pub(crate) mod nri;
pub(crate) mod pairing;
mod runtime;
pub(crate) mod sharing;

pub use self::detect::Kubelet;
pub use self::pairing::{Pairing, Settings, Share};
pub(crate) use self::runtime::{EndedPod, PodExit, PodRuntime};

/// Generated from `proto/kubelet` and `proto/nri`.
#[allow(
    missing_docs,
    missing_debug_implementations,
    unreachable_pub,
    clippy::all,
    clippy::allow_attributes_without_reason,
    clippy::unwrap_used,
    clippy::wildcard_enum_match_arm,
    clippy::disallowed_types,
    reason = "generated code: its documentation is in the .proto files"
)]
mod generated {
    include!(concat!(env!("OUT_DIR"), "/kubelet.rs"));
    include!(concat!(env!("OUT_DIR"), "/nri.rs"));
}

pub(crate) use generated::dra;
pub(crate) use generated::k8s::io::kubelet::pkg::apis::dra::v1::dra_plugin_server;
pub use generated::pluginregistration;
pub use generated::v1 as podresources;
pub use generated::v1beta1 as deviceplugin;
