//! Secure clusters with real daemons and Unix users. All of these tests need root.

mod clusters;
mod containers;
mod defaults;
mod fixture;
mod gpus;
mod history;
mod hosts;
mod lifecycle;
mod name_service;
mod permissions;
mod policy;
mod rotation;
mod setuid;
mod standby;
mod users;
mod wire;
