//! Notes in a batch job's error file that the job is being stopped, or has run out of memory.
//!
//! A command in the run writes the line, so the shim neither opens a user's file with its own rights
//! nor hangs on the file system.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use mete_proto::exec::{ERROR, OUTPUT};
use mete_proto::internal::v1::ShimSpec;

use super::super::batch_script::wording;
use super::super::child::{Ends, Streams};
use super::Supervisor;
use crate::runtime::handle::ProcessHandle;
use crate::runtime::stop_cause::{self, StopCause};

/// The variable with the start of the line.
const NOTICE: &str = "METE_STOP_NOTICE";

const SCRIPT: &str =
    r#"printf '%s CANCELLED AT %s%s ***\n' "$0" "$(command -p date +%FT%T)" "$1" >&2"#;
const PRINT_LINE: &str = r#"printf '%s\n' "$0" >&2"#;

const MAX_WAIT: Duration = Duration::from_secs(3);

impl Supervisor {
    /// Writes the line if the task asks for it, within a part of its grace period.
    pub(super) fn write_stop_notice(&self, grace: Duration) -> io::Result<()> {
        let directory = Path::new(&self.spec.log_directory).with_file_name("");
        let own = self.own_stop_cause();
        if let Some(cause) = own.filter(|_| self.steps.is_some()) {
            let _steps_name_no_cause = cause.write(&directory);
        }
        let Some(notice) = self.spec.environment.get(NOTICE) else {
            return Ok(());
        };
        let cause = own.map_or_else(|| stop_cause::read(&directory), |it| it.text().to_owned());
        let (notice, cause) = wording::stop(notice, &cause);
        self.write_to_error_file(&[SCRIPT, &notice, &cause], MAX_WAIT.min(grace / 3))
    }

    /// The cause of a stop that the agent did not ask for.
    fn own_stop_cause(&self) -> Option<StopCause> {
        let ending = &self.ending;
        if ending.time_limit {
            return Some(StopCause::TimeLimit);
        }
        (ending.step_lost || ending.out_of_contact || ending.node_stopped)
            .then_some(StopCause::NodeFailure)
    }

    /// Writes Slurm's line if processes were killed for memory outside the steps, which write their own.
    pub(super) fn write_memory_notice(&mut self) -> io::Result<()> {
        let variables = &self.spec.environment;
        let Some(job) = variables.get(NOTICE).and(variables.get("SLURM_JOB_ID")) else {
            return Ok(());
        };
        let kills = match &self.steps {
            Some(steps) => steps.oom_kills_outside(),
            None => self.processes.oom_kills(),
        };
        let kills = kills.max(self.processes.memory.has_exceeded.into());
        if kills == 0 {
            return Ok(());
        }
        let line = wording::out_of_memory(job, kills);
        self.write_to_error_file(&[PRINT_LINE, &line], MAX_WAIT)
    }

    /// Runs a shell script, given with its arguments, whose stderr is that file.
    fn write_to_error_file(&self, script: &[&str], timeout: Duration) -> io::Result<()> {
        let variables = &self.spec.environment;
        let path = if self.spec.redirect_stderr {
            variables.get(ERROR)
        } else {
            variables.get(OUTPUT).filter(|_| self.spec.redirect_stdout)
        };
        let Some(path) = path else {
            return Ok(());
        };
        let mut spec = ShimSpec {
            command: ["/bin/sh", "-c"]
                .iter()
                .chain(script)
                .map(|it| (*it).to_owned())
                .collect(),
            redirect_stdout: false,
            redirect_stderr: true,
            redirect_append: true,
            ..self.spec.clone()
        };
        spec.environment.retain(|name, _| name.starts_with("METE_"));
        spec.environment.insert(ERROR.to_owned(), path.clone());
        let null = || {
            File::options()
                .write(true)
                .open("/dev/null")
                .map(OwnedFd::from)
        };
        let streams = Streams::Pipes {
            stdin: None,
            stdout: null()?,
            stderr: null()?,
        };
        let ends = Ends {
            streams,
            gate: None,
            report: null()?,
        };
        let pid = self
            .start_command(spec, &ends, None)
            .map_err(|(_, error)| error)?;
        ProcessHandle::new(pid)?.wait_for_exit(timeout)
    }
}
