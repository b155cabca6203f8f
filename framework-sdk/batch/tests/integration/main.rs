//! Integration tests of the batch framework, against the in-process master.

mod conformance;
mod policy;
mod quota;
