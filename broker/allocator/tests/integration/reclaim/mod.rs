//! The reclaim planner: worked numbers of the quota design, failures reported of other systems, and
//! what holds of every small cluster.

mod cases;
mod closed;
mod licences;
mod properties;
mod rows;
mod world;
