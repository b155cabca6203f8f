//! Offers: the allocator's view, allocation rounds, outstanding offers, declines and direct grants.

pub mod accept;
mod backfill;
pub mod book;
pub mod declines;
pub mod free;
pub mod grants;
pub(crate) mod launches;
pub mod reasons;
pub(crate) mod round;
pub mod targets;
pub mod view;
