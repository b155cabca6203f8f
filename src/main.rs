//! The `mete` binary. [`cli`] parses the command line and holds the client commands, [`daemon`] runs
//! the long-lived processes and [`config`] holds their settings. [`ssh_server`] runs inside jobs.
//!
//! A module imports only those that are named after it here, and [`values`]. Errors, output and
//! cluster queries come from [`mete_cli`].

#![cfg_attr(
    not(feature = "full"),
    allow(dead_code, reason = "the full build uses it")
)]

use std::process::ExitCode;

use mete_cli::error;
use mete_jobs::step_helper;
use mete_slurm::step;

pub mod allocator;
pub mod cli;
pub mod config;
pub mod daemon;
#[cfg(not(feature = "full"))]
pub mod demo_build;
pub mod ssh_server;
pub mod values;

fn main() -> ExitCode {
    // Dispatched first: a run's shim is single-threaded and needs none of the setup below.
    let mut arguments = std::env::args_os();
    match arguments.nth(1).as_ref().and_then(|word| word.to_str()) {
        Some("__shim") => {
            let code = mete_agent::subprocess::main(arguments);
            return ExitCode::from(u8::try_from(code).unwrap_or(error::exit::FAILED));
        }
        Some(step_helper::ARGUMENT) => return step::main(arguments),
        Some(ssh_server::ARGUMENT) => return ssh_server::main(arguments),
        Some(_) | None => {}
    }
    cli::start()
}
