//! The chaos test's invariants. Each is a check over recorded observations and makes no calls
//! itself.

pub(crate) mod elements;
pub(crate) mod grants;
pub(crate) mod overlap;
pub(crate) mod phases;
pub(crate) mod processes;
pub(crate) mod promises;
pub(crate) mod replicas;
