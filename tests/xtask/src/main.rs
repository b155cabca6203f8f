//! `cargo xtask`: installs what the tests need and runs the project's checks.
//!
//! It depends on no product crate, so it still builds when the workspace is broken.
#![expect(
    clippy::print_stdout,
    reason = "a developer tool that reports on stdout"
)]

mod build;
mod checks;
mod ci;
mod conformance;
mod demo;
mod junit;
mod leaks;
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

/// The commits of the earlier releases, oldest first. The compatibility checks cover each.
const RELEASES: [&str; 2] = ["5cf23984", "3408d75b"];
const LAST_RELEASE: &str = RELEASES[RELEASES.len() - 1];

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
    /// Show pods and jobs lending and reclaiming beside a real kubelet
    Demo,
    /// Build the tarball, the .deb and .rpm packages, the wheel and the image in target/dist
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
        Cli::Demo => return demo::run().map(|()| ExitCode::SUCCESS),
        Cli::Image(args) => {
            println!("{}", package::build_image(&args)?);
            return Ok(ExitCode::SUCCESS);
        }
        Cli::Package(args) => {
            package::build(&args)?;
            return Ok(ExitCode::SUCCESS);
        }
    };
    println!("{tally}");
    Ok(ExitCode::from(u8::from(!tally.failed.is_empty())))
}
