//! Integration tests of the replicated state machine.

mod steps;
mod support;

mod access;
mod accounting;
mod costs;
mod details;
mod golden;
mod limits;
mod policy;
mod properties;
mod restore;
mod sharing;
mod size;
mod tickets;
mod waits;
