//! What operators, the command line and the page read: lists, watches, events and reasons.
//!
//! Called by the services in [`crate::rpc`]. Rows are never kept: a page is resolved when it is
//! read, from a copy of the state, so that readers hold no lock that the loop needs. What changed
//! since a revision is known by the [`feed::Feed`], which the loop tells of every applied command;
//! a watch walks along it. What only a leader knows (offers, presence, reasons) is asked of the
//! loop, page by page ([`soft`]). Nothing here can change anything.
//!
//! ```text
//! feed.rs happened.rs     what changed and what happened, newest last, bounded
//! rows.rs soft.rs         one object as a row; what the leader adds to it
//! filter.rs token.rs      which rows are meant; where a page stopped
//! find.rs one.rs views.rs one object by name or prefix, its row; pages
//! sentences.rs            decisions in words
//! freshness.rs            how old an answer may be
//! cluster.rs              the cluster at a glance, its masters
//! watch.rs                changes after a revision
//! why.rs why/             why something waits
//! what_if.rs              what new claims would get
//! admission.rs            a new claim against its role's quota
//! plans.rs edits.rs       what a change of roles would come to; those that were made
//! roles.rs                what roles are entitled to, as long as somebody watches
//! ```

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
