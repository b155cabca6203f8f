//! Failures known from other cluster managers, each reproduced as a scenario with real processes.
//!
//! The modules are grouped by the component involved.

mod accepts;
mod frameworks;
mod fuzzer;
mod gangs;
mod licences;
mod malformed_calls;
mod nodes;
