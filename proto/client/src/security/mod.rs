//! Mutual TLS and permissions for secure clusters; see `docs/internals/security.md`.
//!
//! A certificate says who a client is, and the masters' replicated state says what it may do.
//!
//! - A client presents [`Credentials`], which it got by a [`JoinToken`] or from a [`local`] socket.
//! - A server's [`Guard`] asks a [`Reviewer`] for the client's rights and applies the table of
//!   [`rules`]. Handlers check the object of a call with [`crate::Caller`].

mod audit;
pub(crate) mod caller;
pub mod clock;
mod connection;
mod credentials;
mod discovery;
pub mod files;
mod guard;
pub mod join;
pub mod limits;
pub mod local;
pub mod name_service;
pub mod pki;
mod review;
pub mod rights;
pub mod rotation;
pub mod rules;
mod subject;
mod task_process;
mod tls;
mod token;

use std::time::{Duration, SystemTime};

pub(crate) use connection::{Connection, Session};
pub use credentials::Credentials;
pub use discovery::{CREDENTIALS_VARIABLE, RUN_VARIABLE, default_home};
pub use guard::Guard;
pub(crate) use guard::Guarded;
pub use mete_proto::access::v1 as wire;
pub use review::{Denial, Reviewer};
pub use token::JoinToken;

pub use crate::admin::CLUSTER_PRINCIPAL;

/// The time since the Unix epoch.
#[must_use]
pub fn now() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// SHA-256, in hexadecimal.
#[must_use]
pub fn fingerprint(bytes: &[u8]) -> String {
    hex(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
