//! A child process that logs to a file and is killed when its handle is dropped.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use mete_cli::error::{CliError, Outcome};
use mete_model::Code;
use rustix::process::{Pid, Signal, kill_process};

/// From SIGTERM to SIGKILL, for a process that cleans up after itself.
const GRACE: Duration = Duration::from_secs(10);

/// Lines of a log that are shown.
const LOG_TAIL_LINES: usize = 5;

/// A child process and its log file.
#[derive(Debug)]
pub struct LoggedProcess {
    name: String,
    log: PathBuf,
    child: Child,
    is_graceful: bool,
}

impl LoggedProcess {
    /// Starts a command; its output goes to `name.log` in the directory.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn start(name: &str, directory: &Path, command: &mut Command) -> Outcome<Self> {
        let log = directory.join(format!("{name}.log"));
        let file = File::options().append(true).create(true).open(&log);
        let file = file.and_then(|file| Ok((file.try_clone()?, file)));
        let (out, err) = file.map_err(|error| CliError::file("write", &log, &error))?;
        let started = command.stdin(Stdio::null()).stdout(out).stderr(err).spawn();
        let child = started.map_err(|error| {
            CliError::new(Code::ExecFailed, format!("cannot start {name}: {error}"))
        })?;
        Ok(Self {
            name: name.to_owned(),
            log,
            child,
            is_graceful: false,
        })
    }

    /// On drop, sends SIGTERM first and kills the process only if it does not exit.
    #[must_use]
    pub fn graceful(mut self) -> Self {
        self.is_graceful = true;
        self
    }

    /// Checks that the process is still running.
    ///
    /// # Errors
    /// It has exited. The error includes the end of its log.
    pub fn check(&mut self) -> Outcome {
        match self.child.try_wait() {
            Ok(None) => Ok(()),
            Ok(Some(status)) => {
                let message = format!("{} exited unexpectedly: {status}", self.name);
                Err(self.with_log(CliError::new(Code::ExecFailed, message)))
            }
            Err(error) => Err(CliError::new(Code::Internal, error.to_string())),
        }
    }

    /// Adds the end of its log to an error.
    #[must_use]
    pub fn with_log(&self, error: CliError) -> CliError {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        let last = lines.get(lines.len().saturating_sub(LOG_TAIL_LINES)..);
        let last = last.unwrap_or_default();
        last.iter().fold(error, |error, line| error.detail(*line))
    }

    /// Its log so far.
    #[must_use]
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// The name that it was started with.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for LoggedProcess {
    fn drop(&mut self) {
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        if let Some(pid) = pid.filter(|_| self.is_graceful) {
            let _gone = kill_process(pid, Signal::TERM);
            let until = Instant::now() + GRACE;
            while matches!(self.child.try_wait(), Ok(None)) && Instant::now() < until {
                std::thread::sleep(Duration::from_millis(10));
            }
        }
        let _gone = self.child.kill();
        let _gone = self.child.wait();
    }
}
