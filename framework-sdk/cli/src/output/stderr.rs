//! Writes to stderr. In a daemon, a bounded queue and one thread do so, so that a full disk or a
//! stalled reader never blocks or ends the process. Lines that cannot be written are dropped and
//! counted, and the count is logged when stderr works again.

use std::io::Write;
use std::os::fd::AsFd;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;

const MAX_QUEUED_LINES: usize = 4096;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static QUEUE: OnceLock<Queue> = OnceLock::new();

/// Lines that are queued or being written.
static PENDING: AtomicUsize = AtomicUsize::new(0);

struct Queue {
    lines: SyncSender<Vec<u8>>,
    dropped: &'static AtomicU64,
}

/// Queues all later writes, and counts lost lines in `dropped`.
pub fn start_queue(dropped: &'static AtomicU64) {
    QUEUE.get_or_init(|| {
        let (lines, queued) = sync_channel(MAX_QUEUED_LINES);
        let thread = std::thread::Builder::new().name("mete-log".to_owned());
        // Without the thread the queue is closed, and every line counts as dropped.
        drop(thread.spawn(move || drain(&queued, dropped)));
        Queue { lines, dropped }
    });
}

/// Writes whole lines. Errors are ignored, since there is nowhere to report them.
pub fn write(lines: Vec<u8>) {
    let Some(queue) = QUEUE.get() else {
        return drop(std::io::stderr().write_all(&lines));
    };
    PENDING.fetch_add(1, Ordering::SeqCst);
    if queue.lines.try_send(lines).is_err() {
        PENDING.fetch_sub(1, Ordering::SeqCst);
        queue.dropped.fetch_add(1, Ordering::Relaxed);
    }
}

/// Waits until the queue is empty, for two seconds at most.
pub fn flush() {
    let start = Instant::now();
    while PENDING.load(Ordering::SeqCst) > 0 && start.elapsed() < FLUSH_TIMEOUT {
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn drain(queued: &Receiver<Vec<u8>>, dropped: &AtomicU64) {
    let mut reported = 0;
    let mut is_torn = false;
    for mut line in queued {
        // A failed write may have left half a line.
        if is_torn {
            line.insert(0, b'\n');
        }
        let unwritten = write_unlocked(&line);
        if unwritten.len() < line.len() {
            is_torn = !unwritten.is_empty();
        }
        let total = dropped.load(Ordering::Relaxed);
        if !unwritten.is_empty() {
            dropped.fetch_add(1, Ordering::Relaxed);
        } else if total > reported && PENDING.load(Ordering::SeqCst) < MAX_QUEUED_LINES / 2 {
            reported = total;
            tracing::warn!(total, "log lines were dropped: stderr was full or stalled");
        }
        PENDING.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Returns what could not be written. It avoids the standard library's lock on stderr, which a
/// stalled write would hold against other threads.
fn write_unlocked(mut bytes: &[u8]) -> &[u8] {
    let stderr = std::io::stderr();
    while !bytes.is_empty() {
        match rustix::io::write(stderr.as_fd(), bytes) {
            Ok(written @ 1..) => bytes = bytes.get(written..).unwrap_or_default(),
            Err(Errno::INTR) => {}
            Err(Errno::AGAIN) => {
                let _retried_anyway = poll(&mut [PollFd::new(&stderr, PollFlags::OUT)], None);
            }
            Ok(0) | Err(_) => break,
        }
    }
    bytes
}
