//! `cargo xtask ci`: the gate, and with `--long` the long suite after it.
//!
//! Steps run one at a time, so no build competes with a test that has a deadline. Every step runs
//! even if an earlier one failed.

use std::process::Command;
use std::time::Instant;

use anyhow::Result;
use clap::builder::PossibleValuesParser;

use crate::checks::{
    clippy_config, dependencies, edges, links, protobuf, scripts, semver, shared_build,
};
use crate::process::{self, cargo};
use crate::tally::Tally;
use crate::{RELEASES, conformance, nextest, package, python, setup, vm};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Also run the long suite
    #[arg(long)]
    long: bool,
    /// Fail if anything in the gate is skipped
    #[arg(long, alias = "all")]
    no_skips: bool,
    /// Run only these steps, separated by commas
    #[arg(long, value_name = "STEP", value_delimiter = ',', value_parser = step_names())]
    only: Vec<String>,
    /// Leave out these steps, separated by commas
    #[arg(long, conflicts_with = "only", value_name = "STEP", value_delimiter = ',', value_parser = step_names())]
    skip: Vec<String>,
}

type Step = (&'static str, fn() -> Result<Tally>);

const GATE: &[Step] = &[
    ("setup", || setup::run(false)),
    ("fmt", || check(&mut cargo("fmt --all --check"))),
    ("edges", edges::run),
    ("links", links::run),
    ("scripts", scripts::run),
    ("deny", dependencies::policy),
    ("api", protobuf::run),
    ("clippy", clippy),
    ("tests", nextest::run_gate),
    ("shared-build", shared_build::run),
    ("python", python::run_gate),
    ("doctests", || {
        check(&mut cargo("test --locked --workspace --doc"))
    }),
];

const LONG: &[Step] = &[
    ("setup-long", || setup::run(true)),
    ("long-tests", nextest::run_long),
    ("python-long", python::run_long),
    ("upgrades", upgrades),
    ("packages", package::check),
    ("fresh-seeds", nextest::run_gate_with_fresh_seed),
    ("oracle", nextest::run_oracle),
    ("conformance", conformance::run_subset),
    ("vm", vm::run),
    ("arm", package::check_arm),
    ("semver", semver::run),
    ("advisories", dependencies::advisories),
    ("features", clippy_without_features),
    ("rustdoc", rustdoc),
];

fn step_names() -> PossibleValuesParser {
    PossibleValuesParser::new(GATE.iter().chain(LONG).map(|(name, _)| *name))
}

pub(crate) fn run(args: &Args) -> Tally {
    let (mut total, mut table) = (Tally::default(), Vec::new());
    let start = Instant::now();
    for (steps, is_gate) in [(GATE, true), (LONG, false)] {
        for (name, step) in steps {
            let is_in = |names: &[String]| names.iter().any(|it| it == name);
            let by_default = args.only.is_empty() && (is_gate || args.long);
            if !(by_default || is_in(&args.only)) || is_in(&args.skip) {
                continue;
            }
            println!("\n==== {name}");
            let step_start = Instant::now();
            let mut tally = setup::outcome(name, step());
            if is_gate && args.no_skips {
                tally.fail_skipped();
            }
            let seconds = step_start.elapsed().as_secs();
            table.push(format!("{name:<12} {seconds:>5} s  {}", tally.counts()));
            total.add(tally);
        }
    }
    let seconds = start.elapsed().as_secs();
    println!("\n{}\n{:<12} {seconds:>5} s\n", table.join("\n"), "total");
    total
}

fn check(command: &mut Command) -> Result<Tally> {
    process::run(command).map(|()| Tally::passed())
}

/// The upgrade tests from each release but the last, which the other long steps start from.
fn upgrades() -> Result<Tally> {
    let mut tally = Tally::default();
    for commit in &RELEASES[..RELEASES.len() - 1] {
        let earlier = setup::released_binary(commit)?;
        tally.add(nextest::run_upgrades(&earlier)?);
        tally.add(python::run_upgrades(&earlier)?);
    }
    Ok(tally)
}

fn clippy() -> Result<Tally> {
    let mut tally = clippy_config::run()?;
    tally.add(run_clippy("--all-targets")?);
    Ok(tally)
}

/// Covers the agent without its Linux host layer, as mete-testing's users build it. The binary and
/// the benchmarks would turn that feature on for everyone.
fn clippy_without_features() -> Result<Tally> {
    run_clippy("--exclude mete --exclude mete-bench --no-default-features")
}

fn run_clippy(selection: &str) -> Result<Tally> {
    let args = format!("clippy --locked --workspace {selection} -- -D warnings");
    check(&mut cargo(&args))
}

fn rustdoc() -> Result<Tally> {
    check(
        cargo("doc --locked --workspace --no-deps --keep-going").env("RUSTDOCFLAGS", "-D warnings"),
    )
}
