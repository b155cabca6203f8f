//! Behaviour of the command line and the API that spans several commands, tested with real
//! processes.

#![expect(
    clippy::indexing_slicing,
    reason = "a missing field must fail the story"
)]

mod answers;
mod dry_run;
mod operator;
mod preemption;
mod python;
mod refusals;
