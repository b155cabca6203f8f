//! Notes in a batch job's error file that the job is being stopped.
//!
//! A command in the run writes the line, so the shim neither opens a user's file with its own rights
//! nor hangs on the file system.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use mete_proto::exec::{ERROR, OUTPUT};
use mete_proto::internal::v1::ShimSpec;

use super::super::child::{Ends, Streams};
use super::Supervisor;
use crate::runtime::handle::ProcessHandle;

/// The variable with the start of the line.
const NOTICE: &str = "METE_STOP_NOTICE";

const SCRIPT: &str =
    r#"printf '%s CANCELLED AT %s%s ***\n' "$0" "$(command -p date +%FT%T)" "$1" >&2"#;

const MAX_WAIT: Duration = Duration::from_secs(3);

impl Supervisor {
    /// Writes the line if the task asks for it, within a part of its grace period.
    pub(super) fn write_stop_notice(&self, grace: Duration) -> io::Result<()> {
        let variables = &self.spec.environment;
        let path = if self.spec.redirect_stderr {
            variables.get(ERROR)
        } else {
            variables.get(OUTPUT).filter(|_| self.spec.redirect_stdout)
        };
        let (Some(notice), Some(path)) = (variables.get(NOTICE), path) else {
            return Ok(());
        };
        let cause = if self.ending.time_limit {
            " DUE TO TIME LIMIT"
        } else {
            ""
        };
        let mut spec = ShimSpec {
            command: ["/bin/sh", "-c", SCRIPT, notice.as_str(), cause]
                .map(str::to_owned)
                .to_vec(),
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
        ProcessHandle::new(pid)?.wait_for_exit(MAX_WAIT.min(grace / 3))
    }
}
