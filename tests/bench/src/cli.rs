//! The command line of `mete-bench`.

use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use mete_cli::error::{CliError, Outcome};
use mete_cli::globals::Globals;
use mete_cli::output::{Format, show_error};
use tracing_subscriber::EnvFilter;

use crate::commands::{self, Bench};
use crate::node::neighbour;
use crate::readers::clients;
use crate::simulate::{Simulate, simulate};
use crate::{report, usage};

/// The global flags of `mete` that have a use here.
const FLAGS: [&str; 6] = ["output", "quiet", "verbose", "progress", "color", "fields"];

/// Benchmarks and fault simulation for mete's developers
#[derive(Debug, Parser)]
#[command(version, disable_help_subcommand = true, max_term_width = 100)]
struct Cli {
    #[command(flatten)]
    globals: Globals,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    #[command(flatten)]
    Benchmark(Bench),
    /// Run a benchmark
    // `mete bench` passes on its whole command line.
    #[command(subcommand, hide = true, disable_help_subcommand = true)]
    Bench(Bench),
    /// Test simulated clusters with deterministic fault injection
    Simulate(Simulate),
}

/// Runs the program.
pub fn main() -> ExitCode {
    let mut arguments = std::env::args_os();
    match arguments.nth(1).as_ref().and_then(|word| word.to_str()) {
        Some(neighbour::WORK) => return neighbour::work(arguments),
        Some(clients::READ) => return clients::main(arguments),
        Some(_) | None => {}
    }
    let command = Cli::command().mut_args(|flag| {
        let has_use = FLAGS.contains(&flag.get_id().as_str());
        flag.hide(!has_use)
    });
    let cli = Cli::from_arg_matches(&command.get_matches()).unwrap_or_else(|error| error.exit());
    let globals = &cli.globals;
    let Err(error) = run(cli.command, globals) else {
        return ExitCode::SUCCESS;
    };
    show_error(
        &error,
        globals.style().format,
        globals.color,
        globals.verbose,
    );
    ExitCode::from(error.exit)
}

fn run(command: Command, globals: &Globals) -> Outcome {
    let is_csv = globals.output == Some(Format::Csv);
    if globals.dry_run || globals.check || globals.local || globals.watch.is_some() || is_csv {
        return Err(usage(
            "--dry-run, --check, --local, --watch and -o csv do nothing here",
        ));
    }
    let bench = match command {
        Command::Simulate(flags) => return simulate(&flags, globals),
        Command::Benchmark(bench) | Command::Bench(bench) => bench,
    };
    let levels = ["warn", "info", "debug"];
    let level = levels.get(usize::from(globals.verbose)).unwrap_or(&"trace");
    let filter = EnvFilter::try_from_env("METE_LOG").unwrap_or_else(|_| EnvFilter::new(level));
    let log = tracing_subscriber::fmt().with_env_filter(filter);
    log.with_writer(std::io::stderr).init();

    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    if matches!(bench, Bench::Commit(_)) {
        // Leaves the other cores to the servers.
        runtime.worker_threads(1);
    }
    let runtime = runtime.enable_all().build();
    let runtime =
        runtime.map_err(|error| CliError::io("cannot start the async runtime", &error))?;
    let result = runtime.block_on(commands::run(bench));
    runtime.shutdown_timeout(std::time::Duration::from_millis(500));
    report::print(result?, &globals.style())
}
