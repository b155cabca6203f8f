//! Integration tests of the wire format.

mod generator;

mod corpus;
mod details;
mod round_trip;
