//! Simulated clusters on virtual time.

mod closed;
mod load;
mod quota;
mod seeds;
mod variants;
