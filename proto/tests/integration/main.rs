//! Integration tests of the wire format.

mod generator;

mod corpus;
mod round_trip;
