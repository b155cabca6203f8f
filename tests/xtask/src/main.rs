//! `cargo xtask`: installs what the tests need and runs the project's checks.
//!
//! It depends on no product crate, so it still builds when the workspace is broken.
#![expect(
    clippy::print_stdout,
    reason = "a developer tool that reports on stdout"
)]

mod affected;
mod book;
mod build;
mod checks;
mod children;
mod ci;
mod conformance;
mod demo;
mod junit;
mod leaks;
mod long;
mod nextest;
mod package;
mod process;
mod python;
mod setup;
mod steps;
mod tally;
mod test_index;
mod tokens;
mod vm;

use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;

/// The commits of the earlier releases, oldest first.
fn releases() -> impl DoubleEndedIterator<Item = &'static str> {
    include_str!("../../releases.txt").lines()
}

fn last_release() -> &'static str {
    releases().next_back().unwrap_or_default()
}

/// Installs what the tests need and runs the project's checks.
#[derive(Debug, Parser)]
#[command(bin_name = "cargo xtask")]
enum Cli {
    /// Run the tests, lints and long steps that your changes can affect, and list the rest
    Check(affected::Args),
    /// Install the test tools and run the tests; or build and run only the Rust tests with a name
    Test {
        /// Fail if a test is skipped
        #[arg(long)]
        no_skips: bool,
        /// Parts of the names of tests, also from the long suite, then options of `cargo nextest run`
        #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
        args: Vec<String>,
    },
    /// Run the linters and type checkers
    Lint {
        /// Fail if one is skipped
        #[arg(long)]
        no_skips: bool,
    },
    /// Run the long suite, starting with the steps that passed longest ago
    Long(long::Args),
    /// Run the tests and then the lints, or any steps by name
    Ci(ci::Args),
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
        Cli::Check(args) if args.list => return affected::list(&args).map(|()| ExitCode::SUCCESS),
        Cli::Check(args) => affected::run(&args)?,
        Cli::Test { no_skips, args } if args.is_empty() => steps::run(steps::TESTS, no_skips),
        Cli::Test { no_skips, args } => {
            let mut tally = nextest::run_selected(&args)?;
            if no_skips {
                tally.fail_skipped();
            }
            tally
        }
        Cli::Lint { no_skips } => steps::run(steps::LINTS, no_skips),
        Cli::Long(args) if args.list => return long::list(&args).map(|()| ExitCode::SUCCESS),
        Cli::Long(args) => long::run(&args)?,
        Cli::Ci(args) => ci::run(&args)?,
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
