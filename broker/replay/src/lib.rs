//! Replays a job trace through the real master and the real batch queue, in virtual time.
//!
//! [`trace`] reads the jobs and [`cluster`] describes where they run. [`engine`] produces a
//! [`schedule`], from which [`report`] computes waits, utilization and lost work. Nothing here
//! makes a scheduling decision, and the same input always gives the same schedule.

pub mod cluster;
pub mod comparison;
pub mod engine;
mod figures;
mod input;
mod owners;
pub mod page;
mod render;
pub mod report;
pub mod schedule;
mod session;
pub mod table;
pub mod trace;

pub use mete_simulator::scenario::Pace;
