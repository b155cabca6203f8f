//! The lines that Slurm's node daemon writes to a script's error file.

use std::collections::BTreeMap;

use mete_proto::exec::SLURM_VERSION;
use rustix::time::{ClockId, clock_gettime};

const OLD_PREFIX: &str = "slurmstepd: error: ";

/// The Slurm release whose words a job gets.
#[derive(Clone, Copy)]
pub(crate) enum Wording {
    V2205,
    V2511,
}

impl Wording {
    pub(crate) fn of_job(variables: &BTreeMap<String, String>) -> Self {
        variables
            .get(SLURM_VERSION)
            .map_or(Self::V2205, |_| Self::V2511)
    }

    pub(crate) fn of_this_process() -> Self {
        std::env::var_os(SLURM_VERSION).map_or(Self::V2205, |_| Self::V2511)
    }

    pub(crate) fn error(self, text: &str) -> String {
        match self {
            Self::V2205 => format!("{OLD_PREFIX}{text}"),
            Self::V2511 => format!("[{}] error: {text}", local_time()),
        }
    }

    /// The start and the cause of the line about a stop, given those of 22.05.
    pub(crate) fn stop(self, notice: &str, cause: String) -> (String, String) {
        let cause = match self {
            Self::V2205 => return (notice.to_owned(), cause),
            Self::V2511 if cause.is_empty() => " DUE to SIGNAL Terminated".to_owned(),
            Self::V2511 => cause,
        };
        (self.error(notice.trim_start_matches(OLD_PREFIX)), cause)
    }

    pub(crate) fn out_of_memory(self, job: &str, kills: u64) -> String {
        self.error(&match self {
            Self::V2205 => format!(
                "Detected {kills} oom-kill event(s) in StepId={job}.batch. Some of the job's \
                 processes were killed for lack of memory."
            ),
            Self::V2511 => format!(
                "Detected {kills} oom_kill event{} in StepId={job}.batch. Some of the step tasks \
                 have been OOM Killed.",
                if kills == 1 { "" } else { "s" }
            ),
        })
    }
}

/// Such as `2026-07-01T08:00:00.250`.
#[expect(unsafe_code, reason = "the C library knows the time zone")]
fn local_time() -> String {
    let now = clock_gettime(ClockId::Realtime);
    let mut text = [0_u8; 32];
    // SAFETY: zero is valid for all fields of `tm`, and `strftime` is given the buffer's length.
    let length = unsafe {
        let mut time: libc::tm = std::mem::zeroed();
        libc::localtime_r(&raw const now.tv_sec, &raw mut time);
        libc::strftime(
            text.as_mut_ptr().cast(),
            text.len(),
            c"%FT%T".as_ptr(),
            &raw const time,
        )
    };
    let seconds = String::from_utf8_lossy(text.get(..length).unwrap_or_default());
    format!("{seconds}.{:03}", now.tv_nsec / 1_000_000)
}
