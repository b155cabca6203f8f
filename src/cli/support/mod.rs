//! Code shared by all commands: the cluster client, errors, output and value formatting.

pub mod checks;
pub mod client;
pub mod confirm;
pub mod context;
pub mod error;
pub mod guard;
pub mod logs;
pub mod names;
pub mod print;
pub mod progress;
mod reaching;
pub mod schema;
pub mod stderr;
pub mod text_file;
pub mod usage;
pub mod verdicts;
pub mod watch;
pub mod whole_file;
pub mod words;
