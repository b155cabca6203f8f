//! Integration tests of the master, on real directories and ports.

#[path = "../../../proto/tests/integration/generator/mod.rs"]
mod generator;

mod admin;
mod format;
mod running;
mod store_killed;
mod three_masters;
mod whole_master;
