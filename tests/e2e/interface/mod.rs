//! Behaviour of the command line and the API that spans several commands, tested with real
//! processes.

mod answers;
mod dry_run;
mod operator;
mod preemption;
mod python;
mod refusals;
