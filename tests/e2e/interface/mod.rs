//! What the command line and the API promise beyond single commands, with real processes.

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
