//! The lines that Slurm's node daemon writes to a script's error file.

use rustix::time::{ClockId, clock_gettime};

pub(crate) fn error(text: &str) -> String {
    format!("[{}] error: {text}", local_time())
}

/// The start and the cause of the line about a stop.
pub(crate) fn stop(notice: &str, cause: &str) -> (String, String) {
    // A task that the previous release has launched brings a prefix.
    let start = error(notice.trim_start_matches("slurmstepd: error: "));
    let cause = if cause.is_empty() {
        " DUE to SIGNAL Terminated"
    } else {
        cause
    };
    (start, cause.to_owned())
}

pub(crate) fn out_of_memory(job: &str, kills: u64) -> String {
    error(&format!(
        "Detected {kills} oom_kill event{} in StepId={job}.batch. Some of the step tasks have been \
         OOM Killed.",
        if kills == 1 { "" } else { "s" }
    ))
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
