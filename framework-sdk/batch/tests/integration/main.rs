//! Integration tests of the batch framework, against the in-process master.

mod conformance;
mod loading;
mod lost_nodes;
mod policy;
mod quota;
mod repeats;
