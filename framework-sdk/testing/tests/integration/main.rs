//! Integration tests of the in-process test master.

mod broker;
mod cluster;
mod direct;
mod mistakes;
