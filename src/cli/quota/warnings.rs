//! Prints warnings about quota amounts that are valid but probably not what was meant.

use mete_cli::output::note;
pub use mete_client::quota::warnings::{kinds, of_changes, of_role};

/// Prints warnings on stderr.
pub fn print(warnings: Vec<String>) {
    for warning in warnings {
        note(&format!("warning: {warning}"));
    }
}
