//! Code shared by all commands: the cluster client, errors, output and value formatting.

pub mod atomic_file;
pub mod checks;
pub mod client;
pub mod completions;
pub mod confirm;
pub mod context;
pub mod display;
pub mod error;
pub mod guard;
pub mod logs;
pub mod print;
pub mod progress;
mod retry;
pub mod schema;
pub mod stderr;
pub mod text_file;
pub mod usage;
pub mod verdicts;
pub mod watch;
