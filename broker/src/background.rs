//! Low-priority threads for lists, snapshots and state checks, so that these do not delay the event
//! loop or the gRPC threads.

use std::io;
use std::time::{Duration, Instant};

/// About a tenth of a normal thread's CPU share. A lower share would starve these threads on a busy
/// machine, along with anything that waits for them.
const NICE: i32 = 10;

/// How long a reader works without a pause.
const SLEEP_INTERVAL: Duration = Duration::from_micros(400);

/// Any sleep lets a waiting thread take the core.
const SLEEP: Duration = Duration::from_micros(1);

/// Yield points for a long read. The kernel may preempt the reader only at its next tick,
/// milliseconds later, and often reschedules a thread that merely yields, so this sleeps.
#[derive(Debug)]
pub(crate) struct YieldPoints(Instant);

impl Default for YieldPoints {
    fn default() -> Self {
        Self(Instant::now())
    }
}

impl YieldPoints {
    /// Yields to other tasks, and periodically to other threads. Call it about every 100 µs.
    pub(crate) async fn yield_now(&mut self) {
        if self.0.elapsed() >= SLEEP_INTERVAL {
            std::thread::sleep(SLEEP);
            self.0 = Instant::now();
        }
        tokio::task::yield_now().await;
    }
}

/// Lowers the calling thread's priority, if permitted.
pub(crate) fn lower_priority() {
    // On Linux this affects only the calling thread.
    if let Err(error) = rustix::process::setpriority_process(None, NICE) {
        tracing::debug!(%error, "cannot lower the priority of a background thread");
    }
}

/// Runs `work` on a detached low-priority thread.
///
/// # Errors
/// The thread cannot be started; `work` is dropped.
pub(crate) fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let thread = std::thread::Builder::new().name(name.to_owned());
    let spawned = thread.spawn(|| {
        lower_priority();
        work();
    });
    spawned.map(drop)
}
