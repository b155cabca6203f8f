//! Tests the preemption planner with worked examples, failure cases from other schedulers and
//! properties.

mod cases;
mod closed;
mod examples;
mod licences;
mod properties;
mod world;
