//! `cargo xtask`: installs what the tests need and runs the project's checks.
//!
//! It depends on no product crate, so it still builds when the workspace is broken.
#![expect(
    clippy::print_stdout,
    reason = "a developer tool that reports on stdout"
)]

mod checks;
mod ci;
mod conformance;
mod junit;
mod nextest;
mod package;
mod process;
mod python;
mod setup;
mod tally;
mod vm;

use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;

/// The commit of the last release, which the compatibility checks compare against.
const LAST_RELEASE: &str = "5cf23984";

/// Installs what the tests need and runs the project's checks.
#[derive(Debug, Parser)]
#[command(bin_name = "cargo xtask")]
enum Cli {
    /// Install what is needed, then run the gate
    Ci(ci::Args),
    /// Run the tests that match a filter, from the gate or the long suite
    Test {
        /// Arguments for `cargo nextest run`, such as a part of a test's name
        #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
        args: Vec<String>,
    },
    /// Run the Python package's tests, from the gate or the long suite
    Pytest {
        /// Arguments for pytest, such as `-k dask`
        #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
        args: Vec<String>,
    },
    /// Install what the gate needs
    Setup {
        /// Also install what the long suite needs
        #[arg(long)]
        long: bool,
    },
    /// Run Kubernetes' conformance suite without mete, on shared nodes and on a virtual node
    Conformance(conformance::Args),
    /// Build the Debian package in target/debian
    Package(package::Args),
    /// Build the container image for Kubernetes in target/image
    Image(package::ImageArgs),
}

fn main() -> Result<ExitCode> {
    let tally = match Cli::parse() {
        Cli::Ci(args) => ci::run(&args),
        Cli::Test { args } => nextest::run_selected(&args)?,
        Cli::Pytest { args } => python::run_selected(&args)?,
        Cli::Setup { long } => setup::run(long)?,
        Cli::Conformance(args) => conformance::run(&args)?,
        Cli::Image(args) => {
            println!("{}", package::build_image(&args)?);
            return Ok(ExitCode::SUCCESS);
        }
        Cli::Package(args) => {
            println!("{}", package::build(&args)?.display());
            return Ok(ExitCode::SUCCESS);
        }
    };
    println!("{tally}");
    Ok(ExitCode::from(u8::from(!tally.failed.is_empty())))
}
