//! mete: the one binary. [`cli`] is a client, [`daemon`] what runs long and [`settings`] what it is
//! told, [`mod@bench`] what measures, [`offline`] what needs no cluster, [`plane`] a cluster
//! of Kubernetes to show and measure things with.

use std::process::ExitCode;

pub mod allocator;
pub mod args;
pub mod bench;
pub mod cli;
pub mod daemon;
pub mod offline;
pub mod plane;
pub mod settings;

fn main() -> ExitCode {
    // Before anything else: the parent of a run has one thread and needs nothing of the rest.
    let mut arguments = std::env::args_os();
    match arguments.nth(1).as_ref().and_then(|word| word.to_str()) {
        Some("__shim") => {
            let code = mete_agent::runtime::shim::main(arguments);
            return ExitCode::from(u8::try_from(code).unwrap_or(cli::support::error::exit::FAILED));
        }
        // Neither do the processes of benchmarks.
        Some(bench::node::neighbour::WORK) => return bench::node::neighbour::work(arguments),
        Some(bench::readers::clients::READ) => return bench::readers::clients::main(arguments),
        Some(_) | None => {}
    }
    allocator::keep_free_memory();
    cli::start()
}
