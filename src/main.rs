//! The `mete` binary. [`cli`] is the API client, [`daemon`] runs the long-lived processes and
//! [`settings`] configures them. [`mod@bench`] holds the benchmarks, [`offline`] the commands that
//! need no cluster, and [`plane`] a local Kubernetes control plane for demos and benchmarks.

use std::process::ExitCode;

use mete_bench::node::neighbour;
use mete_bench::readers::clients;

pub mod allocator;
pub mod args;
pub mod cli;
pub mod client;
pub mod config;
pub mod daemon;
pub mod error;
pub mod globals;
pub mod output;
pub mod text_file;
pub mod values;

fn main() -> ExitCode {
    // Dispatched first: a run's shim is single-threaded and needs none of the setup below.
    let mut arguments = std::env::args_os();
    match arguments.nth(1).as_ref().and_then(|word| word.to_str()) {
        Some("__shim") => {
            let code = mete_agent::runtime::shim::main(arguments);
            return ExitCode::from(u8::try_from(code).unwrap_or(error::exit::FAILED));
        }
        // The same holds for the benchmarks' helper processes.
        Some(neighbour::WORK) => return neighbour::work(arguments),
        Some(clients::READ) => return clients::main(arguments),
        Some(_) | None => {}
    }
    allocator::keep_free_memory();
    cli::start()
}
