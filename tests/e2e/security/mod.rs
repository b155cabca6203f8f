//! Secure clusters with real daemons and Unix users. All of these tests need root.

mod clusters;
mod fixture;
mod lifecycle;
mod permissions;
mod standby;
mod users;
mod wire;
