//! The master's side of a secure cluster. `mete_client::security` has TLS and the table of RPCs.

pub mod directory;
pub(crate) mod edits;
pub(crate) mod frameworks;
pub(crate) mod host;
mod host_names;
pub mod identity;
pub(crate) mod objects;
pub(crate) mod policy;
pub mod records;
pub(crate) mod registry;
pub(crate) mod review;
pub(crate) mod rotation;
#[cfg(test)]
mod tests;
