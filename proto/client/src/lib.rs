//! The connection layer.
