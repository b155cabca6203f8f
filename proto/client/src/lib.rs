//! The connection layer.

pub mod quota;
