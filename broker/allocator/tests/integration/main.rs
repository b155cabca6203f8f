//! Integration tests of the allocator: worked cases, golden scripts and properties.

mod support;

mod layout;
mod places;
mod properties;
mod reclaim;
mod rounds;
mod scripts;
mod targets;
