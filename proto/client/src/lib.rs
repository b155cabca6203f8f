//! The connection layer.

pub mod quota;

pub mod peer;
