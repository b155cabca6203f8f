//! Code that several commands share.

pub mod atomic_file;
pub mod guard;
pub mod separator;
pub mod usage;
pub mod verdicts;
pub mod watch;
