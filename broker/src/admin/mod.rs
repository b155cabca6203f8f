//! The read side of the admin API: lists, watches, events, quota plans and `why` explanations.
//!
//! The services in [`crate::rpc`] call this module, and nothing here changes the state. Rows are
//! computed on demand. Lists read a copy of the state, so they hold no lock that the event loop
//! needs. Watches follow the [`feed::Feed`], which records every applied command. Offers, presence
//! and waiting reasons exist only in the leader's memory and are fetched from the event loop one
//! page at a time ([`soft`]).

pub mod admission;
pub mod cluster;
pub mod edits;
pub mod feed;
pub mod filter;
pub mod find;
mod freshness;
pub mod happened;
mod numbers;
pub mod one;
pub mod plans;
pub mod problem;
pub mod roles;
pub mod rows;
mod sentences;
pub mod soft;
mod tickets;
pub mod token;
pub mod views;
pub mod watch;
pub mod what_if;
pub mod why;

pub use feed::Feed;
pub use problem::Problem;
