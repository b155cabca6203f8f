//! Code that several commands share.

pub mod atomic_file;
pub mod client;
pub mod confirm;
pub mod guard;
pub mod logs;
pub mod usage;
pub mod verdicts;
pub mod watch;
