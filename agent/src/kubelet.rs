//! The kubelet's local gRPC APIs, which the agent serves so that plugins and monitoring tools work
//! unchanged.

pub mod authority;

/// Generated from `proto/kubelet/*.proto`.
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
}

pub(crate) use generated::dra;
pub use generated::pluginregistration;
pub use generated::v1 as podresources;
pub use generated::v1beta1 as deviceplugin;
