//! Installs this checkout's Python package and runs its tests with pytest.
//!
//! All checkouts share the cached environment of [`Tool::Python`], so the package goes into a second
//! one, `target/python`, which sees the cached packages through a `.pth` file. Unlike `PYTHONPATH`,
//! that also works in tasks, which inherit no variables.

use std::path::Path;
use std::process::{Command, ExitStatus};
use std::{env, fs};

use anyhow::Result;

use crate::process::{self, command, root};
use crate::setup::{Tool, released_binary};
use crate::tally::Tally;
use crate::{build, junit, last_release, leaks, nextest};

pub(crate) const PACKAGE: &str = "framework-sdk/python";
const ENVIRONMENT: &str = "target/python";

/// Each worker runs a cluster or two, and more would wait for the longest file anyway.
const MAX_WORKERS: usize = 4;

/// pytest's exit code if no test is selected.
const NO_TESTS: i32 = 5;

/// Recreates `target/python` with an editable install, which generates the stubs again.
pub(crate) fn install_package() -> Result<()> {
    let (tools, own) = (Tool::Python.install()?, root().join(ENVIRONMENT));
    let venv = ["-m", "venv", "--clear", "--without-pip"];
    process::run(command(tools.join("bin/python")).args(venv).arg(&own))?;
    let link = Path::new(&site_packages(&own)?).join("tools.pth");
    fs::write(link, site_packages(&tools)?)?;
    // Without an index, this also checks that the pins cover the package's requirements.
    process::run(&mut module(
        "pip install --quiet --no-index --no-build-isolation --editable .[dask]",
    ))
}

fn site_packages(environment: &Path) -> Result<String> {
    let script = "import sysconfig; print(sysconfig.get_path('purelib'), end='')";
    process::output(command(environment.join("bin/python")).args(["-c", script]))
}

/// `python -m` in the package's directory, with arguments that are split at spaces.
pub(crate) fn module(args: &str) -> Command {
    let mut python = command(root().join(ENVIRONMENT).join("bin/python"));
    python.arg("-m").args(args.split(' '));
    python.current_dir(root().join(PACKAGE));
    python.env_remove("PYTHONPATH");
    python
}

pub(crate) fn run_gate() -> Result<Tally> {
    run(&mut gate_pytest()?)
}

/// The gate's tests, except those in these files.
pub(crate) fn run_gate_without(files: &[String]) -> Result<Tally> {
    run_without(&mut gate_pytest()?, files)
}

/// The tests marked `long`, except those in these files. Those that lack a tool skip themselves.
pub(crate) fn run_long_without(files: &[String]) -> Result<Tally> {
    run_without(long_pytest()?.args(["-m", "long"]), files)
}

fn run_without(pytest: &mut Command, files: &[String]) -> Result<Tally> {
    for file in files {
        pytest.arg("--ignore").arg(root().join(file));
    }
    run(pytest).or_else(
        |error| match error.downcast_ref().and_then(ExitStatus::code) {
            Some(NO_TESTS) => Ok(Tally::default()),
            _ => Err(error),
        },
    )
}

fn gate_pytest() -> Result<Command> {
    // The tests of one file share a cluster, so they go to the same worker.
    let workers = std::thread::available_parallelism()?.get().min(MAX_WORKERS);
    let mut pytest = module("pytest --timeout=300 --dist=loadfile");
    pytest.args(["-m", "not long", &format!("--numprocesses={workers}")]);
    Ok(pytest)
}

/// The tests marked `long` that pytest's arguments `part` select.
pub(crate) fn run_long(part: &[&str]) -> Result<Tally> {
    run(&mut long_part(part)?)
}

fn long_part(part: &[&str]) -> Result<Command> {
    let mut pytest = long_pytest()?;
    pytest
        .args(["-m", "long"])
        // Otherwise pytest would look for its settings beside the paths in `part`.
        .arg("--config-file=pyproject.toml")
        .args(part)
        .env("METE_EARLIER", released_binary(last_release())?);
    Ok(pytest)
}

/// `cargo xtask pytest`.
pub(crate) fn run_selected(args: &[String]) -> Result<Tally> {
    run(long_pytest()?.args(args))
}

fn long_pytest() -> Result<Command> {
    let mut pytest = module("pytest --timeout=1200");
    pytest.env("METE_ARRAY_EXAMPLE", build::example("array")?);
    Ok(pytest)
}

fn run(pytest: &mut Command) -> Result<Tally> {
    install_package()?;
    let path = env::var_os("PATH").unwrap_or_default();
    let tools = [ENVIRONMENT, "target/tools/grpcurl"].map(|it| root().join(it).join("bin"));
    let path = tools.into_iter().chain(env::split_paths(&path));
    pytest.env("PATH", env::join_paths(path)?);
    pytest.env("METE_BINARY", build::mete_binary()?);
    let report = root().join(ENVIRONMENT).join("junit.xml");
    pytest.args(["--strict-markers", "--durations=10", "--junit-xml"]);
    pytest.arg(&report);
    leaks::check(|temp| {
        // By default, pytest keeps the `tmp_path` directories of its last three runs.
        let base = tempfile::tempdir_in(temp)?;
        pytest.arg("--basetemp").arg(base.path());
        junit::run(pytest.env("TMPDIR", temp), &report, tally)
    })
}

fn tally(report: &str) -> Result<Tally> {
    let mut tally = nextest::tally(report)?;
    tally.skipped.extend(junit::skipped(report)?);
    Ok(tally)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_skips_and_fixture_errors() {
        let report = r#"<testsuite><testcase classname="m" name="ok"/>
<testcase classname="m" name="tool"><skipped message="needs grpcurl">m.py:3</skipped></testcase>
<testcase classname="m" name="setup"><error message="failed on setup"/></testcase></testsuite>"#;
        let expected = Tally {
            passed: 1,
            failed: vec!["m setup".to_owned()],
            skipped: vec!["m tool: needs grpcurl".to_owned()],
        };
        assert_eq!(tally(report).expect("valid XML"), expected);
    }
}
