//! File and text helpers that the daemons and the command line share.

mod backoff;
pub mod fs;

pub use backoff::Backoff;
