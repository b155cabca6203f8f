//! Targets: the worked numbers of the quota design, and what holds of every tree.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod cases;
mod order;
mod properties;
mod rows;
mod tree;
