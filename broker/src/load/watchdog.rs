//! Lets other threads tell a busy event loop from a stuck one.
//!
//! A busy loop sends its Raft heartbeats late. An election would only add to the load, so the peer
//! transport asks the other masters to wait. A loop that uses no CPU time, as on a hung disk, gets no such help.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mete_model::Span;
use parking_lot::Mutex;

use super::Load;

/// A loop is busy if its lag or its current iteration is longer than this.
const BUSY_AFTER: Duration = Duration::from_millis(100);

/// It is stuck after this long without using CPU time, or after this long in one iteration.
const MAX_BLOCKED: Duration = Duration::from_secs(1);
const MAX_ITERATION: Duration = Duration::from_secs(60);

/// The longest delay of the reply to a call that adds work.
const MAX_REPLY_DELAY: Span = Span::seconds(1);

#[derive(Debug, Default)]
pub(crate) struct Watchdog(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    load: Load,
    leader: Option<u64>,
    iteration_start: Option<Instant>,
    /// The loop's directory in /proc.
    thread: Option<PathBuf>,
    /// Its CPU time in ticks, and when that last changed.
    progress: Option<(u64, Instant)>,
}

/// See proc_pid_stat(5): utime and stime are the 12th and 13th fields after the name.
fn cpu_ticks(thread: &Path) -> Option<u64> {
    let stat = std::fs::read_to_string(thread.join("stat")).ok()?;
    let times = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
    times.map(|it| it.parse::<u64>().ok()).sum()
}

impl Watchdog {
    pub(crate) fn watch_this_thread(&self) {
        self.0.lock().thread = std::fs::canonicalize("/proc/thread-self").ok();
    }

    /// An iteration begins.
    pub(crate) fn feed(&self, load: Load, leader: Option<u64>) {
        let mut inner = self.0.lock();
        (inner.load, inner.leader, inner.iteration_start) = (load, leader, Some(Instant::now()));
    }

    /// The load when the current iteration began.
    pub(crate) fn load(&self) -> Load {
        self.0.lock().load
    }

    /// How long to hold back the reply to a call that adds work, which slows its sender.
    pub(crate) fn reply_delay(&self) -> Option<Duration> {
        let load = self.load();
        (load.is_overloaded && load.lag > super::TARGET_LAG)
            .then(|| load.lag.min(MAX_REPLY_DELAY).into())
    }

    /// The leader that the loop knows, if the loop is busy.
    pub(crate) fn busy_under(&self, now: Instant) -> Option<u64> {
        let mut inner = self.0.lock();
        let start = inner.iteration_start?;
        if now - start < BUSY_AFTER {
            return inner.leader.filter(|_| {
                inner.load.is_overloaded || Duration::from(inner.load.lag) > BUSY_AFTER
            });
        }
        if let Some(ticks) = inner.thread.as_deref().and_then(cpu_ticks)
            && inner.progress.is_none_or(|it| it.0 != ticks)
        {
            inner.progress = Some((ticks, now));
        }
        let worked = inner.progress.map_or(start, |it| it.1.max(start));
        inner
            .leader
            .filter(|_| now - worked < MAX_BLOCKED && now - start < MAX_ITERATION)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_working_loop_is_busy() {
        let (watchdog, thread) = (
            Watchdog::default(),
            tempfile::tempdir().expect("a directory"),
        );
        watchdog.watch_this_thread();
        let real = watchdog.0.lock().thread.replace(thread.path().into());
        assert!(real.as_deref().and_then(cpu_ticks).is_some());
        let start = Instant::now();
        watchdog.feed(Load::default(), Some(2));
        for (seconds, ticks, expected) in [
            (0, 0, None),
            (20, 5, Some(2)),
            (22, 5, None),
            (24, 6, Some(2)),
            (90, 7, None),
        ] {
            let stat = format!("9 (mete-loop) R 1 9 9 0 -1 0 0 0 0 0 {ticks} 0 0");
            std::fs::write(thread.path().join("stat"), stat).expect("written");
            assert_eq!(
                watchdog.busy_under(start + Duration::from_secs(seconds)),
                expected,
                "after {seconds} s"
            );
        }
    }
}
