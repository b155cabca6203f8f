//! The names and descriptions of the signals that end a process by default.

#[rustfmt::skip]
const SIGNALS: [(u32, &str, &str); 17] = [
    (1, "HUP", "Hangup"), (2, "INT", "Interrupt"), (3, "QUIT", "Quit"),
    (4, "ILL", "Illegal instruction"), (5, "TRAP", "Trace/breakpoint trap"), (6, "ABRT", "Aborted"),
    (7, "BUS", "Bus error"), (8, "FPE", "Floating point exception"), (9, "KILL", "Killed"),
    (10, "USR1", "User defined signal 1"), (11, "SEGV", "Segmentation fault"),
    (12, "USR2", "User defined signal 2"), (13, "PIPE", "Broken pipe"), (14, "ALRM", "Alarm clock"),
    (15, "TERM", "Terminated"), (24, "XCPU", "CPU time limit exceeded"),
    (25, "XFSZ", "File size limit exceeded"),
];

/// Without `SIG`; empty if it is not listed.
pub(super) fn name(signal: u32) -> &'static str {
    SIGNALS
        .iter()
        .find(|it| it.0 == signal)
        .map_or("", |it| it.1)
}

/// As from `strsignal`.
pub(super) fn description(signal: u32) -> &'static str {
    SIGNALS
        .iter()
        .find(|it| it.0 == signal)
        .map_or("Unknown signal", |it| it.2)
}
