//! Integration tests of the SDK, against a scripted master.

mod scripted;

mod call_stream;
mod logs;
mod retries;
mod runner;
mod session;
