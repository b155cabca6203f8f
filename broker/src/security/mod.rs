//! Caller identity.
//!
//! Connections are not authenticated or encrypted, so every caller is the same principal, and
//! listeners must be loopback unless the master runs with `--insecure`.

pub mod identity;
