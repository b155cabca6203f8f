//! Runs other programs from the root of the checkout.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Error, Result, ensure};
use serde_json::Value;

use crate::children;

/// The root of the checkout.
pub(crate) fn root() -> &'static Path {
    let xtask = Path::new(env!("CARGO_MANIFEST_DIR"));
    xtask.ancestors().nth(2).unwrap_or(xtask)
}

pub(crate) fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.current_dir(root());
    // `cargo run` sets these for xtask. Build scripts would see them as a change and run again.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }
    command
}

/// Cargo with these arguments, which are split at spaces.
pub(crate) fn cargo(args: &str) -> Command {
    let mut cargo = command(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.args(args.split_whitespace());
    cargo
}

/// Cargo's options that select every package.
pub(crate) fn workspace() -> [String; 1] {
    ["--workspace".to_owned()]
}

/// Cargo's description of the workspace's own packages.
pub(crate) fn metadata() -> Result<Value> {
    let metadata = output(&mut cargo("metadata --format-version 1 --no-deps"))?;
    Ok(serde_json::from_str(&metadata)?)
}

/// Runs a command with our stdout and stderr. Unless it exits with 0, the error is its `ExitStatus`.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    let status = command.spawn().and_then(|it| children::wait_for(&it));
    let status = status.with_context(|| format!("cannot start `{}`", describe(command)))?;
    match status.success() {
        true => Ok(()),
        false => Err(Error::msg(status).context(format!("`{}`", describe(command)))),
    }
}

/// Like [`run`], but returns the command's stdout.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let output = command.stderr(Stdio::inherit()).output();
    let output = output.with_context(|| format!("cannot start `{}`", describe(command)))?;
    let (stdout, status) = (String::from_utf8(output.stdout)?, output.status);
    ensure!(
        status.success(),
        "`{}`: {status}\n{stdout}",
        describe(command)
    );
    Ok(stdout)
}

fn describe(command: &Command) -> String {
    let program = Path::new(command.get_program()).file_name();
    let words = program.into_iter().chain(command.get_args());
    let words: Vec<_> = words.map(OsStr::to_string_lossy).collect();
    shlex::try_join(words.iter().map(AsRef::as_ref)).unwrap_or_else(|_| words.join(" "))
}

pub(crate) fn read(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

/// The checkout's files that git tracks or would add, relative to [`root`].
pub(crate) fn source_files() -> Result<Vec<PathBuf>> {
    let args = [
        "ls-files",
        "-z",
        "--cached",
        "--others",
        "--exclude-standard",
    ];
    let listed = output(command("git").args(args))?;
    let files = listed.split('\0').map(PathBuf::from);
    Ok(files.filter(|file| root().join(file).is_file()).collect())
}

/// Whether a program is on `PATH` or in an sbin directory, which a user's `PATH` often lacks.
pub(crate) fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain(["/usr/sbin", "/sbin"].map(PathBuf::from))
        .any(|folder| folder.join(program).is_file())
}

pub(crate) fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}
