//! Questions to cargo, asked through its command line, and a clean way to call it.

use serde_json::Value;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A cargo that does not inherit what `cargo run` told this tool about itself.
///
/// Those variables would look to build scripts like a change of their environment.
pub(crate) fn command(root: &Path, args: &[&str]) -> Command {
    clean(Command::new(program()), root, args)
}

/// The same, with what others leave of the processors.
pub(crate) fn idle_command(root: &Path, args: &[&str]) -> Command {
    let mut command = Command::new("nice");
    command.args(["-n", "19"]).arg(program());
    clean(command, root, args)
}

fn program() -> OsString {
    std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into())
}

fn clean(mut command: Command, root: &Path, args: &[&str]) -> Command {
    command.args(args).current_dir(root);
    for (name, _) in std::env::vars_os() {
        let name = name.to_string_lossy();
        let ours = name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
        if ours {
            command.env_remove(name.as_ref());
        }
    }
    command
}

/// Builds the test whose file this is, from the root; gives its program.
///
/// # Errors
/// It cannot be built.
pub(crate) fn test_program(root: &Path, file: &str) -> Result<PathBuf, String> {
    let source = root.join(file);
    let named = if source.ends_with("main.rs") {
        source.parent()
    } else {
        Some(&*source)
    };
    let name = named
        .and_then(Path::file_stem)
        .unwrap_or_default()
        .to_string_lossy();
    let json = "--message-format=json-render-diagnostics";
    let mut cargo = command(
        root,
        &["test", "--workspace", "--no-run", json, "--test", &name],
    );
    let built = cargo
        .stderr(Stdio::inherit())
        .output()
        .map_err(|e| format!("start cargo: {e}"))?;
    let told = serde_json::Deserializer::from_slice(&built.stdout).into_iter::<Value>();
    told.map_while(Result::ok)
        .filter(|it| built.status.success() && it["target"]["src_path"].as_str() == source.to_str())
        .find_map(|it| it["executable"].as_str().map(PathBuf::from))
        .ok_or_else(|| format!("{file} could not be built"))
}

/// The packages of the workspace with their direct dependencies; needs no network.
///
/// # Errors
/// What cargo said.
pub(crate) fn members(root: &Path) -> Result<Value, String> {
    metadata(root, &["metadata", "--format-version", "1", "--no-deps"])
}

/// Every package that a build for this machine uses, with licence and source.
///
/// # Errors
/// What cargo said; it needs the packages to be downloaded or a registry to get them from.
pub(crate) fn all_packages(root: &Path) -> Result<Value, String> {
    let host = host_triple()?;
    let args = [
        "metadata",
        "--format-version",
        "1",
        "--locked",
        "--filter-platform",
        &host,
    ];
    metadata(root, &args)
}

fn metadata(root: &Path, args: &[&str]) -> Result<Value, String> {
    let output = command(root, args)
        .output()
        .map_err(|e| format!("start cargo: {e}"))?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        return Err(format!("cargo {} said: {}", args.join(" "), said.trim()));
    }
    serde_json::from_slice(&output.stdout).map_err(|e| format!("read cargo metadata: {e}"))
}

/// The platform that this toolchain builds for by itself.
///
/// # Errors
/// `rustc` did not start or does not say.
pub(crate) fn host_triple() -> Result<String, String> {
    let output = Command::new("rustc")
        .arg("-vV")
        .output()
        .map_err(|e| format!("start rustc: {e}"))?;
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .find_map(|line| line.strip_prefix("host: ").map(str::to_owned))
        .ok_or_else(|| "rustc -vV names no host".to_owned())
}
