//! The mete master: a Raft-replicated state machine, the offer logic and the gRPC services.
//!
//! A command takes this path:
//! 1. [`rpc`] decodes the call and queues it through the [`handle`].
//! 2. [`master`], the event loop, takes all waiting events in one iteration (a *turn*).
//! 3. The [`leader`] checks each call against the state, assigns ids and a timestamp, and proposes
//!    a command.
//! 4. The [`replica`] logs the proposals with one flush of the [`store`] and applies what a
//!    majority has committed.
//! 5. The leader answers the callers, fills the outboxes of [`session`], updates the allocator's
//!    view and offers the freed resources.
//!
//! No call is answered as done before it is durable and applied.
//!
//! `mete master`, `mete dev` and tests call [`run`]. [`server::open`] and [`server::drive`]
//! run the same loop on virtual time.

pub mod admin;
mod background;
pub mod backup;
mod byte_budget;
pub mod config;
pub mod divergence;
pub mod error;
pub mod event;
pub mod format;
pub mod guard;
pub mod handle;
pub mod ids;
pub mod leader;
mod load;
pub mod machine;
pub mod master;
mod metrics;
pub mod output;
mod preemption_text;
pub mod reconfiguration;
pub mod replica;
pub mod request;
pub mod rpc;
pub mod security;
pub mod server;
pub mod session;
mod state_cache;
pub mod state_checks;
pub mod store;
pub mod transport;

pub use config::{Config, Storage, Timing};
pub use error::RunError;
pub use handle::Handle;
pub use server::{Listeners, run};

/// Log lines that this process could not write. Its log writer counts them; the status shows them.
pub static DROPPED_LOG_LINES: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
