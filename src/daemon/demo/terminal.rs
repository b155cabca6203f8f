//! Runs command lines as a user of the demo's cluster would type them.
//!
//! They run in a temporary directory, with this binary on `PATH` as `mete` and as Slurm's commands.
//! The environment is built from nothing, so the user's contexts and variables cannot send a command
//! to another cluster or change what it does.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use mete_cli::error::{CliError, Outcome};
use mete_client::security::{CREDENTIALS_VARIABLE, Credentials};
use mete_common::shell::quote;
use mete_model::Code;
use tokio::process::{Child, Command};

use super::checks::{STEP_TIMEOUT, failed};
use super::print_line;
use crate::daemon::leftovers::TempStateDir;

/// The names of this binary on `PATH`.
const PROGRAMS: [&str; 5] = ["mete", "sacct", "sbatch", "scancel", "squeue"];

/// The only variables that commands inherit, besides `PATH`.
const INHERITED: [&str; 4] = ["LD_LIBRARY_PATH", "LOGNAME", "TZ", "USER"];

/// A shell session. Dropping it removes its directory.
pub(super) struct Terminal {
    home: TempStateDir,
    master: String,
}

/// A command in the background. It is killed when this is dropped, or when the demo itself is.
pub(super) struct Background(Child);

impl Background {
    pub(super) async fn stop(mut self) {
        // `wait` first closes the shell's stdin.
        let _ = tokio::time::timeout(STEP_TIMEOUT, self.0.wait()).await;
    }
}

impl Terminal {
    pub(super) fn open(master: &str) -> Outcome<Self> {
        let terminal = Self {
            home: TempStateDir::make()?,
            master: master.to_owned(),
        };
        let binary = std::env::current_exe()
            .map_err(|error| CliError::file("find", Path::new("the mete binary"), &error))?;
        for link in PROGRAMS.map(|name| terminal.path(name)) {
            std::os::unix::fs::symlink(&binary, &link)
                .map_err(|error| CliError::file("create", &link, &error))?;
        }
        Ok(terminal)
    }

    /// The path of a file in the working directory.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.home.path.join(name)
    }

    pub(super) fn write(&self, name: &str, text: &str) -> Outcome {
        let path = self.path(name);
        std::fs::write(&path, text).map_err(|error| CliError::file("write", &path, &error))
    }

    /// Prints a command line, runs it, and prints and returns its output.
    pub(super) async fn show(&self, line: &str) -> Outcome<String> {
        print_command(line)?;
        let output = self.run(line).await?;
        print_output(&output)?;
        Ok(output)
    }

    /// Runs a command line that must succeed, and returns its stdout and stderr.
    pub(super) async fn run(&self, line: &str) -> Outcome<String> {
        let mut shell = self.shell(&format!("exec env {line} 2>&1"));
        let running = shell.stdin(Stdio::null()).kill_on_drop(true).output();
        let done = tokio::time::timeout(STEP_TIMEOUT, running)
            .await
            .map_err(|_late| failed(Code::TimedOut, &format!("`{line}` did not end")))?
            .map_err(|error| cannot_start(&error))?;
        let output = String::from_utf8_lossy(&done.stdout).into_owned();
        if !done.status.success() {
            let fault = format!("`{line}` ended with {}", done.status);
            return Err(failed(Code::Internal, &fault).detail(output.trim_end()));
        }
        Ok(output)
    }

    /// Prints a command line and starts it in the background, with its output in the file `log`.
    pub(super) fn show_in_background(&self, line: &str, log: &str) -> Outcome<Background> {
        let line = format!("{line} >{log} 2>&1 &");
        print_command(&line)?;
        // `read` returns when the demo's end of the pipe closes, however the demo ends.
        let mut shell = self.shell(&format!("{line} read -r _; kill -KILL $!; wait"));
        shell.stdin(Stdio::piped());
        shell.stdout(Stdio::null()).stderr(Stdio::null());
        let child = shell.spawn().map_err(|error| cannot_start(&error))?;
        Ok(Background(child))
    }

    fn shell(&self, script: &str) -> Command {
        let home = &self.home.path;
        // The links come first, before any real Slurm. Their directory's name could contain a colon.
        let mut search = OsString::from(".:/usr/bin:/bin:");
        search.push(std::env::var_os("PATH").unwrap_or_default());
        let inherited = INHERITED.map(|name| Some((name, std::env::var_os(name)?)));
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", script]).current_dir(home).env_clear();
        shell.envs(inherited.into_iter().flatten());
        shell.env("PATH", search).env("METE_MASTER", &self.master);
        shell.envs(["HOME", "TMPDIR", "METE_SOCKET_DIR"].map(|name| (name, home)));
        // A state directory may be that of a secure cluster.
        if let Some(path) = Credentials::of_process().as_ref().and_then(|it| it.path()) {
            let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
            shell.env(CREDENTIALS_VARIABLE, path);
        }
        // Ctrl-C reaches only the demo, which ends things in order.
        shell.process_group(0);
        shell
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // The next dev cluster removes what is left.
        let _ = self.home.remove();
    }
}

pub(super) fn print_command(line: &str) -> Outcome {
    print_line(&format!("  $ {line}"))
}

pub(super) fn print_output(output: &str) -> Outcome {
    output
        .lines()
        .try_for_each(|line| print_line(format!("  {line}").trim_end()))
}

fn cannot_start(error: &std::io::Error) -> CliError {
    CliError::new(Code::ExecFailed, format!("cannot start /bin/sh: {error}"))
}

/// What the user types to run this binary, which after `cargo run` is not on `PATH`.
pub(super) fn program() -> String {
    let Ok(binary) = std::env::current_exe() else {
        return "mete".to_owned();
    };
    let search = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&search).find_map(|it| it.join("mete").canonicalize().ok());
    if found.as_ref() == Some(&binary) {
        return "mete".to_owned();
    }
    let here = std::env::current_dir().unwrap_or_default();
    let path = match binary.strip_prefix(&here) {
        Ok(below) if here.parent().is_some() => Path::new(".").join(below),
        Ok(_) | Err(_) => binary.clone(),
    };
    quote(&path.display())
}
