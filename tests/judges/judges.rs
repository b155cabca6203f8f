//! The specification of sharing: judges that watch the real master on a simulated cluster.
//!
//! [`quota`] checks the documented rules, [`properties`] asks whether they serve users, and [`runs`]
//! applies both to random and written scenarios.

mod properties;
mod quota;
mod runs;
