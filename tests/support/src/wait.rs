//! Polling for a condition with a deadline.

use std::time::{Duration, Instant};

/// The default deadline. It only bounds a failing test, so it allows for a busy machine.
pub const DEADLINE: Duration = Duration::from_secs(90);

/// Most polls start a process, so a long wait polls less often and leaves the CPU to other tests.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Tasks in the test's own process change state quickly, and polling them is cheap.
const ASYNC_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Polls until `poll` succeeds, for at most [`DEADLINE`].
///
/// # Panics
/// At the deadline, with the last error.
pub fn until<T>(what: &str, poll: impl FnMut() -> Result<T, String>) -> T {
    within(DEADLINE, what, poll)
}

/// Like [`until`], with another deadline.
///
/// # Panics
/// At the deadline, with the last error.
pub fn within<T>(deadline: Duration, what: &str, mut poll: impl FnMut() -> Result<T, String>) -> T {
    let start = Instant::now();
    loop {
        match poll() {
            Ok(value) => return value,
            Err(why) => assert!(
                start.elapsed() < deadline,
                "waited {deadline:?} for {what}; {why}"
            ),
        }
        std::thread::sleep((start.elapsed() / 8).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL));
    }
}

/// Turns a condition into a result for [`until`].
///
/// # Errors
/// `why`, if the condition is false.
pub fn holds(condition: bool, why: impl FnOnce() -> String) -> Result<(), String> {
    if condition { Ok(()) } else { Err(why()) }
}

/// Polls in an async test until `poll` returns a value.
///
/// # Panics
/// At the deadline.
pub async fn eventually<T, F: Future<Output = Option<T>>>(
    deadline: Duration,
    what: &str,
    mut poll: impl FnMut() -> F,
) -> T {
    let polling = async {
        loop {
            if let Some(value) = poll().await {
                return value;
            }
            tokio::time::sleep(ASYNC_POLL_INTERVAL).await;
        }
    };
    let result = tokio::time::timeout(deadline, polling).await;
    result.unwrap_or_else(|_| panic!("waited {deadline:?} for {what}"))
}
