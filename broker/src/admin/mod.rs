//! The read side of the admin API: lists, watches, events, quota plans and `why` explanations.
//!
//! The services in [`crate::rpc`] call this module, and nothing here changes the state. Rows are
//! computed on demand. Lists read a copy of the state, so they hold no lock that the event loop
//! needs. Watches follow the [`feed::Feed`], which records every applied command. Offers, presence
//! and waiting reasons exist only in the leader's memory and are fetched from the event loop one
//! page at a time ([`leader_state`]).

pub mod admission;
pub(crate) mod calendar;
pub mod cluster;
pub mod error;
mod event_log;
pub mod events;
pub(crate) mod extension_check;
pub mod feed;
pub mod filter;
pub mod find;
mod freshness;
pub(crate) mod gpus;
mod headroom;
pub mod leader_state;
pub mod list;
mod numbers;
pub mod object;
pub mod page_token;
pub mod plans;
mod reason_text;
pub(crate) mod reclaim_check;
pub mod role_history;
pub mod role_watch;
pub mod rows;
pub(crate) mod shares;
mod shortage;
pub(crate) mod starts;
mod task_usage;
mod ticket_events;
mod tickets;
pub mod usage;
pub(crate) mod utilization;
pub mod watch;
pub mod what_if;
pub mod why;

pub use error::ReadError;
pub use feed::Feed;
