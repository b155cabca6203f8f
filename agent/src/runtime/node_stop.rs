//! Tells a task's own end from one that a shutdown of the node caused.
//!
//! A service manager sends SIGTERM to tasks and their supervisors in no fixed order, and a task may
//! answer with any exit code. So a supervisor waits briefly for its own signal before it believes
//! an exit.

use std::time::Duration;

/// An exit this soon before the supervisor's SIGTERM belongs to the shutdown.
pub(crate) const WINDOW: Duration = Duration::from_millis(500);

/// While the agent runs, the end of a shorter run is neither delayed nor saved twice.
pub(crate) const SHORT_RUN: Duration = Duration::from_secs(1);

/// How shells and container runtimes report death by SIGTERM.
pub(crate) const TERMINATED: u32 = 143;

/// How long to wait after an exit. A shutdown is likely if SIGTERM ended the task, or if the agent
/// is down, which systemd stops first. Otherwise the wait costs at most 1 % of the run time.
pub(crate) fn wait(ran: Duration, is_likely: bool) -> Duration {
    if is_likely {
        WINDOW
    } else if ran < SHORT_RUN {
        Duration::ZERO
    } else {
        (ran / 100).min(Duration::from_millis(100))
    }
}
