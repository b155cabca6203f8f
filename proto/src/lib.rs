//! The wire: generated messages and services, and conversions between them and the model.
//!
//! Called by everything that speaks gRPC. A conversion either succeeds or names every wrong field
//! with the permitted range. Defaults that change meaning live with those who decide, not here.
//! What all who look for the leader have in common stands here too: how to dial ([`dial`]), and
//! whom to try next ([`masters`]).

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
pub mod convert;
pub mod dial;
#[doc(hidden)]
pub mod exec;
pub mod freshness;
pub mod gathered;
pub mod masters;
#[cfg(feature = "serve")]
pub mod standard;

/// What others may speak with a cluster, by package; the number at the end changes only when old
/// clients would be misunderstood. Who is built apart from the program it talks to compares these
/// with the `protocols` of `mete version -o json`, or of the line of `mete dev --ready-json`.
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
