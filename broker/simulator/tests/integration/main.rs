//! Simulated clusters on virtual time.

mod closed;
mod load;
mod properties;
mod quota;
mod seeds;
mod variants;
