//! Integration tests of the wire format.

mod dice;

mod corpus;
mod round_trip;
