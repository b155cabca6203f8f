//! Tests fair-share targets with worked examples and properties.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod cases;
mod examples;
mod order;
mod owned_nodes;
mod properties;
mod tree;
