//! The steps of the tests, the lints and the long suite, and the table of their results.
//!
//! Steps run one at a time, so no build competes with a test that has a deadline. Every step runs
//! even if an earlier one failed.

use std::process::Command;
use std::time::Instant;

use anyhow::Result;

use crate::checks::{
    clippy_config, demo_build, dependencies, edges, links, protobuf, scripts, shared_build,
    test_names,
};
use crate::nextest::E2E;
use crate::process::{self, cargo, workspace};
use crate::tally::Tally;
use crate::{book, conformance, nextest, package, python, releases, setup, vm};

pub(crate) type Step = (&'static str, fn() -> Result<Tally>);

/// `cargo xtask test`.
pub(crate) const TESTS: &[Step] = &[
    ("setup", || setup::run(false)),
    ("tests", nextest::run_gate),
    ("python", python::run_gate),
    ("doctests", || doctests(&workspace())),
];

/// `cargo xtask lint`. The last three look at the tests' build.
pub(crate) const LINTS: &[Step] = &[
    ("fmt", || check(&mut cargo("fmt --all --check"))),
    ("edges", edges::run),
    ("links", links::run),
    ("book", book::check),
    ("scripts", scripts::run),
    ("deny", dependencies::policy),
    ("api", protobuf::run),
    ("clippy", clippy),
    ("demo-build", demo_build::run),
    ("shared-build", shared_build::run),
    ("test-names", || test_names::run(&workspace())),
];

/// The long suite's steps that install what they need.
pub(crate) const LONG: &[Step] = &[
    ("advisories", dependencies::advisories),
    ("features", clippy_without_features),
    ("rustdoc", rustdoc),
    ("fresh-seeds", nextest::run_gate_with_fresh_seed),
    ("oracle", nextest::run_oracle),
];

/// Its other steps, which need all that `cargo xtask setup --long` installs.
pub(crate) const LONG_WITH_TOOLS: &[Step] = &[
    ("long-tests", || nextest::run_long(&format!("not {E2E}"))),
    ("e2e", || {
        nextest::run_long(&format!("{E2E} & not {KUBERNETES}"))
    }),
    ("e2e-kubernetes", || {
        nextest::run_long(&format!("{E2E} & {KUBERNETES}"))
    }),
    // These three cover `testpaths` in the package's pyproject.toml.
    ("python-long", || {
        python::run_long(&["tests", "../../tests/ui"])
    }),
    ("slurm", || python::run_long(&["../../tests/slurm"])),
    ("matrix", || python::run_long(&["../../tests/matrix"])),
    ("upgrades", upgrades),
    ("packages", package::check),
    ("conformance", conformance::run_subset),
    ("vm", vm::run),
    ("arm", package::check_arm),
];

const KUBERNETES: &str = "test(/^(kubelet|kubernetes)::/)";

pub(crate) fn gate_steps() -> impl Iterator<Item = &'static Step> {
    TESTS.iter().chain(LINTS)
}

pub(crate) fn long_steps() -> impl Iterator<Item = &'static Step> {
    LONG.iter().chain(LONG_WITH_TOOLS)
}

pub(crate) fn run<'a>(
    steps: impl IntoIterator<Item = &'a (&'static str, impl Fn() -> Result<Tally> + 'a)>,
    no_skips: bool,
) -> Tally {
    let mut summary = Summary::new();
    for (name, step) in steps {
        let start = Summary::begin(name);
        let mut tally = setup::outcome(name, step());
        if no_skips {
            tally.fail_skipped();
        }
        summary.add(name, start, tally);
    }
    summary.finish()
}

/// The time and result of each step that ran.
#[derive(Debug)]
pub(crate) struct Summary {
    start: Instant,
    rows: Vec<String>,
    total: Tally,
}

impl Summary {
    pub(crate) fn new() -> Self {
        Self {
            start: Instant::now(),
            rows: Vec::new(),
            total: Tally::default(),
        }
    }

    /// Announces a step, and returns its start.
    pub(crate) fn begin(name: &str) -> Instant {
        println!("\n==== {name}");
        Instant::now()
    }

    pub(crate) fn add(&mut self, name: &str, start: Instant, tally: Tally) {
        let seconds = start.elapsed().as_secs();
        self.rows
            .push(format!("{name:<16} {seconds:>5} s  {}", tally.counts()));
        self.total.add(tally);
    }

    /// Prints the table, and returns the sum.
    pub(crate) fn finish(self) -> Tally {
        if !self.rows.is_empty() {
            let seconds = self.start.elapsed().as_secs();
            println!(
                "\n{}\n{:<16} {seconds:>5} s\n",
                self.rows.join("\n"),
                "total"
            );
        }
        self.total
    }
}

fn check(command: &mut Command) -> Result<Tally> {
    process::run(command).map(|()| Tally::passed())
}

/// `packages` are Cargo's options that select them.
pub(crate) fn doctests(packages: &[String]) -> Result<Tally> {
    check(cargo("test --locked --doc").args(packages))
}

/// The upgrade tests from each release but the last, which the other long steps start from.
fn upgrades() -> Result<Tally> {
    let mut tally = Tally::default();
    for commit in releases().rev().skip(1) {
        let earlier = setup::released_binary(commit)?;
        tally.add(nextest::run_upgrades(&earlier)?);
    }
    Ok(tally)
}

fn clippy() -> Result<Tally> {
    let mut tally = clippy_config::run()?;
    tally.add(run_clippy("--workspace --all-targets")?);
    Ok(tally)
}

/// Covers the agent without its Linux host layer, as mete-testing's users build it. The binary and
/// the benchmarks would turn that feature on for everyone, so the demo's binary is checked apart.
fn clippy_without_features() -> Result<Tally> {
    let mut tally =
        run_clippy("--workspace --exclude mete --exclude mete-bench --no-default-features")?;
    tally.add(run_clippy("--bin=mete --no-default-features")?);
    Ok(tally)
}

fn run_clippy(selection: &str) -> Result<Tally> {
    let args = format!("clippy --locked {selection} -- -D warnings");
    check(&mut cargo(&args))
}

fn rustdoc() -> Result<Tally> {
    check(
        cargo("doc --locked --workspace --no-deps --keep-going").env("RUSTDOCFLAGS", "-D warnings"),
    )
}
