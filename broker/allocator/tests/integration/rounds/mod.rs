//! Tests offer rounds over simulated time: backfill reservations, borrowing and waiting reasons.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod cases;
mod elastic;
mod invariants;
mod progress;
mod reasons;
mod reservations;
mod spill;
mod world;
