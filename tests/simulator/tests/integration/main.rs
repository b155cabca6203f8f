//! Simulated clusters on virtual time.

mod closed;
mod load;
mod oracle;
mod quota;
mod seeds;
mod variants;
