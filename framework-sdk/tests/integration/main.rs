//! Integration tests of the SDK, against a scripted master.

mod scripted;

mod call_stream;
mod kept;
mod logs;
mod runner;
mod session;
