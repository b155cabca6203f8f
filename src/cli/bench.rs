//! `mete bench` and `mete simulate`, which run the development tool `mete-bench`.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use clap::Args;
use mete_cli::error::CliError;
use mete_model::Code;

const PROGRAM: &str = "mete-bench";

/// Words that only `mete-bench` reads.
#[derive(Clone, Debug, Args)]
#[command(disable_help_flag = true)]
pub struct Delegated {
    /// Passed to mete-bench, a development tool that must be beside mete or on PATH
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub arguments: Vec<OsString>,
}

/// Replaces this process by `mete-bench`, with the same command line. Returns only on failure.
#[must_use]
pub fn exec() -> CliError {
    let own = std::env::current_exe().unwrap_or_default();
    let beside = Some(own.with_file_name(PROGRAM)).filter(|it| it.is_file());
    let error = Command::new(beside.unwrap_or_else(|| PROGRAM.into()))
        .arg0("mete")
        .args(std::env::args_os().skip(1))
        .env("METE_BINARY", own)
        .exec();
    CliError::new(Code::Unsupported, format!("cannot run {PROGRAM}: {error}"))
        .detail("it is a development tool, which must be beside mete or on PATH")
        .next(
            "cargo install --path tests/bench",
            "build it from mete's source",
        )
}
