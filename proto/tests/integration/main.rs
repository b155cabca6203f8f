//! Integration tests of the wire format.

mod generator;

mod corpus;
mod details;
mod faults;
mod gathered;
mod masters;
mod pod_only;
mod round_trip;
