//! Simulated clusters on virtual time.

mod closed;
mod load;
mod owned_nodes;
mod seeds;
mod variants;
