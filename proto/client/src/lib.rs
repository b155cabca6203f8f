//! The connection layer. Every gRPC connection to a mete daemon is opened and served here.
//!
//! - [`Dialer`] opens a connection to one address.
//! - [`Connector`] finds the leading master: it picks addresses, follows redirects and backs off.
//! - [`Server`] serves gRPC and attaches a [`Caller`] to each request.
//! - [`security`] adds mutual TLS and permissions.
//! - [`peer`] separates connections between masters from those of clients on the shared port.
//! - [`address`] chooses the address that a daemon publishes.
//! - [`owner`] can restrict a process's servers to the user who started it.
//! - [`admin`] is a client of the admin API that retries across a failover.
//! - [`policy`] reads, writes and fetches the site policy, and [`calendar`] the bookings.

pub mod address;
pub mod admin;
pub mod calendar;
mod connector;
mod dial;
pub mod metrics;
pub mod moment;
mod outage;
pub mod owner;
pub mod peer;
pub mod policy;
pub mod quota;
pub mod security;
mod server;
mod status;
mod task;

pub use connector::{Connector, Failure, RetryHint, RetryPolicy};
pub use dial::{AuthError, Dialer, connect, dialer, root_cause};
pub use outage::Outage;
pub use server::{Server, incoming};
pub use status::{cause_of, with_cause};
pub use task::spawn;

pub use crate::security::caller::Caller;
