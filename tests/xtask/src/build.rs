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

/// An example from the tests' build. Alone, it would compile dependencies again with other features.
pub(crate) fn example(name: &str) -> Result<PathBuf> {
    let artifacts = artifacts(&mut cargo("test --workspace --no-run"))?;
    let mut examples = artifacts
        .iter()
        .filter(|it| it["target"]["kind"][0] == "example");
    let example = examples.find(|it| it["target"]["name"] == name);
    let path = example.and_then(|it| it["executable"].as_str());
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
