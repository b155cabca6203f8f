//! Rounds on a clock: what is kept for whom, what may start on what is lent, and why others wait.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod cases;
mod invariants;
mod reasons;
mod shadows;
mod spill;
mod world;
