//! mete's gRPC protocol: generated messages and services, and conversions to and from the model.
//!
//! Conversions validate their input and report every invalid field. They apply no defaults that
//! affect scheduling. The crate also holds the building blocks of the connection layer
//! (`mete-client`): [`dial`] opens connections, and [`masters`] picks the master to try next.

/// Generated from `mete/**/*.proto`.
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
    include!(concat!(env!("OUT_DIR"), "/mete.rs"));
}

pub use generated::mete::*;

#[cfg(feature = "serve")]
pub mod call_stream;
mod codec;
pub mod convert;
pub mod dial;
#[doc(hidden)]
pub mod exec;
pub mod freshness;
pub mod gathered;
#[doc(hidden)]
pub mod kubelet;
pub mod masters;
#[cfg(feature = "serve")]
#[doc(hidden)]
pub mod release;
pub mod standard;

/// The public protobuf packages. A package's version changes only if old clients would break. A
/// separately built client can compare these with `protocols` in `mete version -o json` or `mete
/// dev --ready-json`.
pub const PROTOCOLS: [&str; 6] = [
    "mete.admin.v1",
    "mete.batch.v1",
    "mete.events.v1",
    "mete.explain.v1",
    "mete.framework.v1",
    "mete.node.v1",
];

/// The descriptor set of every package, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
