//! Interactive access to running tasks through their agents: [`exec`], [`attach`], port forwarding
//! ([`forward`]) and file copies ([`mod@copy`]).

pub mod attach;
pub mod copy;
pub mod exec;
pub mod forward;
