//! The tests that apply the judges.

mod oracle;
mod properties;
mod quota;
mod skipping;
