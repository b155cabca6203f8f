//! Prints warnings about quota amounts that are valid but probably not what was meant.

pub use mete_client::quota::warnings::{kinds, of_changes, of_role};

use crate::output::note;

/// Prints warnings on stderr.
pub fn print(warnings: Vec<String>) {
    for warning in warnings {
        note(&format!("warning: {warning}"));
    }
}
