//! The forms in which releases without [`details`](crate::details) carry that data: argv, labels,
//! variables, sentences and repeated pairs.
//!
//! They are still written, because older peers and clients rely on them, and read where the field is
//! absent. They are stored formats and never change. New data gets a field and no form here.

pub mod argv;
pub mod errors;
pub mod links;
pub mod status;
pub mod task;
