//! Integration tests of the in-process test master.

mod broker;
mod claims;
mod cluster;
mod direct;
mod mistakes;
#[expect(
    dead_code,
    clippy::cast_possible_truncation,
    clippy::print_stdout,
    clippy::wildcard_enum_match_arm,
    reason = "a whole program from the tutorial"
)]
mod worklist;
