//! Builds the `mete` binary.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::Value;

use crate::process::{cargo, output};

/// The quick build, which the tests share.
pub(crate) fn mete_binary() -> Result<PathBuf> {
    run(&mut cargo("build"), "dev")
}

/// An example of the SDK. Without the binary's package, dependencies would get other features.
pub(crate) fn example(name: &str) -> Result<PathBuf> {
    let artifacts =
        artifacts(cargo("build --package=mete --package=mete-sdk --example").arg(name))?;
    let path = artifacts.iter().find_map(|it| it["executable"].as_str());
    Ok(path.context("cargo built no example")?.into())
}

/// Completes and runs a `cargo build` command, and returns the binary's path.
pub(crate) fn run(build: &mut Command, profile: &str) -> Result<PathBuf> {
    let artifacts = artifacts(build.args(["--bin=mete", "--profile", profile]))?;
    let path = artifacts.iter().find_map(|it| it["executable"].as_str());
    Ok(path.context("cargo built no binary")?.into())
}

/// Runs Cargo, and returns its message for each crate that it compiled or found up to date.
pub(crate) fn artifacts(cargo: &mut Command) -> Result<Vec<Value>> {
    let messages = output(cargo.args(["--locked", "--message-format=json-render-diagnostics"]))?;
    let messages = messages.lines().flat_map(serde_json::from_str::<Value>);
    Ok(messages
        .filter(|it| it["reason"] == "compiler-artifact")
        .collect())
}
