//! Runs tests with cargo-nextest, whose profiles are in `.config/nextest.toml`.
//!
//! nextest cannot skip a test at run time. A test that lacks something on this host prints a
//! `SKIPPED` line and returns, and this module counts it as skipped from the JUnit report.

use std::ffi::OsStr;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::process::{self, cargo, command, root, workspace};
use crate::setup::{Tool, released_binary};
use crate::tally::Tally;
use crate::{build, junit, last_release, leaks, test_index};

pub(crate) const E2E: &str = "binary_id(mete::e2e)";

/// These run the leader for days ahead, which takes too long unless it is optimized.
const FORECASTS: &str = "test(/::estimates_hold_beyond_depth/)";

fn nextest(subcommand: &str) -> Result<Command> {
    nextest_for(subcommand, &workspace())
}

fn nextest_for(subcommand: &str, packages: &[impl AsRef<OsStr>]) -> Result<Command> {
    let mut nextest = command(Tool::Nextest.install()?.join("bin/cargo-nextest"));
    nextest
        .args(["nextest", subcommand, "--locked"])
        .args(packages);
    Ok(nextest)
}

/// The gate's tests, with the fixed default seed.
pub(crate) fn run_gate() -> Result<Tally> {
    run(nextest("run")?, "gate")
}

/// The gate's tests that the filter `gate` selects, and all that `whole` selects, with the fixed seed.
pub(crate) fn run_part(packages: &[String], gate: &str, whole: &str) -> Result<Tally> {
    let mut nextest = nextest_for("run", packages)?;
    nextest.args(["--ignore-default-filter", "--no-tests=pass"]);
    nextest.arg(format!(
        "--filterset=default() & ({gate}) | not {FORECASTS} & ({whole})"
    ));
    run(nextest, "gate")
}

/// The tests that the gate leaves out and the filter `part` selects, with a fresh seed.
pub(crate) fn run_long(part: &str) -> Result<Tally> {
    let config: toml::Table = process::read(&root().join(".config/nextest.toml"))?.parse()?;
    let gate = config["profile"]["gate"]["default-filter"].as_str();
    let gate =
        gate.context("profile.gate.default-filter in .config/nextest.toml is not a string")?;
    let mut nextest = with_fresh_seed(nextest("run")?);
    nextest.arg(format!(
        "--filterset=not ({gate}) & not {FORECASTS} & ({part})"
    ));
    nextest.env("METE_EARLIER", released_binary(last_release())?);
    run(nextest, "default")
}

/// The tests that upgrade from the binary `earlier`.
pub(crate) fn run_upgrades(earlier: &Path) -> Result<Tally> {
    let mut nextest = nextest("run")?;
    nextest.env("METE_EARLIER", earlier);
    run(nextest, "upgrades")
}

/// The gate's tests that start no cluster, with a fresh seed and more simulated histories.
pub(crate) fn run_gate_with_fresh_seed() -> Result<Tally> {
    let mut nextest = with_fresh_seed(nextest("run")?);
    nextest.arg("--filterset=not (binary_id(mete::e2e) | test(/^runs::oracle::/))");
    nextest.envs([("METE_SIMULATE_SEEDS", "100"), ("METE_QUOTA_SEEDS", "200")]);
    run(nextest, "gate")
}

/// The quota oracle on fresh trees, the property judges on fixed owner scenarios, and the longest
/// forecasts. Optimizing them takes less time than it saves.
pub(crate) fn run_oracle() -> Result<Tally> {
    let mut nextest = with_fresh_seed(nextest_for("run", &["--package=mete"])?);
    nextest.args(["--package=mete-judges", "--test=judges"]);
    nextest.args(["--package=mete-replay", "--lib"]);
    nextest.arg("--config=broker/simulator/fast.toml");
    nextest.arg(format!(
        "--filterset=test(/^runs::oracle::/) | test(=runs::properties::owners) | {FORECASTS}"
    ));
    nextest.envs([("METE_TREES", "20000"), ("METE_SCENARIOS", "400")]);
    run(nextest, "default")
}

fn with_fresh_seed(mut nextest: Command) -> Command {
    // Tests derive ranges of seeds by shifting this one, so it must be small.
    let seed = (RandomState::new().hash_one(0) >> 32).to_string();
    println!("to repeat: METE_SEED={seed} PROPTEST_RNG_SEED={seed} cargo xtask test NAME");
    nextest.envs(["METE_SEED", "PROPTEST_RNG_SEED"].map(|name| (name, &seed)));
    nextest
}

/// `cargo xtask test NAME`.
pub(crate) fn run_selected(args: &[String]) -> Result<Tally> {
    let names = args.iter().map(String::as_str);
    let names: Vec<_> = names.take_while(|it| !it.starts_with('-')).collect();
    let mut nextest = if names.is_empty() {
        nextest("run")?
    } else {
        let selection = test_index::select(&test_index::binaries()?, &names);
        ensure!(
            !selection.is_empty(),
            "no Rust test's name contains {}",
            names.join(" or ")
        );
        if selection.contains("--test=e2e") {
            // Cargo builds a package's programs only for that package's own tests.
            build::artifacts(cargo("build --bins").env("METE_INCREMENTAL", "1"))?;
        }
        // Cargo takes features from the selected packages. With the binary's package among them,
        // every dependency stays as it is already built.
        let mut nextest = nextest_for("run", &["--package=mete"])?;
        // An edit is likely to follow, so prepare for it.
        nextest.args(selection).env("METE_INCREMENTAL", "1");
        nextest
    };
    nextest.args(args);
    run(nextest, "default")
}

fn run(mut nextest: Command, profile: &str) -> Result<Tally> {
    let report = root().join(format!("target/nextest/{profile}/junit.xml"));
    // Two slots per core: a test that computes takes both, and one that mostly waits takes one.
    if std::env::var_os("NEXTEST_TEST_THREADS").is_none() {
        let slots = std::thread::available_parallelism()?.get() * 2;
        nextest.env("NEXTEST_TEST_THREADS", slots.to_string());
    }
    nextest.env("NEXTEST_PROFILE", profile);
    leaks::check(|temp| junit::run(nextest.env("TMPDIR", temp), &report, tally))
}

pub(crate) fn tally(report: &str) -> Result<Tally> {
    let mut tally = Tally::default();
    for case in junit::parse(report)? {
        let name = format!("{} {}", case.suite, case.name);
        if case.failure.is_some() {
            tally.failed.push(name);
        } else if let Some((_, reason)) = case.stderr.lines().find_map(parse_skip) {
            tally.skipped.push(format!("{name}: {reason}"));
        } else {
            tally.passed += 1;
        }
    }
    Ok(tally)
}

/// The test and the reason in a line from `mete_test_support::skip`.
pub(crate) fn parse_skip(line: &str) -> Option<(&str, &str)> {
    line.split_once("SKIPPED ")?.1.split_once(": ")
}

/// Builds the tests and returns the path of one test binary, such as `mete::e2e`.
pub(crate) fn test_binary(id: &str) -> Result<PathBuf> {
    let args = ["--list-type=binaries-only", "--message-format=json"];
    let list: Value = serde_json::from_str(&process::output(nextest("list")?.args(args))?)?;
    let path = list["rust-binaries"][id]["binary-path"].as_str();
    Ok(path.with_context(|| format!("no test binary {id}"))?.into())
}

/// The package and name of every test of these packages, in both suites.
pub(crate) fn all_tests(packages: &[String]) -> Result<Vec<(String, String)>> {
    let list = process::output(nextest_for("list", packages)?.arg("--message-format=json"))?;
    let list: Value = serde_json::from_str(&list)?;
    let mut tests = Vec::new();
    for suite in list["rust-suites"]
        .as_object()
        .context("no test binaries")?
        .values()
    {
        let package = suite["package-name"].as_str().context("no package name")?;
        let names = suite["testcases"].as_object().context("no tests")?.keys();
        tests.extend(names.map(|name| (package.to_owned(), name.clone())));
    }
    Ok(tests)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skip_is_not_a_pass() {
        let report = r#"<testsuite>
<testcase classname="c" name="ok"><system-err>noise</system-err></testcase>
<testcase classname="c" name="m::root"><system-err>SKIPPED m::root: needs root
SKIPPED m::root: needs runc</system-err></testcase>
<testcase classname="c" name="bad"><failure/><system-err>SKIPPED bad: x</system-err></testcase>
</testsuite>"#;
        let expected = Tally {
            passed: 1,
            failed: vec!["c bad".to_owned()],
            skipped: vec!["c m::root: needs root".to_owned()],
        };
        assert_eq!(tally(report).expect("valid XML"), expected);
    }
}
